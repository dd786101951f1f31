"""The backlog of a consumer: the one count of what it is still owed.

A consumer is owed a message, once however many of its filters match, if

* the message is in flight to it, and the client has not acknowledged it; or
* the message matches a subscription above the position of that subscription, unless it has expired,
  is superseded, is the consumer's own under No Local, or came through another subscription.

Messages with QoS 0 count only for an offline session. Superseded ones count for a sink, which sends
them. Copies of retained messages are not in the history, and do not count.

The index has nearly all that this needs, and the summaries of its rows spare a look at most
entries.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import cache
from heapq import merge
from itertools import groupby, islice
from operator import itemgetter
from typing import NamedTuple
from zlib import crc32

from storage.api import (
    NO_LOCAL,
    SINK_PREFIX,
    BacklogOwner,
    ConsumerBacklog,
    CountedBacklog,
    Subscription,
)
from storage.engine import index
from storage.engine.block_ranges import BlockFinder, UnindexedBlocks, block_ranges_after
from storage.engine.filter_state import needs, read_filter_state, start_of
from storage.engine.journal import ConsumerProgress, Journal
from storage.engine.reading import matching
from storage.engine.records import find, load, progress_of, subscriptions_of
from storage.rows.index import OPEN, QOS0, REPLACEABLE, UNKNOWN, IndexDamaged, IndexEntry, IndexRow
from storage.rows.kv import MAX_OFFSET, U64, ReadTxn, Space
from storage.rows.meta import Ends
from storage.rows.records import ConsumerRow, sound
from storage.topics.filters import Filters
from storage.topics.prefilter import Prefilter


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


class Counting(NamedTuple):
    """What all counts of one transaction share.

    now_ms: messages that have expired by this time do not count.
    """

    txn: ReadTxn
    ends: Ends
    journal: Journal
    unindexed: UnindexedBlocks
    now_ms: int

    def backlog(
        self, client_id: bytes, only: Collection[bytes] = (), through: int | None = None
    ) -> ConsumerBacklog:
        """See storage.api.Store.backlog. Raises RecordDamaged."""
        record = find(self.txn, client_id)
        return ConsumerBacklog() if record is None else self._of(record, only, through)

    def backlogs(self, consumer_ids: Iterable[int]) -> list[CountedBacklog]:
        """See storage.api.Store.backlogs."""

        def count(consumer_id: int) -> CountedBacklog | None:
            record = load(self.txn, consumer_id)
            if record is None:
                return None
            deadline_ms = record.deadline_ms or 0
            return CountedBacklog(record.client_id, record.id, self._of(record), deadline_ms)

        return list(filter(None, sound(count, consumer_ids)))

    def _of(
        self, record: ConsumerRow, only: Collection[bytes] = (), through: int | None = None
    ) -> ConsumerBacklog:
        progress = progress_of(self.txn, self.journal, record)
        return self.owed(record, progress, subscriptions_of(self.txn, record.id), only, through)

    def owed(
        self,
        record: ConsumerRow,
        progress: ConsumerProgress,
        subs: Sequence[Subscription],
        only: Collection[bytes] = (),
        through: int | None = None,
    ) -> ConsumerBacklog:
        """Count the backlog of a consumer. The arguments are as in storage.api.Store.backlog."""
        try:
            return _Tally(self, record, progress, subs, only, through).count(uses_index=True)
        except IndexDamaged:
            return _Tally(self, record, progress, subs, only, through).count(uses_index=False)


class _Range(NamedTuple):
    """A subscription has had its messages from ``began`` to ``start``, and is owed later ones.

    own: the origin whose messages it does not get, None = it gets all.
    """

    began: int
    start: int
    own: int | None


class _Tally:
    """The count of one backlog."""

    def __init__(
        self,
        counting: Counting,
        record: ConsumerRow,
        progress: ConsumerProgress,
        subs: Sequence[Subscription],
        only: Collection[bytes],
        through: int | None,
    ) -> None:
        self._txn, self._ends, _, self._unindexed, self._now_ms = counting
        self._blocks = BlockFinder(self._txn, self._ends)
        self._through = self._ends.head if through is None else through
        self._ranges: Filters[_Range] = Filters()
        for sub in filter(needs, subs):
            began = sub.from_offset if sub.subscribed_at is None else sub.subscribed_at
            start = (
                MAX_OFFSET if only and sub.filter not in only else start_of(sub, progress.cursor)
            )
            own = crc32(record.client_id) if sub.options & NO_LOCAL else None
            self._ranges[sub.filter] = _Range(began, start, own)
        self._unacknowledged = [] if only else progress.unacknowledged()
        self._in_flight = set(progress.in_flight())
        self._is_sink = record.client_id.startswith(SINK_PREFIX)
        self._qos0_after = MAX_OFFSET
        if only or (record.detached_ms and record.client_id[:1] != b"\0"):
            self._qos0_after = record.qos0_after
        self._overlaps = self._ranges.may_overlap()
        self._served_through = 0
        if self._overlaps:
            self._served_through = max(one.start for one in self._ranges.values())
        self._latest: dict[bytes, IndexEntry | None] = {}
        self._messages = self._bytes = self._qos0_messages = self._qos0_bytes = 0
        self._oldest = MAX_OFFSET

    def count(self, *, uses_index: bool) -> ConsumerBacklog:
        """Raises IndexDamaged."""
        for offset in sorted(set(self._unacknowledged)):
            if found := self._blocks.entry_at(offset):
                self._add(found.index_entry)
        wanted = {name: one for name, one in self._ranges.items() if one.start < self._through}
        if wanted:
            if uses_index:
                self._count_indexed(wanted)
            self._count_blocks(wanted, uses_index=uses_index)
        for entry in filter(None, self._latest.values()):
            self._add(entry)
        oldest = self._oldest if self._messages else 0
        return ConsumerBacklog(
            self._messages, self._bytes, self._qos0_messages, self._qos0_bytes, oldest
        )

    def _count_indexed(self, wanted: dict[bytes, _Range]) -> None:
        through = min(self._through, self._ends.indexed)
        plain_after = max([self._served_through, *self._in_flight])
        sources = [
            (index.rows(self._txn, filter_state.id, one.start), one)
            for name, one in wanted.items()
            if one.start < through and (filter_state := read_filter_state(self._txn, name))
        ]
        if self._overlaps and len(sources) > 1:
            merged = merge(*(_entries(rows, one, through) for rows, one in sources))
            for _, same in groupby(merged, itemgetter(0)):
                self._consider(*next(same))  # first comes a filter without No Local
            return
        for rows, one in sources:
            for row in rows:
                if self._is_plain(row, one, max(plain_after, one.start), through):
                    self._messages += row.summary.messages
                    self._bytes += row.summary.bytes
                    self._oldest = min(self._oldest, row.summary.first)
                else:
                    for entry, is_own in _entries([row], one, through):
                        self._consider(entry, is_own)

    def _is_plain(self, row: IndexRow, one: _Range, after: int, through: int) -> bool:
        """Return whether every entry of a row is owed, so that its summary will do."""
        summary = row.summary
        return (
            row.bound != OPEN
            and after < summary.first
            and summary.last <= through
            and not summary.kinds
            and not 0 < summary.expires_ms <= self._now_ms
            and (one.own is None or not row.may_be_from(one.own))
        )

    def _count_blocks(self, wanted: dict[bytes, _Range], *, uses_index: bool) -> None:
        """Count in the unindexed blocks, or in all."""
        txn, ends, prefilter = self._txn, self._ends, Prefilter(wanted)
        after = min(one.start for one in wanted.values())
        ranges_of: Callable[[bytes], list[_Range]] = cache(self._ranges.match)
        if uses_index:
            after = max(after, ends.indexed)
            block_ranges = self._unindexed.block_ranges(txn, ends, after, prefilter)
        else:
            block_ranges = block_ranges_after(txn, ends, after)
        for _, _, _, block in block_ranges:
            if block is None:
                continue
            positions = matching(block, after, prefilter, lambda topic: len(ranges_of(topic)))
            for at, entry in zip(positions, block.index_entries(positions), strict=True):
                topic = block.topics[at]
                owns = [one.own for one in ranges_of(topic) if one.start < entry.offset]
                if owns and entry.offset <= self._through:
                    self._consider(entry, set(owns) == {entry.origin}, topic)

    def _consider(self, entry: IndexEntry, is_own: bool, topic: bytes | None = None) -> None:
        """Count an entry that a subscription has not come to, if it is owed.

        is_own: No Local keeps it from the consumer. It still supersedes others.
        """
        offset, _, _, kind, origin, expires_ms = entry
        is_owed = not (
            is_own
            or kind == UNKNOWN
            or offset in self._in_flight
            or 0 < expires_ms <= self._now_ms
            or (kind == QOS0 and offset <= self._qos0_after)
        )
        is_replaceable = kind == REPLACEABLE and not self._is_sink
        if topic is None and (is_replaceable or (is_owed and offset <= self._served_through)):
            found = self._blocks.entry_at(offset)
            topic = None if found is None else found.topic
        if topic is not None and is_owed and offset <= self._served_through:
            is_owed = not any(
                one.began < offset <= one.start and one.own != origin
                for one in self._ranges.match(topic)
            )
        if topic is not None and is_replaceable:
            self._latest[topic] = entry if is_owed else None
        elif is_owed:
            self._add(entry)

    def _add(self, entry: IndexEntry) -> None:
        self._messages += 1
        self._bytes += entry.bytes
        self._oldest = min(self._oldest, entry.offset)
        if entry.kind == QOS0:
            self._qos0_messages += 1
            self._qos0_bytes += entry.bytes


def _entries(
    rows: Iterable[IndexRow], one: _Range, through: int
) -> Iterator[tuple[IndexEntry, bool]]:
    """Yield the entries of some rows that a subscription has not come to, and whether No Local
    keeps each from it."""
    for row in rows:
        for entry in row.entries():
            if one.start < entry.offset <= through:
                yield entry, entry.origin == one.own
