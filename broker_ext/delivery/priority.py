"""Lets QoS 1 and 2 messages pass the QoS 0 messages that wait for an overloaded link.

MQTT requires order only within one topic and QoS [MQTT-4.6.0-6]. The broker also keeps the order
within a topic across QoS levels, so that each topic ends with its newest value. Stored messages
keep their order in any case, because one position describes how far the session has come.
"""

from collections import deque

from broker_ext.delivery.ledger import PAST, InFlightMessage
from broker_ext.delivery.window import Window, is_live_qos0


def pass_live_qos0(window: Window, queue: deque[InFlightMessage]) -> bool:
    """Move the QoS 1 and 2 deliveries that can be sent now ahead of live QoS 0 of other topics.

    queue: the send queue of the session, or of its groups.
    Returns False if the window has no such delivery. Otherwise the time is linear in the queue's
    length.
    """
    quota = window.size - window.sent
    if quota <= 0 or all(one.sent or not one.is_due for one in window.inflights.values()):
        return False
    front = [queue.popleft() for _ in range(_sendable_length(queue, quota))]
    passing: list[InFlightMessage] = []
    later_topics: set[bytes] = set()
    for inflight in reversed(front):
        if inflight.state & PAST:
            continue
        assert inflight.entry is not None
        if is_live_qos0(inflight) and inflight.entry.topic not in later_topics:
            queue.appendleft(inflight)
        else:
            later_topics.add(inflight.entry.topic)
            passing.append(inflight)
    queue.extendleft(passing)
    return True


def _sendable_length(queue: deque[InFlightMessage], quota: int) -> int:
    """Return the length of the queue up to the last QoS 1 or 2 delivery that can be sent now.

    A delivery that has to wait must not move to the front, where it would leave the link idle.
    """
    length = 0
    for count, inflight in enumerate(queue, 1):
        if inflight.state & PAST:
            continue
        if not (quota and inflight.is_due) or inflight.entry is None:
            break
        if inflight.qos:
            quota -= 1
            length = count
    return length
