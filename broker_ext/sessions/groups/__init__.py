"""Shared subscriptions (``$share/GROUP/filter``): each message goes to one member of a group.

A message must not be lost when its member disconnects. So the group is a consumer of its own: it
reads the history as a session does, and assigns each delivery to a member. A delivery passes
through these states, and returns to the group if its member leaves too early:

    claimed for a member -> committed -> sent -> [received, QoS 2] -> settled

A message is claimed only for a member that has send quota, and the cursor waits while no member has
any. So a slow member is assigned at most one window of messages. Returned deliveries are reassigned
in order, before new messages. But a message that a client may have received with QoS 2 never goes
to another client [MQTT-4.8.2-4, MQTT-4.8.2-5]:

| the member | QoS 1, not acknowledged | QoS 2, sent | not sent |
|---|---|---|---|
| disconnects, durable | reassigned, or resent to it | kept for it [MQTT-4.8.2-4] | reassigned |
| disconnects, and its session ends | reassigned | settled [MQTT-4.8.2-5] | reassigned |
| unsubscribes | stays with it [MQTT-3.10.4-3] | stays with it | reassigned |
| answers with a reason code of 0x80 or above | settled [MQTT-4.8.2-6] | settled | |

A group without a durable member stores nothing. Its messages exist only in memory, and have
negative offsets.

    groups     all groups of a broker, their records, and deliveries kept for offline members
    group      one group: assigns deliveries to members, and takes them back
    balancing  chooses the member for the next message, and queues unassigned deliveries
    offline    whether an offline member may read what the online members are denied
    member     a session as a member, one delivery, and how deliveries are stored
"""

from broker_ext.sessions.groups.group import Group
from broker_ext.sessions.groups.groups import Groups

__all__ = ["Group", "Groups"]
