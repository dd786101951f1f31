"""Pins: entries that stay only because they are in flight to an online consumer.

Each has the task PINNED. The writer has them in memory, too, and notes those whose claims change.
So a delivery that only waits for its acknowledgement costs compaction nothing.

Rule 1. Every pin that is in flight to no online consumer is *loose*. What compaction does therefore
        depends on the rows alone, although a start takes all pins for loose.
"""

from __future__ import annotations

from collections.abc import Iterable

from storage.api import Claim
from storage.engine.deletion.tasks import CompactionTask
from storage.rows.kv import ReadTxn, WriteTxn


class Pins:
    """The pins of one store.

    offsets: those of all pins.
    loose: those that may not be in flight any more.
    """

    __slots__ = ("loose", "offsets")

    def __init__(self, txn: ReadTxn | None = None) -> None:
        self.offsets = {offset for offset, _ in CompactionTask.PINNED.scan(txn)} if txn else set()
        self.loose = self.offsets.copy()

    def add(self, txn: WriteTxn, offset: int) -> None:
        """Pin an entry that is in flight to an online consumer."""
        if offset not in self.offsets:
            self.offsets.add(offset)
            CompactionTask.PINNED.add(txn, offset)

    def loosen(self, claims: Iterable[Claim | None]) -> None:
        """Note claims that change or end, or whose consumer goes offline."""
        for claim in filter(None, claims):
            self.loose |= self.offsets.intersection([one.offset for one in claim.deliveries])

    def release(self, txn: WriteTxn, in_flight: set[int], limit: int) -> list[int]:
        """Delete some pins that are not in flight any more, and return their offsets."""
        free = sorted(self.loose - in_flight)
        released, self.loose = free[:limit], set(free[limit:])
        self.offsets.difference_update(released)
        for offset in released:
            CompactionTask.PINNED.delete(txn, offset)
        return released
