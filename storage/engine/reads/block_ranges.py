"""Finds the block of the history that covers an offset, and caches blocks for readers.

Blocks cover every offset from the floor to the head, because an empty block replaces each run of
deleted blocks. So an offset without a block means damage, and is never mistaken for a deletion.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Final, NamedTuple

from storage.rows.blocks import PICK_PART, Block, Damage
from storage.rows.index import IndexEntry
from storage.rows.kv import U64, ReadTxn, Space
from storage.rows.meta import StoreCounters
from storage.rows.names import NameCache
from storage.topics.prefilter import Prefilter

SHARED_BLOCKS_MAX: Final = 32
SHARED_BYTES_MAX: Final = 64 << 10
"""How many decoded blocks are cached for readers, and the maximum size of such a block."""
UNINDEXED_BLOCKS_MAX: Final = 32_768
UNINDEXED_BYTES_MAX: Final = 4 << 20
"""For how many unindexed blocks the topics are cached, and the total size of these topics. A
lightly loaded broker can commit a thousand small blocks per second, and indexes them seconds
later."""
RUN_BLOCKS: Final = 64
"""How many consecutive blocks have their topics joined for one substring search."""
DECODED_BYTES_MAX: Final = 16 << 20
DECODED_ENTRY_BYTES: Final = 320
"""The memory for decoded unindexed blocks, and the overhead of each decoded entry. If a fleet
returns right after a start, each device needs one entry from most of these blocks."""


class BlockRange(NamedTuple):
    """The offsets that one row of the history covers.

    raw: the row. For compaction it may be only the head (storage.engine.deletion.block_heads).
    block: None means that the row is damaged, or missing if ``raw`` is empty.
    """

    first: int
    last: int
    raw: bytes
    block: Block | None


_shared: Final = lru_cache(maxsize=SHARED_BLOCKS_MAX)(Block)
"""Caches decoded blocks, because sessions that return together read the same blocks. The cache key
includes the block's bytes, so a result is never stale."""


def _decode(first: int, raw: bytes, *, is_shared: bool) -> Block:
    """Decode a block, through the cache if the block is shared and small. Raises Damage."""
    return (_shared if is_shared and len(raw) <= SHARED_BYTES_MAX else Block)(first, raw)


def block_range_at(
    txn: ReadTxn, counters: StoreCounters, offset: int, *, is_shared: bool = False
) -> BlockRange:
    """Return the block range that covers ``offset``, which must be above the floor.

    is_shared: cache the decoded block, because other readers may need it too.
    """
    stop = U64.pack(offset + 1)
    key, raw = next(txn.scan(Space.HISTORY, stop=stop, reverse=True), (U64.pack(offset), b""))
    first = int.from_bytes(key, "big")
    try:
        block = _decode(first, raw, is_shared=is_shared)
    except Damage:
        pass  # a damaged block ends where the next block begins
    else:
        if offset <= block.last:
            return BlockRange(first, block.last, raw, block)
        first, raw = block.last + 1, b""
    key, _ = next(txn.scan(Space.HISTORY, stop), (U64.pack(counters.head + 1), b""))
    return BlockRange(first, min(int.from_bytes(key, "big") - 1, counters.head), raw, None)


def indexed_block_range(
    txn: ReadTxn, counters: StoreCounters, offset: int, first: int, *, is_shared: bool = False
) -> BlockRange:
    """As ``block_range_at``, at half the cost in SQLite, whose scans read one row ahead.

    first: the key of the block, as the index has it.
    """
    if (raw := txn.get(Space.HISTORY, U64.pack(first))) is not None:
        with suppress(Damage):
            block = _decode(first, raw, is_shared=is_shared)
            if offset <= block.last:
                return BlockRange(first, block.last, raw, block)
    return block_range_at(txn, counters, offset)


def block_ranges_after(txn: ReadTxn, counters: StoreCounters, after: int) -> Iterator[BlockRange]:
    """Yield the block ranges with offsets above ``after``. The history may change in between."""
    while (after := max(after, counters.floor)) < counters.head:
        block_range = block_range_at(txn, counters, after + 1)
        yield block_range
        after = block_range.last


