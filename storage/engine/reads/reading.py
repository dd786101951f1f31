"""Reads messages from the history: by filter, by offset, or the newest message of a topic.

The history mixes the messages of all topics, and a returning device needs only a few of them. If
its read searched every block, the cost would grow with the history instead of the device's backlog.
So ``Search`` reads the entries that the index lists for a subscriber's filters, and searches only
the newest blocks, which compaction has not indexed yet. A follower has no index, and searches all
blocks.

A reader moves its position past whatever a read leaves out, so an omission would be a silent loss.
A read therefore returns every matching entry of its range, and names the newest matching entry that
was deleted. Damage ends the range, and the next read gets EntryDamaged. A damaged block counts as
matching, because its topics are unknown. Only a damaged QoS 0 entry is skipped, because its
delivery is not guaranteed.

``fetch`` reads entries by their offsets, and ``NewestSearch`` finds the newest entry of a topic.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache, cached_property
from heapq import merge
from itertools import chain, compress
from typing import Final, NamedTuple

from storage.api import HISTORY_CLIENT_ID, Accept, Entry, HistoryRange, Loss, Missed
from storage.api.errors import EntryDamaged, EntryGone
from storage.api.records import BLOCK_BYTES_MAX
from storage.engine.consumers.records import highest_loss, subscriptions_by_name
from storage.engine.deletion import watermarks
from storage.engine.deletion.tasks import CompactionTask, is_ended
from storage.engine.indexing import index
from storage.engine.indexing.extension import IndexExtension
from storage.engine.indexing.filter_state import FilterState, read_filter_state
from storage.engine.reads.block_ranges import BlockRange, UnindexedBlocks, block_range_at
from storage.rows.blocks import PICK_PART, Block, Damage
from storage.rows.index import IndexDamaged
from storage.rows.kv import MAX_OFFSET, ReadTxn
from storage.rows.meta import StoreCounters, read_counters
from storage.topics.filters import covers, is_shared
from storage.topics.prefilter import Prefilter

SLICE_BYTES_MAX: Final = 4 << 20
"""A long transaction delays other reads, and keeps the database from reusing old pages. So a search
reads at most this many bytes of blocks (a *slice*), and continues in the next transaction."""
NEWEST_BYTES_MAX: Final = 64 << 20
"""How many bytes of blocks ``NewestSearch`` reads before giving up."""
SIFT_BYTES_MIN: Final = 128
"""If a block's names have fewer bytes, matching each topic is cheaper than the prefilter."""
ROW_BYTES: Final = 1024
"""The cost of finding a block, which is added to the block's size for the limits above."""
MANY_FILTERS: Final = 64
"""A subscriber with this many filters opens many indexes, although a few blocks usually fill its
read. So its search begins with blocks, and opens the indexes only if the read is not yet full."""
FILTERS_FOR_BLOCK: Final = 16
"""Opening the indexes of this many filters costs as much as searching one block."""
ENTRY_BYTES: Final = 200
"""What an entry takes in memory beside its topic, payload and properties."""


class Query(NamedTuple):
    """The arguments of one ``storage.api.Store.read``."""

    after: int
    accept: Accept
    filters: Sequence[bytes]
    entries_max: int
    bytes_max: int
    missed: Missed | None = None
    subscribed: bool = False


type Wanted = tuple[int, list[int] | None]
"""A search's request for a block: the block's key, and the offsets that the index lists in the
block. To search a whole block, the request has any offset of the block, and None."""
type Given = tuple[BlockRange, bool, int]
"""The reply to ``Wanted``: the block, whether only a few entries need decoding, and the bytes to
charge to the search's slice."""
type Steps = Generator[Wanted, Given]


class _Full(Exception):
    """A search has reached a limit, and its range ends at ``through``, before the head."""

    def __init__(self, through: int) -> None:
        self.through = through


