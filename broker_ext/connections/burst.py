"""Lets subscribers keep up when many large uploads finish together.

Uploads proceed side by side, so cameras that start together also finish together. Routing all their
messages at once would overflow the memory queue of even a fast subscriber. A large message
therefore waits briefly while the queue of one of its subscribers is full.

The time limit belongs to the subscriber, so a slow subscriber cannot delay each message anew.
"""

from typing import Final

from broker_ext.routing.audience import Receiver
from broker_ext.routing.router import Router
from broker_ext.sessions.groups import Group
from broker_ext.sessions.subscriber import Subscriber
from broker_ext.wire import Publish

LARGE_BYTES: Final = 16 << 10
"""Smaller payloads never wait."""
WAIT_S: Final = 3.0
"""How long a subscriber may delay messages after its queue has become full."""
CAUGHT_UP_PART: Final = 4
"""A subscriber may delay messages again once its queue is below 1/CAUGHT_UP_PART of the limit."""
FORGET_S: Final = 600.0
"""When a subscriber that has not caught up is forgotten. Its session may have ended."""


class BurstPace:
    """Decides whether a message of an upload burst waits for its subscribers.

    bytes_max: the size at which a queue counts as full. A QoS 1 queue may have room beyond that,
        but shares the room with all other queues.
    """

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._caught_up_bytes = bytes_max // CAUGHT_UP_PART
        self._full_since_s: dict[int, float] = {}
        """By the receiver's ``id``, so that the queue of an ended session is not kept alive."""

    def must_wait(self, router: Router, packet: Publish, origin: bytes) -> bool:
        """Return whether a subscriber would drop the message now, and still has time left."""
        if len(packet.payload) < LARGE_BYTES or router.rules.keeps_latest(packet.topic):
            return False
        if (audience := router.audience(packet.topic, origin)) is None:
            return False
        now_s, waits = router.committer.clock.monotonic(), False
        full_since_s = self._full_since_s
        while full_since_s and full_since_s[oldest := next(iter(full_since_s))] + FORGET_S < now_s:
            del full_since_s[oldest]
        for receiver, qos, _ in audience.direct + ([] if packet.qos else audience.durable):
            if _queued_bytes(receiver, min(qos, packet.qos)) >= self._bytes_max:
                waits |= now_s < full_since_s.setdefault(id(receiver), now_s) + WAIT_S
            elif _queued_bytes(receiver, 0) + _queued_bytes(receiver, 1) < self._caught_up_bytes:
                full_since_s.pop(id(receiver), None)
        return waits


def _queued_bytes(receiver: Receiver, qos: int) -> int:
    """Return the size of the memory queue that a delivery with this QoS would enter."""
    if isinstance(receiver, Subscriber):
        window = receiver.window
        return window.unsent_bytes - window.qos0_bytes if qos else window.qos0_bytes
    if not isinstance(receiver, Group):
        return 0
    if qos:
        return receiver.unassigned.memory_bytes
    return min((member.window.qos0_bytes for member in receiver.members), default=0)