class FoundEntry(NamedTuple):
    """The topic and metadata of an entry, as needed for counting backlogs."""

    topic: bytes
    index_entry: IndexEntry


class BlockFinder:
    """Finds entries by their offsets, in one transaction. Ascending offsets cost least."""

    def __init__(self, txn: ReadTxn, counters: StoreCounters) -> None:
        self._txn = txn
        self._counters = counters
        self._range = BlockRange(0, 0, b"", None)

    def entry_at(self, offset: int) -> FoundEntry | None:
        """Describe an entry. Return None if the entry is deleted or its block is damaged."""
        if not self._counters.floor < offset <= self._counters.head:
            return None
        if not self._range.first <= offset <= self._range.last:
            self._range = block_range_at(self._txn, self._counters, offset, is_shared=True)
        block = self._range.block
        if block is None or (position := block.position_of(offset)) is None:
            return None
        return FoundEntry(block.topics[position], next(block.index_entries([position])))


class UnindexedBlocks:
    """Caches the topics of unindexed blocks, so that readers can skip blocks without a match.

    An instance serves one database and one thread. A block never gains entries, so outdated topics
    cannot make a reader miss a message.
    """

    def __init__(self) -> None:
        self._known: NameCache[int, tuple[int, bytes]] = NameCache(
            UNINDEXED_BLOCKS_MAX, UNINDEXED_BYTES_MAX
        )
        self._runs: NameCache[int, tuple[int, bytes]] = NameCache(
            UNINDEXED_BLOCKS_MAX // RUN_BLOCKS, UNINDEXED_BYTES_MAX
        )
        self._decoded: NameCache[int, BlockRange] = NameCache(
            UNINDEXED_BLOCKS_MAX, DECODED_BYTES_MAX
        )
        self._decoded_through = 0

    def block_ranges(
        self, txn: ReadTxn, counters: StoreCounters, after: int, prefilter: Prefilter
    ) -> Iterator[BlockRange]:
        """Yield the unindexed block ranges above ``after`` that may have matching entries."""
        after = max(after, counters.indexed, counters.floor)
        if self._decoded_through <= max(counters.indexed, counters.floor):
            self._decoded.clear()
        texts: list[bytes] = []  # of the blocks from ``run_first`` through ``after``
        while after < counters.head:
            if (run := self._runs.get(after + 1)) is not None:
                texts = []
                if prefilter.sift(run[1]) == set():
                    after = run[0]
                    continue
            if not texts:
                run_first = after + 1
            known = self._known.get(after + 1)
            if known is None or prefilter.sift(known[1]) != set():
                block_range = block_range_at(txn, counters, after + 1, is_shared=True)
                if known is not None:  # the block was read before, so caching pays
                    block_range = self._kept(block_range)
                if block_range.block is None:  # damaged: no reader may pass over it
                    yield block_range
                    after, texts = block_range.last, []
                    continue
                known = block_range.last, block_range.block.text
                if block_range.first not in self._known:
                    self._known.keep(block_range.first, known, len(known[1]))
                yield block_range
            after = known[0]
            texts.append(known[1])
            if len(texts) == RUN_BLOCKS:
                text, texts = b"".join(texts), []
                if run_first not in self._runs:
                    self._runs.keep(run_first, (after, text), len(text))

    def _kept(self, block_range: BlockRange) -> BlockRange:
        """Return the cached range with the same bytes, if there is one. Otherwise cache and return
        this range."""
        first, last, raw, block = block_range
        kept = self._decoded.get(first)
        if kept is not None and kept.raw == raw:
            return kept
        if block is not None and block.count >= PICK_PART:  # a smaller one is decoded quickly
            self._decoded.keep(first, block_range, len(raw) + block.count * DECODED_ENTRY_BYTES)
            self._decoded_through = max(self._decoded_through, last)
        return block_range
