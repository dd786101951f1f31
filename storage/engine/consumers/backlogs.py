"""Counts the backlog of a consumer. Limits, metrics and the dashboard all use this count.

A consumer is owed a message, once however many of its filters match, if

* the message is in flight to it, and the client has not acknowledged it; or
* its subscriptions are owed the message (``storage.engine.owed``), which has neither expired nor
  been superseded.

Messages with QoS 0 count only for an offline session. Superseded ones count for a sink, which sends
them. Copies of retained messages are not in the history, and do not count.

The count uses the index. If the consumer's position and deliveries do not affect an index row, the
row is *plain*, and the totals in its header (the *summary*) are usually enough. The work still
grows with the backlog, so each transaction (a *turn*) has a budget of *effort*, whose unit is one
examined index entry. The reader thread continues in its next transaction. The writer has only one
transaction, and estimates what it cannot count.

A message that matches overlapping filters must count once. So the filters are ordered, and each
filter counts only the entries that no *earlier* filter has. Filters with the most subscribers come
first, which makes the remainder of a row the same for a whole fleet. That remainder is cached,
together with the row's ``keep: latest`` topics.

For example, a device subscribes to ``fleet/#`` and to ``+/alarm``, which has fewer subscribers. Its
cursor is at 11, and it has not acknowledged message 11. The index has these entries:

    fleet/#   10 fleet/a, 11 fleet/a, 12 fleet/alarm, 14 fleet/b (expired)
    +/alarm   12 fleet/alarm, 13 door/alarm

The backlog has three messages. Message 11 is in flight, and 12 counts under ``fleet/#``. The
remainder of ``+/alarm`` is only 13, because the earlier filter has 12. The row of ``fleet/#`` is
not plain, because the cursor lies within the row, so its entries are examined one by one.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from heapq import merge
from itertools import groupby, islice, repeat
from operator import itemgetter
from typing import Final, NamedTuple
from zlib import crc32

from storage.api import (
    BacklogOwner,
    ConsumerBacklog,
    ConsumerKind,
    CountedBacklog,
    Subscription,
)
from storage.api.errors import RecordDamaged
from storage.engine.consumers.journal import ConsumerProgress, Journal
from storage.engine.consumers.records import find, load, progress_of, subscriptions_of
from storage.engine.indexing import index
from storage.engine.indexing.filter_state import read_filter_state
from storage.engine.owed import at_cursor, began, is_owed, needs, own_through_of, start_of
from storage.engine.reads.block_ranges import BlockFinder, UnindexedBlocks, block_ranges_after
from storage.engine.reads.reading import matching
from storage.rows.index import (
    OPEN,
    QOS0,
    REPLACEABLE,
    UNKNOWN,
    IndexDamaged,
    IndexEntry,
    IndexRow,
    IndexSums,
)
from storage.rows.kv import MAX_OFFSET, U64, ReadTxn, Space
from storage.rows.meta import StoreCounters, read_counters
from storage.rows.names import NameCache
from storage.rows.records import ConsumerRow, sound
from storage.topics.filters import Filters, covers, is_wild, overlap
from storage.topics.prefilter import Prefilter

TURN_EFFORT: Final = 8192
"""The budget of one transaction of the reader thread, which takes about 15 ms."""
BATCH_EFFORT: Final = 32_768
"""The budget of all counts in one batch: enough for the row summaries of a million messages."""
OPERATION_EFFORT: Final = 256
"""The minimum budget of each count in a batch, so that small backlogs are never estimated."""
ROW_EFFORT: Final = 4
"""The effort of reading a row, or of finding an entry in its block."""
CONSUMER_EFFORT: Final = 64
"""The effort of loading a consumer."""
COMPARED_MAX: Final = 12
"""Up to this many wildcard filters are checked for overlaps in pairs. With more, all index rows are
merged."""
CACHED_COUNTS_MAX: Final = 16_384
CACHED_LATEST_MAX: Final = 32_768
"""How many rows, and how many ``keep: latest`` entries, ``CountCache`` keeps: about 15 MB."""

type _Latest = dict[tuple[bytes, int], tuple[int, IndexEntry | None]]
"""(topic, QOS0 or 0) -> the offset of its newest entry, and that entry if it is owed."""


class _CachedCount(NamedTuple):
    """The count of a row's entries that no earlier filter has. ``owed`` excludes the entries in
    ``latest``."""

    owed: ConsumerBacklog
    latest: _Latest


class CountCache(NameCache[tuple[tuple[bytes, ...], IndexSums, bool, bool], _CachedCount]):
    """Caches the counts of plain rows across consumers.

    The key has the filter with its earlier filters, the row's summary, whether QoS 0 counts, and
    whether superseded entries count.
    """

    def __init__(self) -> None:
        super().__init__(CACHED_COUNTS_MAX, CACHED_LATEST_MAX)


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
    """Describe which part of the history a consumer needs. Return None if it needs no history."""
    in_flight = progress.in_flight()
    position = min([progress.cursor, *(offset - 1 for offset in in_flight)])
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


@dataclass(slots=True)
class CountContext:
    """What all counts of one transaction share.

    effort: the remaining budget.
    """

    txn: ReadTxn
    counters: StoreCounters
    journal: Journal
    unindexed: UnindexedBlocks
    effort: int


class BacklogCount:
    """The count of several backlogs, in as many transactions as it needs. Each consumer is counted
    from the position that it has when the count comes to it.

    counted: the result so far. Consumers that are gone or damaged are left out.
    """

    def __init__(self, consumer_ids: Iterable[int], now_ms: int, count_cache: CountCache) -> None:
        self._waiting = deque(consumer_ids)
        self._now_ms = now_ms
        self._counter: BacklogCounter | None = None
        self._count_cache = count_cache
        self.counted: list[CountedBacklog] = []

    def take(self, turn: CountContext) -> bool:
        """Continue counting until the budget is spent. Return whether the count is complete."""
        while turn.effort > 0 and (self._counter or self._waiting):
            self._counter = counter = self._counter or self._begin(turn, self._waiting.popleft())
            if counter is not None and counter.take(turn):
                record, self._counter = counter.record, None
                deadline_ms = record.deadline_ms or 0
                self.counted.append(
                    CountedBacklog(record.client_id, record.id, counter.owed(), deadline_ms)
                )
        return not (self._counter or self._waiting)

    def _begin(self, turn: CountContext, consumer_id: int) -> BacklogCounter | None:
        turn.effort -= CONSUMER_EFFORT
        with suppress(RecordDamaged):  # check reports it
            if (record := load(turn.txn, consumer_id)) is not None:
                progress = progress_of(turn.txn, turn.journal, record)
                subs = subscriptions_of(turn.txn, consumer_id)
                turn.effort -= ROW_EFFORT * len(subs)
                head = turn.counters.head
                return BacklogCounter(
                    record, progress, subs, head, self._now_ms, count_cache=self._count_cache
                )
        return None


def counter_of(
    txn: ReadTxn,
    journal: Journal,
    client_id: bytes,
    now_ms: int,
    only: Collection[bytes],
    through: int | None,
    *,
    count_cache: CountCache,
) -> BacklogCounter | None:
    """Create the counter for ``Store.backlog``, or return None if there is no such consumer. Raises
    RecordDamaged."""
    record = find(txn, client_id)
    if record is None:
        return None
    progress, subs = progress_of(txn, journal, record), subscriptions_of(txn, record.id)
    return BacklogCounter(
        record,
        progress,
        subs,
        read_counters(txn).head,
        now_ms,
        only,
        through,
        count_cache=count_cache,
    )


def _without_covered(subs: Iterable[Subscription]) -> list[Subscription]:
    """Remove each subscription whose whole backlog is also owed through a wider subscription."""
    left = {one.filter: one for one in subs}
    wild = [one for one in left.values() if not own_through_of(one) and is_wild(one.filter)]
    for one in list(left.values()):
        wider = (
            w
            for w in wild
            if w is not one and w.filter in left and w.from_offset <= one.from_offset
        )
        if any(covers(other.filter, one.filter) for other in wider):
            del left[one.filter]
    return list(left.values())


class _Queued:
    """Tests whether an offset is in the indexed backlog of any of these subscriptions.

    Offsets must be tested in ascending order.

    effort: the cost of the tests so far.
    """

    def __init__(self, txn: ReadTxn, subs: Iterable[Subscription]) -> None:
        self._txn = txn
        self._rows = dict.fromkeys(subs, (0, frozenset[int]()))
        self.effort = 0

    def __contains__(self, offset: int) -> bool:
        """Raises IndexDamaged."""
        return any(
            one.from_offset < offset and offset in self._around(one, offset) for one in self._rows
        )

    def _around(self, one: Subscription, offset: int) -> frozenset[int]:
        if offset > self._rows[one][0]:
            row = next(_rows(self._txn, one._replace(from_offset=offset - 1)), None)
            self._rows[one] = (row.bound, frozenset(row.offsets())) if row else (OPEN, frozenset())
            self.effort += 4 * ROW_EFFORT
        return self._rows[one][1]


class BacklogCounter:
    """Counts one backlog. Call ``take`` until it returns True, and then ``owed``.

    now_ms, only, through: as in ``Store.backlog``.
    count_cache: a cache that is shared with the counters of other backlogs.
    """

    def __init__(
        self,
        record: ConsumerRow,
        progress: ConsumerProgress,
        subs: Sequence[Subscription],
        head: int,
        now_ms: int,
        only: Collection[bytes] = (),
        through: int | None = None,
        *,
        count_cache: CountCache | None = None,
    ) -> None:
        self.record = record
        self._count_cache = CountCache() if count_cache is None else count_cache
        self._now_ms = now_ms
        if record.dropped is not None:
            head = min(head, record.dropped.last_offset(head))
        self._through = head if through is None else min(through, head)
        self._subs: Filters[Subscription] = Filters()
        for sub in at_cursor(subs, progress.cursor):
            is_counted = not only or sub.filter in only
            self._subs[sub.filter] = sub if is_counted else sub._replace(from_offset=MAX_OFFSET)
        self._origin = crc32(record.client_id)
        """The consumer's own messages have this origin in the index."""
        self._overlaps = self._subs.may_overlap()
        counted = list(self._subs.values())
        self._merges = self._overlaps and sum(self._subs.patterns.values()) > COMPARED_MAX
        if self._overlaps and not self._merges:
            counted = _without_covered(counted)
        self._earlier: dict[bytes, list[Subscription]] = {}
        self._counted_through = {one.filter: one.from_offset for one in counted}
        self._all_counted_through = 0
        self._unacknowledged = set() if only else set(progress.unacknowledged())
        self._uncounted = sorted(self._unacknowledged, reverse=True)
        self._in_flight = set(progress.in_flight())
        kind = ConsumerKind.of(record.client_id)
        self._is_sink = kind is ConsumerKind.SINK
        self._qos0_after = MAX_OFFSET
        if only or (record.detached_ms and kind is ConsumerKind.SESSION):
            self._qos0_after = record.qos0_after
        self._served_through = 0
        """Up to this offset, a message may already have arrived through an overlapping
        subscription."""
        if self._overlaps:
            served = (
                one.from_offset for one in self._subs.values() if began(one) < one.from_offset
            )
            self._served_through = max(served, default=0)
        self._plain_after = max([self._served_through, *self._in_flight])
        self._uses_index = True
        self._latest: _Latest = {}
        self._messages = self._bytes = self._qos0_messages = self._qos0_bytes = 0
        self._oldest = MAX_OFFSET

    def take(self, turn: CountContext) -> bool:
        """Continue counting, by at least one step. Return whether the count is complete."""
        for effort in self._steps(turn, BlockFinder(turn.txn, turn.counters)):
            turn.effort -= effort
            if turn.effort <= 0:
                return False
        return True

    def owed(self) -> ConsumerBacklog:
        """Return what is counted so far."""
        for _, entry in self._latest.values():
            if entry is not None:
                self._add(entry)
        self._latest.clear()
        oldest = self._oldest if self._messages else 0
        return ConsumerBacklog(
            self._messages, self._bytes, self._qos0_messages, self._qos0_bytes, oldest
        )

    def estimate(self, txn: ReadTxn) -> int:
        """Return about how many messages a complete count would find, from one row of each filter.
        For the slowest subscriber of a filter that is all its indexed messages."""
        shares = [
            index.estimate_after(txn, filter_state.id, one.from_offset)
            for one in self._subs.values()
            if (filter_state := read_filter_state(txn, one.filter))
        ]
        queued = max(shares, default=0) if self._overlaps else sum(shares)
        return max(len(self._unacknowledged) + queued, self.owed().messages)

    def _steps(self, turn: CountContext, blocks: BlockFinder) -> Iterator[int]:
        """Count, and yield the effort of each step. The caller may stop after any step."""
        while self._uncounted:
            if found := blocks.entry_at(self._uncounted.pop()):
                self._add(found.index_entry)
            yield ROW_EFFORT
        if self._uses_index:
            try:
                yield from self._count_indexed(turn, blocks)
            except IndexDamaged:
                self._uses_index = False
        yield from self._count_blocks(turn, blocks)

    def _behind(self, through: int) -> list[Subscription]:
        """Return the subscriptions not yet counted up to ``through``, with the count's progress as
        ``from_offset``."""
        least = self._all_counted_through
        return [
            self._subs[name]._replace(from_offset=max(start, least))
            for name, start in self._counted_through.items()
            if max(start, least) < through
        ]

    def _count_indexed(self, turn: CountContext, blocks: BlockFinder) -> Iterator[int]:
        """Count the indexed messages, and yield the effort of each step. Raises IndexDamaged."""
        txn, through = turn.txn, min(self._through, turn.counters.indexed)
        if self._merges:
            yield from self._count_merged(txn, blocks, self._behind(through), through)
            return
        if self._overlaps and not self._earlier:
            self._put_in_order(txn)
        for one in self._behind(through):
            earlier = self._earlier.get(one.filter)
            for row in _rows(txn, one):
                effort = ROW_EFFORT
                if not self._is_plain(row, one, through):
                    entries = list(_entries([row], one, through))
                    if earlier:
                        counted = _Queued(txn, earlier)
                        entries = [entry for entry in entries if entry.offset not in counted]
                        effort += counted.effort
                    effort += sum(self._consider(blocks, entry, [one]) for entry in entries)
                elif earlier or row.summary.kinds & REPLACEABLE:
                    effort += self._add_rest(txn, blocks, row, one)
                else:
                    effort += self._add_row(row)
                self._counted_through[one.filter] = min(row.bound, through)
                yield effort
                if row.bound >= through:
                    break
            self._counted_through[one.filter] = through

    def _put_in_order(self, txn: ReadTxn) -> None:
        """Order the filters, and find the earlier filters that overlap each. Filters with No Local
        come last."""

        def rank(one: Subscription) -> tuple[int, int]:
            filter_state = read_filter_state(txn, one.filter) if is_wild(one.filter) else None
            return own_through_of(one), -filter_state.subscribers if filter_state else 0

        before: list[Subscription] = []
        wild: list[Subscription] = []
        for one in sorted((self._subs[name] for name in self._counted_through), key=rank):
            others = before if is_wild(one.filter) else wild
            self._earlier[one.filter] = [w for w in others if overlap(w.filter, one.filter)]
            before.append(one)
            if is_wild(one.filter):
                wild.append(one)
        self._counted_through = {name: self._counted_through[name] for name in self._earlier}

    def _add_rest(self, txn: ReadTxn, blocks: BlockFinder, row: IndexRow, one: Subscription) -> int:
        """Count the entries of a plain row that no earlier filter has. Return the effort."""
        earlier, counts_qos0 = (
            self._earlier.get(one.filter, []),
            row.summary.first > self._qos0_after,
        )
        key = (one.filter, *(w.filter for w in earlier)), row.summary, counts_qos0, self._is_sink
        effort = 0
        if (known := self._count_cache.get(key)) is None:
            counted = _Queued(txn, earlier)
            left = [entry for entry in row.entries() if entry.offset not in counted]
            known = self._rest_of(blocks, left, counts_qos0=counts_qos0)
            effort = counted.effort + row.summary.messages + ROW_EFFORT * len(known.latest)
            self._count_cache.keep(key, known, len(known.latest))
        rest = known.owed
        self._latest.update(known.latest)
        self._messages += rest.messages
        self._bytes += rest.bytes
        self._qos0_messages += rest.qos0_messages
        self._qos0_bytes += rest.qos0_bytes
        self._oldest = min(self._oldest, rest.oldest)
        return effort + len(known.latest) // ROW_EFFORT

    def _rest_of(
        self, blocks: BlockFinder, entries: list[IndexEntry], *, counts_qos0: bool
    ) -> _CachedCount:
        latest: _Latest = {}
        left: list[IndexEntry] = []
        for entry in entries:
            owed = entry if counts_qos0 or not entry.kind & QOS0 else None
            is_replaceable = entry.kind & REPLACEABLE and not self._is_sink
            if is_replaceable and (found := blocks.entry_at(entry.offset)):
                _note_latest(latest, found.topic, entry, owed)
            elif owed:
                left.append(entry)
        qos0 = [entry.bytes for entry in left if entry.kind & QOS0]
        size, oldest = sum(entry.bytes for entry in left), left[0].offset if left else OPEN
        return _CachedCount(ConsumerBacklog(len(left), size, len(qos0), sum(qos0), oldest), latest)

    def _count_merged(
        self, txn: ReadTxn, blocks: BlockFinder, subs: list[Subscription], through: int
    ) -> Iterator[int]:
        """Count the indexed messages of many filters that overlap. Raises IndexDamaged."""
        of_filters = (zip(_entries(_rows(txn, one), one, through), repeat(one)) for one in subs)
        merged = groupby(merge(*of_filters), itemgetter(0))
        entries = ((entry, [one for _, one in same]) for entry, same in merged)
        while some := list(islice(entries, index.ROW_ENTRIES_MAX + len(subs))):
            effort = sum(self._consider(blocks, entry, subs) for entry, subs in some)
            self._all_counted_through = some[-1][0].offset
            yield effort + len(some)
        self._all_counted_through = through

    def _is_plain(self, row: IndexRow, one: Subscription, through: int) -> bool:
        """Return whether a row's count is independent of the consumer's position and deliveries."""
        summary = row.summary
        return (
            row.bound != OPEN
            and max(self._plain_after, one.from_offset) < summary.first
            and summary.last <= through
            and not summary.kinds & UNKNOWN
            and all(w.from_offset < summary.first for w in self._earlier.get(one.filter, ()))
            and not (summary.qos0 and summary.first <= self._qos0_after < summary.last)
            and not 0 < summary.expires_ms <= self._now_ms
            and not (own_through_of(one) and row.may_be_from(self._origin))
        )

    def _add_row(self, row: IndexRow) -> int:
        """Count a plain row. Returns the effort."""
        first, _, messages, size, qos0, _, _ = row.summary
        is_mixed = 0 < qos0 < messages
        qos0_bytes = row.qos0_bytes() if is_mixed else size if qos0 else 0
        if first > self._qos0_after:
            self._qos0_messages += qos0
            self._qos0_bytes += qos0_bytes
        else:
            messages, size = messages - qos0, size - qos0_bytes
            if is_mixed and first < self._oldest:
                first = next(entry.offset for entry in row.entries() if not entry.kind & QOS0)
        if messages:
            self._messages += messages
            self._bytes += size
            self._oldest = min(self._oldest, first)
        return ROW_EFFORT if is_mixed else 0

    def _count_blocks(self, turn: CountContext, blocks: BlockFinder) -> Iterator[int]:
        """Count in the unindexed blocks, or in all if the index is damaged."""
        behind: Filters[Subscription] = Filters()
        for one in self._behind(self._through):
            behind[one.filter] = one
        if not behind:
            return
        txn, counters, prefilter = turn.txn, turn.counters, Prefilter(behind)
        after = min(one.from_offset for one in behind.values())
        subs_of: Callable[[bytes], list[Subscription]] = cache(behind.match)
        if self._uses_index:
            block_ranges = turn.unindexed.block_ranges(txn, counters, after, prefilter)
        else:
            block_ranges = block_ranges_after(txn, counters, after)
        for first, last, _, block in block_ranges:
            if first > self._through:
                break
            if block is None:
                continue
            positions = matching(block, after, prefilter, lambda topic: len(subs_of(topic)))
            for at, entry in zip(positions, block.index_entries(positions), strict=True):
                topic = block.topics[at]
                subs = [one for one in subs_of(topic) if one.from_offset < entry.offset]
                if subs and entry.offset <= self._through and not self._has_counted(entry, topic):
                    self._consider(blocks, entry, subs, topic)
            # Blocks without a match cost nothing: a cache decides whether they are yielded, and the
            # effort must not depend on a cache.
            if positions or not self._uses_index:
                self._all_counted_through = last
                yield ROW_EFFORT + 2 * len(positions)

    def _has_counted(self, entry: IndexEntry, topic: bytes) -> bool:
        """Return whether an entry was already counted before the index turned out to be damaged."""
        return bool(self._earlier) and any(
            one.from_offset < entry.offset <= self._counted_through.get(one.filter, 0)
            for one in self._subs.match(topic)
        )

    def _consider(
        self,
        blocks: BlockFinder,
        entry: IndexEntry,
        subs: list[Subscription],
        topic: bytes | None = None,
    ) -> int:
        """Count an entry if it is owed. Returns the effort.

        An entry that is not owed still supersedes others.

        subs: matching subscriptions that have not passed the entry.
        """
        offset, _, _, kind, origin, expires_ms = entry
        counts = not (
            kind == UNKNOWN
            or offset in self._in_flight
            or 0 < expires_ms <= self._now_ms
            or (kind & QOS0 and offset <= self._qos0_after)
        )
        is_own, may_be_served = origin == self._origin, offset <= self._served_through
        is_replaceable = kind & REPLACEABLE and not self._is_sink
        effort = 1
        if topic is None and (is_replaceable or (counts and may_be_served)):
            found = blocks.entry_at(offset)
            topic = None if found is None else found.topic
            effort += ROW_EFFORT
        if counts and (is_own or may_be_served):  # any other entry is owed to each of ``subs``
            subs = subs if topic is None else self._subs.match(topic)
            counts = is_owed(subs, offset, is_own=is_own)
        if topic is not None and is_replaceable:
            _note_latest(self._latest, topic, entry, entry if counts else None)
        elif counts:
            self._add(entry)
        return effort

    def _add(self, entry: IndexEntry) -> None:
        self._messages += 1
        self._bytes += entry.bytes
        self._oldest = min(self._oldest, entry.offset)
        if entry.kind & QOS0:
            self._qos0_messages += 1
            self._qos0_bytes += entry.bytes


def _note_latest(latest: _Latest, topic: bytes, entry: IndexEntry, owed: IndexEntry | None) -> None:
    """Note an entry under ``keep: latest``, in any order (see storage.engine.indexing.latest)."""
    for kind in {QOS0, entry.kind & QOS0}:
        if entry.offset > latest.get((topic, kind), (0,))[0]:
            latest[topic, kind] = entry.offset, owed if kind == entry.kind & QOS0 else None


def _rows(txn: ReadTxn, one: Subscription) -> Iterator[IndexRow]:
    """Yield the index rows that a subscription has not passed. Raises IndexDamaged."""
    if filter_state := read_filter_state(txn, one.filter):
        yield from index.rows(txn, filter_state.id, one.from_offset)


def _entries(rows: Iterable[IndexRow], one: Subscription, through: int) -> Iterator[IndexEntry]:
    """Yield the entries of some rows that a subscription has not passed."""
    for row in rows:
        for entry in row.entries_after(one.from_offset):
            if entry.offset > through:
                return
            yield entry
