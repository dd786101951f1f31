"""Tasks tell compaction where entries may have become unneeded, so that it need not rescan the
history.

Each task waits for an event, such as an expiry or a subscriber's progress. An unchanged backlog
therefore causes no work. To *clean* a block means to delete its unneeded entries. Tasks are stored
in the key space CHORE, so they survive a restart:

    CHORE  kind u8, one or two numbers u64 -> nothing, or a bitmap
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from enum import IntEnum
from typing import Final

from storage.rows.kv import U64, ReadTxn, Space, WriteTxn
from storage.rows.meta import StoreCounters

BUCKET: Final = 512
"""How many consecutive offsets share one REVISIT task."""


class CompactionTask(IntEnum):
    """The kinds of task. Each description begins with the numbers in the task's key."""

    RELEASE = 0
    """Filter id: delete the index entries that the slowest subscriber has passed."""
    REVISIT = 1
    """Offset // BUCKET: look again at the blocks of the offsets whose bits are set in the value."""
    PINNED = 2
    """Offset: the entry stays only because it is in flight to an online consumer
    (storage.engine.deletion.pins)."""
    EXPIRE = 3
    """Time in ms, last offset of a block: clean the block at the earliest expiry of its entries."""
    SINK = 4
    """Consumer id, last offset of a block: clean the block when this sink has read its superseded
    entries."""
    END = 5
    """Time in ms, last offset of a block: report the entries that expire at this time, for
    receipts."""
    ENDED = 6
    """Offset: the entry was already reported as expired or superseded. This marker is deleted with
    the entry."""
    SUPERSEDED = 7
    """Offset: the entry is superseded, and its receipts are due."""

    def key(self, *numbers: int) -> bytes:
        """Return the key of a task."""
        return bytes((self,)) + b"".join(map(U64.pack, numbers))

    def add(self, txn: WriteTxn, *numbers: int) -> None:
        """Store a task."""
        txn.put(Space.CHORE, self.key(*numbers), b"")

    def delete(self, txn: WriteTxn, *numbers: int) -> bool:
        """Delete a task. Returns whether it was there."""
        return txn.delete(Space.CHORE, self.key(*numbers))

    def scan(self, txn: ReadTxn, start: int = 0) -> Iterator[tuple[int, int]]:
        """Yield the two key numbers of each task of this kind whose first number is at least
        ``start``."""
        for key, _ in txn.scan(Space.CHORE, self.key(start), bytes((self + 1,))):
            yield int.from_bytes(key[1:9], "big"), int.from_bytes(key[9:], "big")

    def next(self, txn: ReadTxn, start: int = 0) -> int | None:
        """Return the lowest first key number that is at least ``start``, or None."""
        return next((number for number, _ in self.scan(txn, start)), None)


def mark_ended(txn: WriteTxn, counters: StoreCounters, offset: int) -> None:
    """Record that an entry was reported as expired or superseded."""
    CompactionTask.ENDED.add(txn, offset)
    counters.ended = max(counters.ended, offset)


def is_ended(txn: ReadTxn, counters: StoreCounters, offset: int) -> bool:
    """Return whether an entry was already reported as expired or superseded."""
    if offset > counters.ended:
        return False
    return txn.get(Space.CHORE, CompactionTask.ENDED.key(offset)) is not None


def offsets_to_revisit(txn: ReadTxn, bucket: int) -> list[int]:
    """Return the offsets of a REVISIT task, ascending."""
    bits = f"{_bitmap(txn, bucket):b}"[::-1]
    return [offset for offset, bit in enumerate(bits, bucket * BUCKET) if bit == "1"]


def revisit(txn: WriteTxn, offsets: Iterable[int]) -> None:
    """Have compaction look at the blocks of these offsets again."""
    bitmaps: dict[int, int] = defaultdict(int)
    for offset in offsets:
        bitmaps[offset // BUCKET] |= 1 << offset % BUCKET
    for bucket, bits in bitmaps.items():
        bits |= _bitmap(txn, bucket)  # noqa: PLW2901 - with those that were there
        value = bits.to_bytes((bits.bit_length() + 7) // 8, "big")
        txn.put(Space.CHORE, CompactionTask.REVISIT.key(bucket), value)


def _bitmap(txn: ReadTxn, bucket: int) -> int:
    return int.from_bytes(txn.get(Space.CHORE, CompactionTask.REVISIT.key(bucket)) or b"", "big")
