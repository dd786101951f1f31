"""Shared subscriptions: subscribers that share what matches one filter, $share/GROUP/filter.

A group is a consumer of its own. It follows the history as a session does, and assigns each message
to one of its members. A delivery of a group goes

    claimed for a member -> committed -> sent -> [received, QoS 2] -> settled
            ^-------- returns: the member left before it had it ------'

Rule 1. A message is claimed only for a member that has send quota. When no member has any, the
        cursor stays. So a slow member is assigned one window of messages, and no more.
Rule 2. Returned deliveries are assigned before new messages, in their order.
Rule 3. A message that a client may have had with QoS 2 never goes to another one [MQTT-4.8.2-4,
        MQTT-4.8.2-5].
Rule 4. All changes of a group in one batch are one ``Advance`` of its record (P3, P4). A returned
        packet id is used again only after the row that had it is rewritten.
Rule 5. A client cannot end a message that it may not read. A stored message that all online members
        are denied is withheld while an offline member may have other rights.

What happens to a delivery when its member leaves:

| the member | QoS 1, not acknowledged | QoS 2, sent | not sent |
|---|---|---|---|
| disconnects, durable | to another, or again to itself | waits for it [MQTT-4.8.2-4] | to another |
| disconnects, transient; its session ends | to another | settled [MQTT-4.8.2-5] | to another |
| unsubscribes | finishes it [MQTT-3.10.4-3] | finishes it | to another |
| answers with a reason code of 0x80 or above | settled [MQTT-4.8.2-6] | settled | |

A group without a durable member stores nothing. Its messages come from memory and have offsets
below 0.

    groups     all groups of a broker, their records, and deliveries that wait for a client
    group      one group: its members, and the way of a delivery between them
    balancing  which member gets the next message, and the deliveries that no member has
    offline    whether an offline member may read what the online members are denied
    member     a session as a member, one delivery, and how deliveries are stored
"""

from __future__ import annotations

from broker_ext.sessions.groups.group import Group
from broker_ext.sessions.groups.groups import Groups

__all__ = ["Group", "Groups"]
