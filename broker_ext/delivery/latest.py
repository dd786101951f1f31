"""``keep: latest`` for a queue in memory: that of a clean session, of a group of such, or of QoS 0.

A newer message takes the place of an older one also in a full queue. The older one is dropped only
then, so the subscriber always gets one of them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Generic, TypeVar

from broker_ext.delivery.ledger import InFlightMessage
from storage.api import Entry

_Delivery = TypeVar("_Delivery", bound=InFlightMessage)

SWEEP_MIN: Final = 16
GROWTH_MAX: Final = 2
"""Larger messages in the place of smaller ones fill a queue up to so many times its limit."""


class LatestQueued(Generic[_Delivery]):
    """The newest queued delivery of each topic.

    is_queued: whether a delivery still waits in the queue, and was never sent.
    """

    def __init__(self, is_queued: Callable[[_Delivery], bool]) -> None:
        self._is_queued = is_queued
        self._by_topic: dict[bytes, _Delivery] = {}
        self._sweep_at = SWEEP_MIN

    def superseded(self, newer: Entry, queued_bytes: int, bytes_max: int) -> _Delivery | None:
        """Return the delivery whose place a new message takes. None = it needs one of its own."""
        older = self._by_topic.get(newer.topic)
        if older is None or older.entry is None or not self._is_queued(older):
            return None
        size = older.entry.size
        fits = newer.size <= size or queued_bytes - size < GROWTH_MAX * bytes_max
        return older if fits else None

    def add(self, topic: bytes, inflight: _Delivery) -> None:
        """Note a delivery that has entered the queue."""
        if len(self._by_topic) >= self._sweep_at:
            self._by_topic = {t: one for t, one in self._by_topic.items() if self._is_queued(one)}
            self._sweep_at = 2 * len(self._by_topic) + SWEEP_MIN
        self._by_topic[topic] = inflight
