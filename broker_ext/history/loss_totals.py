"""Adds up the messages that a subscriber loses one by one, so that they need few recorded losses.

A full queue or a denied topic can drop thousands of messages a second, for days. A record for each
would wear the disk, and evict all other losses. So only the first drop is stored at once. Further
drops are added up, and their total is stored at intervals that double, up to PERIOD_MS. A crash
therefore loses a part of the number, but not the loss.

While LOSSES_MAX totals are growing, the drops of further subscribers are added up under the name
OTHERS. If they evicted a total instead, the next drop of each subscriber would be its first again.
"""

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from storage.api import LOSSES_MAX, LossKind, LostBacklog

PERIOD_MS: Final = 3_600_000
"""The longest interval between two stored totals. A total without new drops ends after as long."""
IDLE_MS: Final = 15 * 60_000
"""After this time without a drop, a total makes room for that of another subscriber."""
OTHERS: Final = b"(other subscribers)"


@dataclass(slots=True)
class _Total:
    """The drops of one subscriber with one cause.

    first: the loss that was stored first.
    stored_ms: when the last loss was stored.
    last_ms: when the last message was dropped.
    messages: how many messages were dropped since ``stored_ms``.
    """

    first: LostBacklog
    stored_ms: int
    last_ms: int
    messages: int = 0

    @property
    def unstored(self) -> LostBacklog:
        return self.first._replace(at_ms=self.last_ms, messages=self.messages)


class LossTotals:
    """The running totals of up to LOSSES_MAX subscribers and causes.

    store: stores a loss with the open batch.
    """

    def __init__(self, store: Callable[[LostBacklog], None]) -> None:
        self._store = store
        self._totals: OrderedDict[tuple[bytes, str], _Total] = OrderedDict()
        """By subscriber and reason, the total with the oldest last drop first."""

    def add(self, name: bytes, now_ms: int, kind: LossKind, reason: str, messages: int) -> None:
        """Add dropped messages. ``kind`` and ``reason`` are those of ``LostBacklog``."""
        if (name, reason) not in self._totals and len(self._totals) >= LOSSES_MAX:
            if now_ms - next(iter(self._totals.values())).last_ms >= IDLE_MS:
                self._flush(self._totals.popitem(last=False)[1], now_ms)
            elif kind == LossKind.DROPPED:  # queues of dead letters are few, and keep their names
                name = OTHERS
        if (total := self._totals.get((name, reason))) is not None:
            total.messages += messages
            total.last_ms = now_ms
            self._totals.move_to_end((name, reason))
            return
        code = 410 if kind == LossKind.SKIPPED else 0
        first = LostBacklog(name, now_ms, kind, code, reason, 0, 0, messages)
        self._totals[name, reason] = _Total(first, now_ms, now_ms)
        self._store(first)

    def unstored(self) -> list[LostBacklog]:
        """Return the drops that are not stored yet."""
        return [total.unstored for total in self._totals.values() if total.messages]

    def store_due(self, now_ms: int) -> None:
        """Store the totals whose interval is over. Called periodically."""
        for key, total in list(self._totals.items()):
            waited_ms = now_ms - total.stored_ms
            if not total.messages and waited_ms >= PERIOD_MS:
                del self._totals[key]
            elif waited_ms >= min(total.stored_ms - total.first.at_ms, PERIOD_MS):
                self._flush(total, now_ms)

    def store_all(self, now_ms: int) -> None:
        """Store all totals, because the broker stops."""
        for total in self._totals.values():
            self._flush(total, now_ms)

    def _flush(self, total: _Total, now_ms: int) -> None:
        if total.messages:
            self._store(total.unstored)
            total.messages, total.stored_ms = 0, now_ms
