"""Who needs history, and how much of it. The index knows the sizes, so few blocks are read."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache
from heapq import merge
from itertools import groupby, islice, takewhile
from operator import attrgetter
from typing import Final

from storage.api import BacklogOwner, ConsumerBacklog, Subscription, TopicSizes
from storage.engine import index
from storage.engine.block_ranges import UnindexedBlocks, block_range_at, block_ranges_after
from storage.engine.filter_state import FilterState, needs, read_filter_state, start_of
from storage.engine.index import IndexEntry
from storage.engine.journal import ConsumerProgress, Journal
from storage.engine.reading import matching
from storage.engine.records import find, progress_of, subscriptions_of
from storage.rows.blocks import ONE_MESSAGE, Block
from storage.rows.kv import U64, ReadTxn, Space
from storage.rows.meta import Ends, read_ends
from storage.rows.records import ConsumerRow, sound
from storage.topics.filters import Filters
from storage.topics.prefilter import Prefilter

EXACT_BLOCKS_MAX: Final = 256
"""Blocks that a count of one backlog reads because several of its filters have entries there.
Beyond that, a message counts once for each filter that matches it."""


def backlog_owners(
    txn: ReadTxn, journal: Journal, after: tuple[int, int] = (0, -1), limit: int = 1000
) -> list[BacklogOwner]:
    """See storage.api.Store.backlog_owners. Damaged consumers are left out."""

    def decode(row: tuple[bytes, bytes]) -> BacklogOwner | None:
        record = ConsumerRow.unpack(int.from_bytes(row[0], "big"), row[1])
        return backlog_owner_of(
            record, progress_of(txn, journal, record), subscriptions_of(txn, record.id)
        )

    rows = txn.scan(Space.CONSUMER, U64.pack(after[1] + 1))
    return list(islice(filter(None, sound(decode, rows)), limit))


def backlog_owner_of(
    record: ConsumerRow, progress: ConsumerProgress, subs: Sequence[Subscription]
) -> BacklogOwner | None:
    """Describe what a consumer needs, None = nothing."""
    in_flight, position = progress.in_flight(), progress.position()
    subs = [sub for sub in subs if needs(sub)]
    starts = [start_of(sub, progress.cursor) for sub in subs] + [one - 1 for one in in_flight]
    if not starts:
        return None
    after = min(position, *starts)
    filters = tuple(
        (sub.filter, sub.from_offset if after == position else start_of(sub, position))
        for sub in subs
    )
    deadline_ms = record.deadline_ms or 0
    return BacklogOwner(
        min(starts), record.id, record.client_id, after, filters, tuple(in_flight), deadline_ms
    )


def sizes(txn: ReadTxn, after: bytes = b"", limit: int = 1000) -> tuple[list[TopicSizes], bytes]:
    """See storage.api.Store.sizes. after: an offset and the key of a filter state. The last page
    has the tail."""
    ends = read_ends(txn)
    page: list[TopicSizes] = []
    for key, raw in txn.scan(Space.FILTER, after[8:]):
        if limit <= 0:
            return page, U64.pack(0) + key
        filter_state = FilterState.unpack(raw)
        begin = int.from_bytes(after[:8], "big") if key == after[8:] else 0
        some = list(islice(_index_entries(txn, ends, filter_state, begin), limit))
        if some:
            blocks = tuple((index_entry.lowest, index_entry.size) for index_entry in some)
            page.append(TopicSizes(filter_state.filter, blocks, is_filter=True))
        if len(some) == limit:
            return page, U64.pack(some[-1].last) + key
        limit -= len(some) + 1
    unindexed: dict[bytes, list[tuple[int, int]]] = {}
    for _, _, _, block in block_ranges_after(txn, ends, ends.indexed):
        if block is not None:
            for topic, at in block.positions().items():
                unindexed.setdefault(topic, []).append((block.offsets[at[0]], block.size(at)))
    return page + [TopicSizes(topic, tuple(found)) for topic, found in unindexed.items()], b""


def _index_entries(
    txn: ReadTxn, ends: Ends, filter_state: FilterState, after: int
) -> Iterator[IndexEntry]:
    return takewhile(
        lambda index_entry: index_entry.last <= ends.indexed,
        index.index_entries(txn, filter_state.id, after),
    )


def backlog(
    txn: ReadTxn, journal: Journal, unindexed: UnindexedBlocks, client_id: bytes
) -> ConsumerBacklog:
    """See storage.api.Store.backlog. Raises RecordDamaged."""
    record = find(txn, client_id)
    if record is None:
        return ConsumerBacklog(0, 0)
    progress, subs = progress_of(txn, journal, record), subscriptions_of(txn, record.id)
    return queued(txn, read_ends(txn), unindexed, progress, subs)


def queued(
    txn: ReadTxn,
    ends: Ends,
    unindexed: UnindexedBlocks,
    progress: ConsumerProgress,
    subs: Sequence[Subscription],
) -> ConsumerBacklog:
    """Count the entries that are in flight to a consumer, or match behind its cursor."""
    starts: Filters[int] = Filters()
    for sub in filter(needs, subs):
        starts[sub.filter] = start_of(sub, progress.cursor)
    size = _size_behind(txn, ends, unindexed, starts) if starts else 0
    block: Block | None = None
    for offset in sorted(set(progress.in_flight())):
        if ends.floor < offset <= ends.head and (block is None or offset > block.last):
            block = block_range_at(txn, ends, offset, is_shared=True).block
        if block is not None and offset in block.offsets:
            position = block.offsets.index(offset)
            if all(offset <= start for start in starts.match(block.topics[position])):
                size += block.size([position])
    return ConsumerBacklog(*divmod(size, ONE_MESSAGE))


def _size_behind(txn: ReadTxn, ends: Ends, unindexed: UnindexedBlocks, starts: Filters[int]) -> int:
    """Return the size of the entries that match a filter above its start."""
    sieve, lowest = Prefilter(starts), min(starts.values())

    def size_in(block: Block | None) -> int:
        if block is None:
            return 0
        found = matching(block, lowest, sieve, cache(lambda topic: len(starts.match(topic))))
        if block.first <= max(starts.values()):
            found = [at for at in found if block.offsets[at] > min(starts.match(block.topics[at]))]
        return block.size(found) if found else 0

    rows = [
        _index_entries(txn, ends, filter_state, start)
        for topic_filter, start in starts.items()
        if (filter_state := read_filter_state(txn, topic_filter))
    ]
    size = sum(
        size_in(block_range.block)
        for block_range in unindexed.block_ranges(txn, ends, lowest, sieve)
    )
    cuts, exact_left = set(starts.values()), EXACT_BLOCKS_MAX
    for last, group in groupby(merge(*rows), attrgetter("last")):
        index_entries = list(group)
        is_cut = any(index_entries[0].lowest <= start < last for start in cuts)
        if is_cut or (len(index_entries) > 1 and exact_left > 0):
            exact_left -= 1
            size += size_in(block_range_at(txn, ends, last, is_shared=True).block)
        else:
            size += sum(index_entry.size for index_entry in index_entries)
    return size