class Search:
    """One read in one transaction. Calls the query's ``accept`` once for each topic.

    Devices that return together need the same blocks, and decoding a block for each device would
    be slow. So a search is a generator, which requests blocks in ascending order instead of
    fetching them. The caller gives each block to all searches that wait for that block
    (storage.engine.reads.shared_scans).

    extension: returns the in-memory index of the newest blocks, or None if there is none.
    memory_bytes: the memory limit for the returned entries. The first entry may exceed it.
    slice_bytes: the search stops after this many bytes of blocks. So the result may be empty
        although the read has not reached the head.
    """

    def __init__(
        self,
        txn: ReadTxn,
        counters: StoreCounters,
        unindexed: UnindexedBlocks,
        query: Query,
        *,
        extension: Callable[[], IndexExtension | None],
        memory_bytes: int,
        slice_bytes: int,
    ) -> None:
        self._txn = txn
        self._counters = counters
        self._unindexed = unindexed
        self._query = query
        self._extension = extension
        self._grant = cache(query.accept)
        self._prefilter = Prefilter(query.filters)
        self._memory_left = memory_bytes
        self._slice_left = min(slice_bytes, SLICE_BYTES_MAX)
        self._bytes_left = query.bytes_max
        self._entries_max = query.entries_max
        self._through = max(query.after, counters.floor)
        """The search has examined all entries up to this offset."""
        self._taken: list[tuple[Entry, int]] = []
        """The entries of the result, each with the QoS that ``accept`` has granted."""
        self._stored_ms: list[int] = []

    def run(self) -> Generator[Wanted, Given, HistoryRange | EntryDamaged]:
        """Yield requests for blocks, which the caller answers with ``send``. Return the result."""
        counters = self._counters
        if self._query.after >= counters.head:
            return HistoryRange([], counters.head, counters.head, None)
        is_indexed = self._is_indexed()
        loss = self._loss_by_filter() if is_indexed else self._loss_by_topic()
        through = counters.head
        try:
            yield from self._as_subscriber() if is_indexed else self._every_block(counters.head)
        except _Full as full:
            through = full.through
        except EntryDamaged as damage:
            if not self._taken:
                return damage
            through = damage.offset - 1  # the next read reports it
        times = tuple(self._stored_ms)
        return HistoryRange(self._taken, through, counters.head, loss, self._ended(), times)

    def _ended(self) -> frozenset[int]:
        """Return the offsets in the result that were already reported as expired or superseded."""
        txn, counters, taken = self._txn, self._counters, self._taken
        if not taken or taken[0][0].offset > counters.ended:
            return frozenset()
        first = CompactionTask.ENDED.next(txn, taken[0][0].offset)
        if first is None:
            return frozenset()
        offsets = (entry.offset for entry, _ in taken if entry.offset >= first)
        return frozenset(at for at in offsets if is_ended(txn, counters, at))

    @cached_property
    def _filter_states(self) -> list[FilterState] | None:
        return _filter_states(self._txn, self._query.filters)

    def _is_indexed(self) -> bool:
        """Return whether to read as a subscriber, which needs the states of all its filters."""
        query = self._query
        if not query.subscribed:
            return False
        # Loading many states is slow. Unless a loss has to be checked, the first blocks may make
        # that unnecessary. If a state then proves to be missing, all blocks are searched.
        if len(query.filters) >= MANY_FILTERS and self._counters.lost <= query.after:
            return True
        return self._filter_states is not None

    def _is_missed(self, topic: bytes, offset: int, origin: bytes) -> bool:
        """Return whether the reader needed a deleted entry. An unknown topic is empty."""
        if self._query.missed is not None:
            return self._query.missed(topic, offset, origin)
        return not topic or self._grant(topic) > 0

    def _loss_by_filter(self) -> Loss | None:
        """Return a subscriber's newest loss, which the states of its filters have recorded."""
        after = self._query.after
        if self._counters.lost <= after:
            return None
        missed: list[Loss] = []
        for state in self._filter_states or ():
            # With No Local, the subscriber's own entry is no loss, but may hide an earlier loss.
            lost = state.lost
            for loss, origin in ((lost.last, lost.origin), (lost.of_others, b"")):
                if loss.pruned_through > after and self._is_missed(*loss, origin):
                    missed.append(loss)
        return highest_loss(missed)

    def _loss_by_topic(self) -> Loss | None:
        """Return a follower's newest loss, which the watermarks of the topics have recorded."""
        coarse, after = self._coarse_watermark(), self._query.after
        return watermarks.loss_after(self._txn, coarse, after, self._prefilter, self._is_missed)

    def _coarse_watermark(self) -> int:
        """Return the offset up to which any topic of this read may have deleted entries.

        The store's coarse watermark applies to all topics, so a flood on other topics would cause
        a needless 410. The states of ``history_filters`` record every deletion of their own topics,
        and so can give a lower offset for each filter that they cover.
        """
        txn, after, filters = self._txn, self._query.after, self._query.filters
        coarse = self._counters.coarse
        if not filters or coarse <= after:
            return coarse
        followed = [
            state
            for sub in subscriptions_by_name(txn, HISTORY_CLIENT_ID)
            if sub.from_offset <= after and (state := read_filter_state(txn, sub.filter))
        ]

        def deleted_through(name: bytes) -> int:
            covering = (state.deleted for state in followed if covers(state.filter, name))
            return min(coarse, min(covering, default=coarse))

        return max(map(deleted_through, filters))

    def _as_subscriber(self) -> Steps:
        """Read the indexed blocks, and then the newest blocks, which have no stored index yet."""
        txn, counters, filters = self._txn, self._counters, self._query.filters
        if len(filters) >= MANY_FILTERS:
            yield from self._first_blocks(len(filters) // FILTERS_FOR_BLOCK)
        if self._through < counters.indexed and self._filter_states is not None:
            indexed = [index.places(txn, one.id, self._through) for one in self._filter_states]
            with suppress(IndexDamaged):  # the blocks themselves are searched instead
                yield from self._at_places(indexed, counters.indexed)
        yield from self._every_block(counters.indexed)  # whatever the index has not served

        extension = self._extension() if filters else None
        if extension is not None and self._through < extension.through:
            noted = [extension.places(name, self._through) for name in filters]
            yield from self._at_places(noted, extension.through)
        newer = self._unindexed.block_ranges(txn, counters, self._through, self._prefilter)
        for block_range in newer:
            self._take(block_range, None, len(block_range.raw) + ROW_BYTES)

    def _first_blocks(self, count: int) -> Steps:
        """Search up to ``count`` blocks without opening the index. MANY_FILTERS explains why."""
        for _ in range(count):
            if self._through >= self._counters.indexed:
                return
            block_range, _, cost = yield self._through + 1, None
            if block_range.block is None:
                return  # the index knows whether a damaged block matters
            self._take(block_range, None, cost)

    def _at_places(self, places: Sequence[Iterable[tuple[int, int]]], through: int) -> Steps:
        """Collect the entries that the indexes list, up to ``through``. Raises IndexDamaged."""
        for wanted in _by_block(places[0] if len(places) == 1 else merge(*places), through):
            block_range, are_few, cost = yield wanted
            self._take(block_range, wanted[1], cost, are_few=are_few)
        self._through = through

    def _every_block(self, through: int) -> Steps:
        """Search each remaining block up to ``through``, without an index."""
        while self._through < through:
            block_range, _, cost = yield self._through + 1, None
            self._take(block_range, None, cost)

    def _take(
        self,
        block_range: BlockRange,
        offsets: list[int] | None,
        cost: int,
        *,
        are_few: bool = False,
    ) -> None:
        """Add a block's matching entries to the result. Raises _Full and EntryDamaged.

        offsets: the entries that the index lists, or None to search the whole block.
        cost: the bytes to charge to the slice.
        are_few: so few entries are needed that decoding the whole block would be wasteful.
        """
        first, last, raw, block = block_range
        if self._slice_left < 0:
            raise _Full(max(first - 1, self._through))
        if block is None:
            raise EntryDamaged(max(first, self._query.after + 1))
        self._slice_left -= cost
        positions: Iterable[int | None]
        if offsets is None:
            positions = found = matching(block, self._through, self._prefilter, self._grant)
            are_few = len(found) * PICK_PART < block.count
        else:
            positions = map(block.position_of, offsets)
        taken = self._taken
        for position in positions:
            if position is None:  # the block no longer has the listed entry
                continue
            try:
                entry = block.pick(position) if are_few else block.entry(position)
            except Damage as damage:
                if block.is_promised(position):
                    raise EntryDamaged(damage.offset, block.topics[position]) from None
                continue
            if qos := self._grant(entry.topic):
                size = len(entry.topic) + len(entry.payload)
                self._bytes_left -= size
                self._memory_left -= size + len(entry.properties) + ENTRY_BYTES
                if taken and (
                    len(taken) == self._entries_max or self._bytes_left < 0 or self._memory_left < 0
                ):
                    raise _Full(entry.offset - 1)
                taken.append((entry, qos))
                self._stored_ms.append(block.stored_ms)
        self._through = last if offsets is None else offsets[-1]
        if self._bytes_left < 0 and len(raw) > BLOCK_BYTES_MAX:
            raise _Full(self._through)  # or the next large message would be fetched in vain


def _filter_states(txn: ReadTxn, filters: Sequence[bytes]) -> list[FilterState] | None:
    """Return the states of these filters, or None if a state is missing."""
    found = [read_filter_state(txn, name) for name in filters if not is_shared(name)]
    return list(filter(None, found)) if all(found) else None


def _by_block(places: Iterable[tuple[int, int]], through: int) -> Iterator[tuple[int, list[int]]]:
    """Group the places of entries by block, up to ``through``. Yield each block's key and offsets.

    places: each entry's offset and its distance from the block's key, in ascending order.
    """
    key = last = 0
    offsets: list[int] = []
    for offset, distance in places:
        if offset > through:
            break
        if offset == last:  # several filters match it
            continue
        if offset - distance != key:
            if offsets:
                yield key, offsets
            key, offsets = offset - distance, []
        offsets.append(offset)
        last = offset
    if offsets:
        yield key, offsets


def matching(block: Block, after: int, prefilter: Prefilter, accept: Accept) -> Sequence[int]:
    """Return the positions of the accepted entries above an offset, in order.

    Matching each topic of a large block against MQTT filters is slow. So the prefilter first
    searches the block's names as text, and ``accept`` sees only the remaining topics.

    accept: should remember its answers.
    """
    is_sifted = len(block.packed_names) > SIFT_BYTES_MIN
    if is_sifted and prefilter.excludes(block.packed_names):
        return ()
    begin = bisect_right(block.offsets, after)
    topics = prefilter.sift(block.text) if is_sifted else None
    if topics is None:
        return list(compress(range(begin, block.count), map(accept, block.topics[begin:])))
    found = [block.positions()[topic] for topic in topics if accept(topic)]
    positions = found[0] if len(found) == 1 else sorted(chain.from_iterable(found))
    return positions[bisect_left(positions, begin) :]


def fetch(txn: ReadTxn, offsets: Sequence[int], bytes_max: int | None = None) -> list[Entry]:
    """See storage.api.Store.fetch."""
    counters = read_counters(txn)
    found: list[Entry] = []
    size = 0
    block: Block | None = None
    for offset in offsets:
        if not counters.floor < offset <= counters.head:
            raise EntryGone(offset, is_loss=not counters.forced < offset <= counters.head)
        if block is None or not block.first <= offset <= block.last:
            block = block_range_at(txn, counters, offset, is_shared=True).block
        if block is None:
            raise EntryDamaged(offset)
        if (position := block.position_of(offset)) is None:
            raise EntryGone(offset, is_loss=offset <= counters.forced)
        try:
            found.append(block.entry(position))
        except Damage:
            raise EntryDamaged(offset) from None
        size += found[-1].size
        if bytes_max is not None and size >= bytes_max:
            break
    return found


class NewestSearch:
    """Finds the newest entry of each topic, for ``Store.newest``.

    Under ``keep: latest``, a reader has to know whether an entry has a successor, and the store has
    no index by topic. So the search goes backwards from the head, one slice per transaction.

    found: the offset of each topic's newest entry, plus 1 if that entry was already reported as
        expired or superseded.
    """

    def __init__(
        self,
        topics: Iterable[bytes],
        filters: Sequence[bytes],
        *,
        with_qos0: bool,
        through: int | None,
    ) -> None:
        self.found: dict[bytes, int] = {}
        self._wanted = set(topics)
        self._filters = filters
        self._with_qos0 = with_qos0
        self._through = self._highest = MAX_OFFSET if through is None else through
        self._read_bytes = 0

    def go_on(self, txn: ReadTxn) -> bool:
        """Search a slice. Returns whether the search is over."""
        wanted, slice_ends_at = self._wanted, self._read_bytes + SLICE_BYTES_MAX
        counters, filter_states = read_counters(txn), _filter_states(txn, self._filters)
        for first, _, raw, block in _backwards(txn, counters, filter_states, self._through):
            self._through = first - 1
            self._read_bytes += len(raw) + ROW_BYTES
            if block is not None and not wanted.isdisjoint(block.topics):
                last = self._last_of_each(block)
                for topic in wanted & last.keys():
                    # A reported entry must stay superseded, even if the newer entry is deleted.
                    self.found[topic] = last[topic] + is_ended(txn, counters, last[topic])
                wanted.difference_update(last)
            if not wanted or self._read_bytes > NEWEST_BYTES_MAX:
                break
            if self._read_bytes > slice_ends_at:
                return False
        return True

    def _last_of_each(self, block: Block) -> dict[bytes, int]:
        count = bisect_right(block.offsets, self._highest)
        if self._with_qos0:
            return dict(zip(block.topics[:count], block.offsets[:count], strict=True))
        return block.last_promised(range(count))


def _backwards(
    txn: ReadTxn, counters: StoreCounters, filter_states: list[FilterState] | None, through: int
) -> Iterator[BlockRange]:
    """Yield block ranges from an offset down.

    Of the indexed blocks, only those of these filter states are yielded, if any are given.
    """
    offset = min(through, counters.head)
    while offset > max(counters.floor, counters.indexed if filter_states else 0):
        yield (block_range := block_range_at(txn, counters, offset))
        offset = block_range.first - 1
    indexed = [
        _offsets_backwards(txn, one.id, counters.floor, offset) for one in filter_states or ()
    ]
    with suppress(IndexDamaged):  # an offset may be missing from the answer
        for one in merge(*indexed, reverse=True):
            if one <= offset:
                yield (block_range := block_range_at(txn, counters, one))
                offset = block_range.first - 1


def _offsets_backwards(txn: ReadTxn, filter_id: int, after: int, through: int) -> Iterator[int]:
    """Yield the indexed offsets of a filter, the highest first. Raises IndexDamaged.

    Rows that lie wholly above ``through`` are skipped, but single offsets may exceed ``through``.
    """
    for row in index.rows(txn, filter_id, after, reverse=True):
        if row.summary.first <= through:
            yield from sorted(row.offsets(), reverse=True)


def stored_ms(txn: ReadTxn, offset: int) -> int:
    """See storage.api.Store.stored_ms."""
    counters = read_counters(txn)
    block = (
        block_range_at(txn, counters, offset).block
        if counters.floor < offset <= counters.head
        else None
    )
    return 0 if block is None else block.stored_ms
