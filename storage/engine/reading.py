"""Reads of the history.

A subscriber reads the blocks that the index names for its filters, then the tail. So it pays for
what it has missed, not for what is stored. Any other reader goes through all blocks.

Rule 1. A read returns every matching entry, or raises EntryDamaged. Only a damaged entry with QoS 0
        is skipped, because nobody was promised it. A damaged block counts as matching.
Rule 2. A read calls ``accept`` once for each topic.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from heapq import merge
from itertools import chain, compress
from typing import Final

from storage.api import HISTORY_CLIENT_ID, Accept, Entry, HistoryRange, Loss, Missed
from storage.api.errors import EntryDamaged, EntryGone
from storage.engine import index, marks
from storage.engine.block_ranges import (
    BlockRange,
    UnindexedBlocks,
    block_range_at,
    block_ranges_after,
)
from storage.engine.filter_state import FilterState, read_filter_state
from storage.engine.records import highest_loss, subscriptions_by_name
from storage.rows.blocks import Block, Damage
from storage.rows.kv import ReadTxn
from storage.rows.meta import Ends, read_ends
from storage.topics.filters import covers, is_shared
from storage.topics.prefilter import Prefilter

SLICE_BYTES_MAX: Final = 4 << 20
"""Blocks that one transaction reads. A longer search goes on in the next one, so that other reads
get their turn, and old pages of the database can be used again."""
NEWEST_BYTES_MAX: Final = 64 << 20
"""Blocks that a search for the newest entries of topics reads."""
SIFT_BYTES_MIN: Final = 128
"""If the names of a block are shorter, they are so few that each is matched."""
ROW_BYTES: Final = 1024
"""What finding a block counts for in these limits."""


def read(
    txn: ReadTxn,
    after: int,
    accept: Accept,
    *,
    filters: Sequence[bytes],
    entries_max: int,
    bytes_max: int,
    missed: Missed | None = None,
    subscribed: bool = False,
    unindexed: UnindexedBlocks | None = None,
) -> HistoryRange:
    """See storage.api.Store.read; but it also stops after SLICE_BYTES_MAX. So a chunk may be empty
    although the read is not at the head."""
    ends = read_ends(txn)
    if after >= ends.head:
        return HistoryRange([], ends.head, ends.head, None)
    grant, sieve = cache(accept), Prefilter(filters)
    is_missed = missed or (lambda topic, _: not topic or grant(topic) > 0)
    filter_states = _filter_states(txn, filters) if subscribed else None
    block_ranges: Iterable[BlockRange]
    if filter_states is None:
        loss = _loss_by_topic(txn, ends, after, filters, is_missed)
        block_ranges = block_ranges_after(txn, ends, after)
    else:
        lost = (filter_state.lost for filter_state in filter_states)
        loss = highest_loss(one for one in lost if one.pruned_through > after and is_missed(*one))
        block_ranges = chain(
            _indexed(txn, ends, after, filter_states),
            (unindexed or UnindexedBlocks()).block_ranges(txn, ends, after, sieve),
        )
    taken: list[tuple[Entry, int]] = []
    read_bytes = 0
    try:
        for first, _, raw, block in block_ranges:
            if read_bytes > SLICE_BYTES_MAX:
                return HistoryRange(taken, first - 1, ends.head, loss)
            if block is None:
                raise EntryDamaged(max(first, after + 1))  # noqa: TRY301 - as for an entry
            read_bytes += len(raw) + ROW_BYTES
            for entry in _entries(block, matching(block, after, sieve, grant)):
                bytes_max -= len(entry.topic) + len(entry.payload)
                if taken and (len(taken) == entries_max or bytes_max < 0):
                    return HistoryRange(taken, entry.offset - 1, ends.head, loss)
                taken.append((entry, grant(entry.topic)))
    except EntryDamaged as damage:
        if not taken:
            raise
        return HistoryRange(taken, damage.offset - 1, ends.head, loss)  # the next read raises it
    return HistoryRange(taken, ends.head, ends.head, loss)


def _filter_states(txn: ReadTxn, filters: Sequence[bytes]) -> list[FilterState] | None:
    """Return the filter states of a subscriber, None = one of them is missing."""
    found = [read_filter_state(txn, name) for name in filters if not is_shared(name)]
    return list(filter(None, found)) if all(found) else None


def _indexed(
    txn: ReadTxn, ends: Ends, after: int, filter_states: Iterable[FilterState]
) -> Iterator[BlockRange]:
    done = max(after, ends.floor)
    for index_entry in merge(
        *[index.index_entries(txn, filter_state.id, done) for filter_state in filter_states]
    ):
        if index_entry.last > ends.indexed:
            return
        if index_entry.last > done:
            done = index_entry.last
            yield block_range_at(txn, ends, done, is_shared=True)


def _loss_by_topic(
    txn: ReadTxn, ends: Ends, after: int, filters: Sequence[bytes], is_missed: Missed
) -> Loss | None:
    coarse = ends.coarse
    if filters and coarse > after:
        # the filter states of history_filters note every deletion: a flood elsewhere is no loss
        followed = [
            filter_state
            for sub in subscriptions_by_name(txn, HISTORY_CLIENT_ID)
            if sub.from_offset <= after and (filter_state := read_filter_state(txn, sub.filter))
        ]
        coarse = max(
            min([coarse, *(a.lost.pruned_through for a in followed if covers(a.filter, name))])
            for name in filters
        )
    return marks.loss_after(txn, coarse, after, Prefilter(filters), is_missed)


def matching(block: Block, after: int, sieve: Prefilter, accept: Accept) -> Sequence[int]:
    """Return the positions of the accepted entries above an offset, in order. accept: should
    remember its answers."""
    is_sifted = len(block.packed_names) > SIFT_BYTES_MIN
    if is_sifted and sieve.excludes(block.packed_names):
        return ()
    begin = bisect_right(block.offsets, after)
    topics = sieve.sift(block.text) if is_sifted else None
    if topics is None:
        return list(compress(range(begin, block.count), map(accept, block.topics[begin:])))
    found = [block.positions()[topic] for topic in topics if accept(topic)]
    positions = found[0] if len(found) == 1 else sorted(chain.from_iterable(found))
    return positions[bisect_left(positions, begin) :]


def _entries(block: Block, positions: Iterable[int]) -> Iterator[Entry]:
    left = iter(positions)
    while True:
        try:
            yield from block.entries(left)
        except Damage as damage:
            position = block.offsets.index(damage.offset)
            if block.is_promised(position):
                raise EntryDamaged(damage.offset, block.topics[position]) from None
        else:
            return


def fetch(txn: ReadTxn, offsets: Sequence[int]) -> list[Entry]:
    """See storage.api.Store.fetch."""
    ends = read_ends(txn)
    found: dict[int, Entry] = {}
    block: Block | None = None
    for offset in sorted(set(offsets)):
        if not ends.floor < offset <= ends.head:
            raise EntryGone(offset)
        if block is None or offset > block.last:
            block = block_range_at(txn, ends, offset, is_shared=True).block
        if block is None:
            raise EntryDamaged(offset)
        if offset not in block.offsets:
            raise EntryGone(offset)
        try:
            found[offset] = block.entry(block.offsets.index(offset))
        except Damage:
            raise EntryDamaged(offset) from None
    return [found[offset] for offset in offsets]


def newest(txn: ReadTxn, topics: Sequence[bytes], filters: Sequence[bytes] = ()) -> list[int]:
    """See storage.api.Store.newest."""
    found: dict[bytes, int] = {}
    wanted = set(topics)
    read_bytes = 0
    for _, _, raw, block in _backwards(txn, read_ends(txn), _filter_states(txn, filters)):
        read_bytes += len(raw) + ROW_BYTES
        if block is not None and not wanted.isdisjoint(block.topics):
            last = block.last_promised(range(block.count))
            found.update((topic, last[topic]) for topic in wanted & last.keys())
            wanted -= last.keys()
        if not wanted or read_bytes > NEWEST_BYTES_MAX:
            break
    return [found.get(topic, 0) for topic in topics]


def _backwards(
    txn: ReadTxn, ends: Ends, filter_states: list[FilterState] | None
) -> Iterator[BlockRange]:
    """Yield spans from the head down. Below the tail only those of these filter states, if any."""
    offset = ends.head
    while offset > max(ends.floor, ends.indexed if filter_states else 0):
        yield (block_range := block_range_at(txn, ends, offset))
        offset = block_range.first - 1
    rows = [
        index.index_entries(txn, filter_state.id, ends.floor, reverse=True)
        for filter_state in filter_states or ()
    ]
    for index_entry in merge(*rows, reverse=True):
        if index_entry.last <= offset:
            yield (block_range := block_range_at(txn, ends, index_entry.last))
            offset = block_range.first - 1


def stored_ms(txn: ReadTxn, offset: int) -> int:
    """See storage.api.Store.stored_ms."""
    ends = read_ends(txn)
    block = block_range_at(txn, ends, offset).block if ends.floor < offset <= ends.head else None
    return 0 if block is None else block.stored_ms
