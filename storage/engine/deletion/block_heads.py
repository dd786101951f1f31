"""Caches the metadata of large blocks, so that compaction need not read their payloads.

Compaction looks at a block several times: to index it, to learn its age, as the neighbour of a
deleted block, and to delete it. That usually needs only the block's *head*: the bytes before the
message bodies, with the topics, sizes and flags. (The head of the history is unrelated.) Without
the cache, the database would return the whole row each time.
"""

from collections.abc import Iterator
from functools import partial
from typing import Final

from sortedcontainers import SortedDict

from storage.engine.reads.block_ranges import BlockRange, block_range_at
from storage.rows.blocks import Block, UnreadBodies
from storage.rows.kv import U64, ReadTxn, Space
from storage.rows.meta import StoreCounters

BLOCK_BYTES_MIN: Final = 64 << 10
"""A smaller block is read quickly."""
MEMORY_BYTES_MAX: Final = 2 << 20
"""When the heads take more memory than this, the oldest heads are forgotten."""
OVERHEAD_BYTES: Final = 256
"""What a head takes in memory beside its bytes."""


class BlockHeads:
    """The heads of the large blocks that the writer has stored and not deleted."""

    def __init__(self) -> None:
        self._heads: SortedDict[int, tuple[bytes, int]] = SortedDict()
        """The first offset of a block -> its head, and the size of the whole block."""
        self._memory_bytes = 0

    def remember(self, first: int, raw: bytes) -> None:
        """Note that a block was stored."""
        self.forget(first)
        if len(raw) >= BLOCK_BYTES_MIN:
            head = Block(first, raw).head
            self._heads[first] = head, len(raw)
            self._memory_bytes += len(head) + OVERHEAD_BYTES
            while self._memory_bytes > MEMORY_BYTES_MAX:
                self.forget(next(iter(self._heads)))

    def forget(self, first: int) -> None:
        """Note that a block was deleted."""
        if first in self._heads:
            head, _ = self._heads.pop(first)
            self._memory_bytes -= len(head) + OVERHEAD_BYTES

    def range_at(self, txn: ReadTxn, counters: StoreCounters, offset: int) -> BlockRange:
        """As ``block_range_at``, but a block with a known head reads its bodies only on demand.

        The caller must not ask for a body after changing the history.
        """
        if self._heads and (following := self._heads.bisect_right(offset)):
            first, (head, size) = self._heads.peekitem(following - 1)
            block = Block(first, head, UnreadBodies(size, partial(self._read, txn, first, head)))
            if offset <= block.last:
                return BlockRange(first, block.last, head, block)
        return block_range_at(txn, counters, offset)

    def ranges_after(
        self, txn: ReadTxn, counters: StoreCounters, after: int
    ) -> Iterator[BlockRange]:
        """As ``block_ranges_after``, with the blocks of ``range_at``."""
        while (after := max(after, counters.floor)) < counters.head:
            block_range = self.range_at(txn, counters, after + 1)
            yield block_range
            after = block_range.last

    def _read(self, txn: ReadTxn, first: int, head: bytes) -> bytes:
        """Read a whole block. If the row is damaged, each body's checksum decides for that body."""
        known, size = self._heads.get(first, (b"", 0))
        if known != head:
            raise AssertionError(f"the bodies of block {first} are read after a change")
        raw = txn.get(Space.HISTORY, U64.pack(first)) or b""
        if len(raw) == size and raw.startswith(head):
            return raw
        return (head + raw[len(head) : size]).ljust(size, b"\0")
