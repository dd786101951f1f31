"""Tracks *pins*: entries that are kept only because they are in flight to an online consumer.

Compaction must delete such an entry after its acknowledgement, but should not check it over and
over. So each pin is stored as a PINNED task and kept in the writer's memory. When a claim changes,
its pins become *loose*, and compaction checks only loose pins.

Every pin that is no longer in flight to an online consumer must be loose. The result of compaction
then depends only on the stored rows, although a restart treats all pins as loose.
"""

from collections.abc import Iterable

from storage.api import Claim
from storage.engine.deletion.tasks import CompactionTask
from storage.rows.kv import ReadTxn, WriteTxn


class Pins:
    """The pins of one store.

    offsets: the offsets of all pinned entries.
    loose: the pinned offsets whose deliveries may have ended.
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
        """Mark the pins of these claims as loose. Call when claims change or end, or their consumer
        goes offline."""
        for claim in filter(None, claims):
            self.loose |= self.offsets.intersection([one.offset for one in claim.deliveries])

    def release(self, txn: WriteTxn, in_flight: set[int], limit: int) -> list[int]:
        """Delete up to ``limit`` pins that are no longer in flight, and return their offsets."""
        free = sorted(self.loose - in_flight)
        released, self.loose = free[:limit], set(free[limit:])
        self.offsets.difference_update(released)
        for offset in released:
            CompactionTask.PINNED.delete(txn, offset)
        return released
