"""Applies ``keep: latest`` to queues that exist only in memory.

These are the queues of clean sessions, of groups of clean sessions, and of unstored QoS 0 messages.
A new message replaces the queued message of its topic, even if the queue is full. The older message
is dropped only if the new message is accepted, so the subscriber gets one of the two, unless the
queue then gives way at ``max_total_queued_bytes``.
"""

from collections.abc import Callable
from typing import Final

from broker_ext.delivery.ledger import InFlightMessage
from storage.api import Entry

SWEEP_MIN: Final = 16
"""The minimum number of topics at which deliveries that have left the queue are forgotten."""
GROWTH_MAX: Final = 2
"""By replacing smaller messages, larger messages may fill a queue to this multiple of its limit."""


class LatestQueued[Delivery: InFlightMessage]:
    """The newest queued delivery of each topic.

    is_queued: whether a delivery still waits in the queue, and was never sent.
    """

    def __init__(self, is_queued: Callable[[Delivery], bool]) -> None:
        self._is_queued = is_queued
        self._by_topic: dict[bytes, Delivery] = {}
        self._sweep_at = SWEEP_MIN

    def superseded(self, newer: Entry, queued_bytes: int, bytes_max: int) -> Delivery | None:
        """Return the queued delivery that a new message may replace, or None."""
        older = self._by_topic.get(newer.topic)
        if older is None or older.entry is None or not self._is_queued(older):
            return None
        size = older.entry.size
        fits = newer.size <= size or queued_bytes - size < GROWTH_MAX * bytes_max
        return older if fits else None

    def add(self, topic: bytes, inflight: Delivery) -> None:
        """Note a delivery that has entered the queue."""
        if len(self._by_topic) >= self._sweep_at:
            self._by_topic = {t: one for t, one in self._by_topic.items() if self._is_queued(one)}
            self._sweep_at = 2 * len(self._by_topic) + SWEEP_MIN
        self._by_topic[topic] = inflight
