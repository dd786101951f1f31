"""``keep: latest`` for a queue in memory: that of a clean session, or of a group of such."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Generic, TypeVar

from broker_ext.delivery.ledger import InFlightMessage

_Delivery = TypeVar("_Delivery", bound=InFlightMessage)

SWEEP_MIN: Final = 16


class LatestQueued(Generic[_Delivery]):
    """The newest queued delivery of each topic.

    is_queued: whether a delivery still waits in the queue, and was never sent.
    """

    def __init__(self, is_queued: Callable[[_Delivery], bool]) -> None:
        self._is_queued = is_queued
        self._by_topic: dict[bytes, _Delivery] = {}
        self._sweep_at = SWEEP_MIN

    def superseded(self, topic: bytes) -> _Delivery | None:
        """Return the delivery that a new message of a topic replaces."""
        older = self._by_topic.pop(topic, None)
        return older if older is not None and self._is_queued(older) else None

    def add(self, topic: bytes, inflight: _Delivery) -> None:
        """Note a delivery that has entered the queue."""
        if len(self._by_topic) >= self._sweep_at:
            self._by_topic = {t: one for t, one in self._by_topic.items() if self._is_queued(one)}
            self._sweep_at = 2 * len(self._by_topic) + SWEEP_MIN
        self._by_topic[topic] = inflight
