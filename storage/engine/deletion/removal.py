"""Deletes entries anywhere in the history, for compaction, ``Erase`` and ``DropQos0``.

The remaining entries keep their offsets. The same transaction updates the index and the floor, and
leaves evidence from which a reader can tell that it has missed a message:

- The store knows each subscriber's position. So a filter state records a *loss* only if a
  subscriber still needed the entry (``lose``).
- The store does not know where followers are. So the topic's *watermark*, its highest deleted
  offset, rises even if no subscriber needed the entry (``mark``).

Both apply only to *promised* entries, which have QoS 1 or 2 and have not expired. Deleting an entry
that is superseded, or that No Local excludes, is no loss for a subscriber. For example, if offset 9
supersedes offset 7 and 7 is deleted, a session at offset 5 still resumes. But the watermark is now
7, so a follower at offset 5 gets a 410.

An entry's *position in a block* (``at``, ``positions``) counts from 0, and is not an offset.
``going`` has the positions to delete, and ``kept`` or ``staying`` the positions to keep.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Collection, Container, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from heapq import merge
from itertools import chain, groupby, islice
from operator import itemgetter
from typing import Final

from storage.api import BLOCK_ENTRIES_MAX, HISTORY_CLIENT_ID, DroppedQos0, DropQos0, Erase, Loss
from storage.engine.consumers.records import (
    client_id_of,
    find,
    progress_of,
    subscriptions_by_name,
    subscriptions_of,
)
from storage.engine.deletion import watermarks
from storage.engine.deletion.tasks import CompactionTask
from storage.engine.deletion.unneeded import UnneededEntries
from storage.engine.indexing import index
from storage.engine.indexing.filter_state import BUCKET, FilterState, OwnEntries, in_flight_offline
from storage.engine.indexing.index import FilterIndex, Measure
from storage.engine.indexing.latest import LatestOffsets
from storage.engine.owed import start_of
from storage.engine.reads.block_ranges import BlockRange
from storage.engine.reporting.stale import unmark
from storage.engine.writer_state import WriterState
from storage.rows.blocks import Block, encode_sparse
from storage.rows.index import IndexDamaged, IndexEntry
from storage.rows.kv import U64, Space, WriteTxn

DROP_MAX: Final = 2048
DROP_BYTES_MAX: Final = 4 << 20
DROP_BLOCKS_MAX: Final = 64
"""The limits of one ``DropQos0``: dropped messages, their total size, and rewritten blocks."""

type Matches = dict[FilterState, list[int]]
"""For each filter, the positions of the matching entries within one block."""


class Removal:
    """The deletions of one operation. No consumer may advance meanwhile. Call ``close`` at the end.

    now_ms: entries that have expired by this time do not count as lost.
    blocks: how many blocks were deleted or rewritten.
    """

    def __init__(self, txn: WriteTxn, writer: WriterState, now_ms: int = 0) -> None:
        self._txn = txn
        self._writer = writer
        self._counters = writer.counters
        self._now_ms = now_ms
        # This counter is no topic's watermark, but the highest offset that compaction or a deletion
        # has reached. Later blocks have no index entries or tasks to remove.
        self._visited_through = writer.counters.watermark
        self._floor_before = writer.counters.floor
        self._slowest: dict[FilterState, int] = {}
        self._own_entries: dict[FilterState, OwnEntries | None] = {}
        self._in_flight_offline: dict[int, set[int]] = {}
        self._watermarks: watermarks.TopicWatermarks = {}
        self._to_index: dict[FilterState, list[IndexEntry]] = defaultdict(list)
        self._to_index_again: dict[FilterState, set[IndexEntry]] = defaultdict(set)
        self._to_unindex: dict[FilterState, list[int]] = defaultdict(list)
        self._is_index_damaged = False
        self.latest = LatestOffsets(txn)
        self.unneeded = UnneededEntries(txn)
        self.blocks = 0

    def close(self) -> None:
        """Write the watermarks and the collected index changes. Each filter's index is written
        once."""
        self._raise_floor()
        watermarks.add(self._txn, self._counters, self._watermarks)
        self.latest.close()
        for filter_state in self._to_index | self._to_index_again | self._to_unindex:
            with self.repairing(filter_state):
                changed = FilterIndex(self._txn, filter_state)
                changed.add(self._to_index.get(filter_state, ()))
                changed.add(sorted(self._to_index_again.get(filter_state, ())))
                changed.remove(self._to_unindex.get(filter_state, ()))
                changed.save()
        if self._is_index_damaged:
            # make compaction start over, which rebuilds the index
            self._counters.indexed = self._counters.cleaned = 0

    @contextmanager
    def repairing(self, filter_state: FilterState) -> Iterator[None]:
        """Drop the index of a filter if it turns out to be damaged. Compaction builds it again."""
        try:
            yield
        except IndexDamaged:
            index.forget(self._txn, filter_state)
            self._is_index_damaged = True

    def add_to_index(self, filter_state: FilterState, entries: Iterable[IndexEntry]) -> None:
        """Add entries to a filter's index at ``close``. Offsets must ascend from call to call."""
        self._to_index[filter_state] += entries

    def index_again(self, block: Block, ahead: Matches, kept: Container[int]) -> None:
        """Index the entries that stay in the history only for a dropped backlog.

        A filter stores only where its latest dropped backlog ends. Suppose that a backlog ends at
        offset 10, and all real subscribers are at 30. Entries 11 to 30 then leave the index. If a
        second backlog is dropped before they are deleted, they count as needed again. They must
        return to the index, or compaction would never come back to delete them.
        """
        for filter_state, positions in ahead.items():
            through, offsets = filter_state.dropped_through, block.offsets
            if through < block.first:
                continue
            through = min(through, filter_state.slowest_reader(self._txn))
            if theirs := [at for at in positions if at in kept and offsets[at] <= through]:
                self._to_index_again[filter_state].update(block.index_entries(theirs))

    # ------------------------------------------------------------------------- who needs what

    def slowest(self, filter_state: FilterState) -> int:
        """Return ``FilterState.slowest``, cached for this operation."""
        found = self._slowest.get(filter_state)
        if found is None:
            found = self._slowest[filter_state] = filter_state.slowest(self._txn)
        return found

    def own_entries(self, filter_state: FilterState) -> OwnEntries | None:
        """Return ``FilterState.own_entries``, cached for this operation."""
        if filter_state not in self._own_entries:
            self._own_entries[filter_state] = filter_state.own_entries(self._txn)
        return self._own_entries[filter_state]

    def queued(self, block: Block, ahead: Matches) -> set[int]:
        """Return the positions in ``ahead``, without entries that No Local makes unneeded."""
        found: set[int] = set()
        for filter_state, positions in ahead.items():
            own = self.own_entries(filter_state)
            if own is None or not (client_id := client_id_of(self._txn, own.consumer_id)):
                found.update(positions)
                continue
            offsets = block.offsets
            found.update(
                at for at in positions if offsets[at] > own.through or block.origin(at) != client_id
            )
        return found

    def ahead(self, block: Block, matches: Matches) -> Matches:
        """Return the matching entries that at least one subscriber has yet to read."""
        offsets, found = block.offsets, {}
        for filter_state, positions in matches.items():
            if (slowest := self.slowest(filter_state)) < offsets[positions[-1]]:
                later = positions[bisect_left(positions, bisect_right(offsets, slowest)) :]
                if later := self.unneeded.others(filter_state, block, later):
                    found[filter_state] = later
        return found

    def is_passed(self, block: Block, topics: set[bytes]) -> bool:
        """Return whether all subscribers have passed a block, and no filter keeps track of it.
        That is the usual case, and needs no look at single entries."""
        filter_states = set(chain.from_iterable(self._writer.filter_states.of_topics(topics)))
        return filter_states.isdisjoint(self._followed) and all(
            self.slowest(one) >= block.last and not index.is_indexed(self._txn, one)
            for one in filter_states
        )

    def in_flight(self, block: Block) -> set[int]:
        """Return the positions of the entries that are in flight to any consumer."""
        offsets = block.offsets
        found = self.in_flight_online.intersection(offsets)
        for bucket in {block.first // BUCKET, block.last // BUCKET} if block.count else ():
            if bucket not in self._in_flight_offline:
                self._in_flight_offline[bucket] = in_flight_offline(self._txn, bucket)
            if self._in_flight_offline[bucket]:
                found |= self._in_flight_offline[bucket].intersection(offsets)
        return {bisect_left(offsets, offset) for offset in found}

    @cached_property
    def in_flight_online(self) -> set[int]:
        """The offsets that are in flight to online consumers."""
        return set(self._writer.journal.in_flight())

    @cached_property
    def _followed(self) -> set[FilterState]:
        """The filter states of ``history_filters``, which record every deletion."""
        subs = subscriptions_by_name(self._txn, HISTORY_CLIENT_ID)
        return {filter_state for filter_state, _ in self._writer.filter_states.of(subs)}

    def owners_of_damaged(self, block_range: BlockRange) -> dict[FilterState, list[int]]:
        """Return the filters that may need entries of a damaged block, with the offsets.

        The block's topics are unreadable, so the index of every filter is searched. If the block is
        not indexed yet, each filter with a subscriber before the block's end is assumed to need the
        block's last offset.
        """
        found: dict[FilterState, list[int]] = {}
        first, last, _, _ = block_range
        for filter_state in self._writer.filter_states.match(b""):
            slowest = self.slowest(filter_state)
            offsets = [last] if max(self._counters.indexed, slowest) < last else []
            try:
                for offset, _ in index.places(self._txn, filter_state.id, max(first - 1, slowest)):
                    if offset > last:
                        break
                    offsets.append(offset)
            except IndexDamaged:
                offsets += [last] if slowest < last else []
            if offsets:
                found[filter_state] = offsets
        return found

    # ------------------------------------------------------------------------------- deleting

    def mark(self, block: Block, going: Sequence[int], matches: Matches) -> None:
        """Raise the watermarks for the entries in ``going``, so that followers notice the gap."""
        watermarks.merge_into(self._watermarks, block.last_promised(going, self._now_ms))
        followed = {one: matches[one] for one in self._followed if one in matches}
        for filter_state, loss in self._highest(block, going, followed):
            filter_state.note_deletion(self._txn, loss.pruned_through)

    def lose(
        self, block: Block, going: Sequence[int], matches: Matches, superseded: Container[int] = ()
    ) -> None:
        """Record that the entries in ``going`` are deleted although subscribers may need them."""
        self.mark(block, going, matches)
        # the highest offset that was deleted regardless of who needed it
        self._counters.forced = max(self._counters.forced, block.offsets[going[-1]])
        lost = {at for at in going if at not in superseded and block.is_promised(at, self._now_ms)}
        for filter_state, positions in self.ahead(block, matches).items():
            last_first = (at for at in reversed(positions) if at in lost)
            # Record the last lost entry and, for No Local, the last lost entry of another
            # publisher.
            for origin, run in islice(groupby(last_first, block.origin), 2):
                at = next(run)
                loss = Loss(block.topics[at], block.offsets[at])
                filter_state.lose(self._txn, self._counters, loss, origin)

    def _highest(
        self, block: Block, going: Sequence[int], matches: Matches
    ) -> Iterator[tuple[FilterState, Loss]]:
        """Yield each filter's last entry in ``going`` that has QoS 1 or 2 and has not expired."""
        is_going = set(going).__contains__ if matches else None
        for filter_state, positions in matches.items():
            if lost := block.last_promised(list(filter(is_going, positions)), self._now_ms):
                yield filter_state, Loss(*max(lost.items(), key=itemgetter(1)))

    def keep_only(
        self, block_range: BlockRange, block: Block, kept: Collection[int], matches: Matches
    ) -> None:
        """Delete all entries of an undamaged block, except those at the positions in ``kept``."""
        staying = set(kept)
        # entries up to ``ended`` may be marked as already reported (``reporting.stale``)
        if block.first <= self._counters.ended:
            unmark(self._txn, block, staying)
        if block_range.first <= self._visited_through:
            self._forget(block, staying, matches)
        # this may read the bodies, so it comes before the deletion of the row
        rewritten = block.keeping(sorted(staying)) if staying else b""
        self._take_out(block_range, block.count - len(staying))
        if not staying:
            self._leave_gap(block_range, block.stored_ms)
            return
        self._writer.put_block(self._txn, block_range.first, rewritten)
        if block_range.first <= self._counters.floor + 1:
            self._counters.floor = block.offsets[min(staying)] - 1

    def _forget(self, block: Block, staying: set[int], matches: Matches) -> None:
        """Remove the rows that refer to deleted entries: index entries, the newest offsets of
        ``keep: latest`` topics, and compaction tasks."""
        txn, offsets = self._txn, block.offsets
        for filter_state, positions in matches.items():
            if not staying.issuperset(positions) and index.is_indexed(txn, filter_state):
                going = (offsets[at] for at in positions if at not in staying)
                self._to_unindex[filter_state] += going
        for at in block.replaceable():
            if at not in staying:
                self.latest.forget(block.topics[at], offsets[at])
        # a block gets its EXPIRE task when compaction first cleans the block
        if block.last <= self._counters.cleaned:
            self._move_expiry(CompactionTask.EXPIRE, block, staying)
        self._move_expiry(CompactionTask.END, block, staying)

    def _move_expiry(self, task: CompactionTask, block: Block, staying: set[int]) -> None:
        """Reschedule a block's task for the next expiry among the kept entries, if there is any.

        task: EXPIRE, which deletes expired entries, or END, which reports them for receipts.
        """
        deadlines = block.deadlines()
        for expires_ms in sorted(set(deadlines.values())):
            if task.delete(self._txn, expires_ms, block.last):
                left = [ms for at, ms in deadlines.items() if at in staying and ms >= expires_ms]
                if left:
                    task.add(self._txn, min(left), block.last)
                return

    def drop_damaged(self, block_range: BlockRange) -> None:
        """Delete a damaged block, and record a loss with an unknown topic for each filter that may
        need it."""
        first, last, _, _ = block_range
        for filter_state, offsets in self.owners_of_damaged(block_range).items():
            filter_state.lose(self._txn, self._counters, Loss(b"", max(offsets)))
            self._to_unindex[filter_state] += offsets
        for filter_state in self._followed:
            filter_state.note_deletion(self._txn, last)
        self._counters.coarse = max(self._counters.coarse, last)
        self._counters.forced = max(self._counters.forced, last)
        self._take_out(block_range, min(last - first + 1, BLOCK_ENTRIES_MAX))
        self._leave_gap(block_range, 0)

    def erase(
        self, offsets: Sequence[int], *, is_loss: bool, of: Container[FilterState] | None = None
    ) -> None:
        """Delete the entries at these ascending offsets. Damaged blocks are skipped.

        of: if given, keep the entries that a subscriber of any other filter has yet to read.
        """
        counters, unwanted, done = self._counters, set(offsets), 0
        for offset in offsets:
            if not max(done, counters.floor) < offset <= counters.head:
                continue
            block_range = self._writer.heads.range_at(self._txn, counters, offset)
            done, block = block_range.last, block_range.block
            if block is None or unwanted.isdisjoint(block.offsets):
                continue
            going = [at for at, one in enumerate(block.offsets) if one in unwanted]
            matches = self._writer.filter_states.in_block(block)
            if of is not None:
                others = {one: matches[one] for one in matches if one not in of}
                going = sorted(set(going).difference(*self.ahead(block, others).values()))
                if not going:
                    continue
            if is_loss:
                self.lose(block, going, matches)
            self.keep_only(block_range, block, set(range(block.count)).difference(going), matches)

    def sent_qos0(self, offsets: Sequence[int]) -> int:
        """Return how many of the QoS 0 entries at these ascending offsets no session still waits
        for."""
        unneeded = UnneededEntries(self._txn, self._online_cursor)
        needed, done = set[int](), 0
        for offset in offsets:
            if not max(done, self._counters.floor) < offset <= self._counters.head:
                continue
            block_range = self._writer.heads.range_at(self._txn, self._counters, offset)
            done, block = block_range.last, block_range.block
            if block is None:
                needed.update(one for one in offsets if offset <= one <= done)
                continue
            for filter_state, positions in self._writer.filter_states.in_block(block).items():
                wanted = unneeded.others(filter_state, block, positions)
                needed.update(block.offsets[at] for at in wanted)
        return len(set(offsets) - needed)

    def _online_cursor(self, consumer_id: int) -> int:
        progress = self._writer.journal.online.get(consumer_id)
        return 0 if progress is None else progress.cursor

    def _take_out(self, block_range: BlockRange, messages: int) -> None:
        # Delete the row even if it will be rewritten, because a database merges underfull pages
        # only on deletion.
        self._writer.delete_block(self._txn, block_range)
        self._counters.messages = max(self._counters.messages - messages, 0)
        self._counters.watermark = max(self._counters.watermark, block_range.last)
        self.blocks += 1

    def _leave_gap(self, block_range: BlockRange, stored_ms: int) -> None:
        """Raise the floor, or cover a deleted block and its empty neighbours with one row."""
        txn, counters = self._txn, self._counters
        first, last = block_range.first, block_range.last
        if last < counters.watermark and (gap := self._take_gap(last + 1)):
            last = gap.last
        if first > counters.floor + 1 and (gap := self._take_gap(first - 1)):
            first, stored_ms = gap.first, gap.stored_ms
        if first > counters.floor + 1:
            self._writer.put_block(txn, first, encode_sparse(first, last, (), stored_ms))
        else:
            counters.floor = last

    def _raise_floor(self) -> None:
        """Raise the floor to just below the first remaining entry of the oldest block."""
        counters = self._counters
        if self._floor_before < counters.floor < counters.watermark:
            block = self._writer.heads.range_at(self._txn, counters, counters.floor + 1).block
            if block is not None and block.count:
                counters.floor = block.offsets[0] - 1

    def _take_gap(self, offset: int) -> Block | None:
        """If the block that covers ``offset`` is empty, delete and return that block."""
        block_range = self._writer.heads.range_at(self._txn, self._counters, offset)
        if block_range.block is None or block_range.block.count:
            return None
        self._writer.delete_block(self._txn, block_range)
        return block_range.block


def erase(txn: WriteTxn, writer: WriterState, op: Erase) -> int:
    """See storage.api.Erase."""
    before, removal = writer.counters.messages, Removal(txn, writer)
    removal.erase(op.offsets, is_loss=op.is_marked)
    removal.close()
    return before - writer.counters.messages


def drop_qos0(
    txn: WriteTxn, writer: WriterState, op: DropQos0, *, by_count: bool = False
) -> DroppedQos0:
    """See storage.api.DropQos0.

    by_count: rank the filters only by their number of messages, as store formats up to 15 did.
    """
    if op.client_id:
        return _drop_qos0_of_session(txn, writer, op)
    before, removal = writer.counters.messages, Removal(txn, writer)
    fullest = _fullest(txn, Measure.QOS0)
    if fullest and op.bytes and not by_count:
        # Dropping many small messages frees little space. The ranking by count still follows,
        # because the largest backlogs may contain no QoS 0.
        fullest = _fullest(txn, Measure.BYTES) | fullest
    queued = chain.from_iterable(_queued_qos0(txn, filter_id, 0) for filter_id in fullest)
    offsets, size = _enough(queued, op)
    sent = removal.sent_qos0(offsets)
    removal.erase(offsets, is_loss=False)
    removal.close()
    return DroppedQos0(max(before - writer.counters.messages - sent, 0), size)


def _fullest(txn: WriteTxn, measure: Measure) -> dict[int, int]:
    """Return the largest backlogs by filter id, in descending order."""
    return {filter_id: size for size, filter_id in islice(index.ranked(txn, measure), DROP_MAX)}


def _drop_qos0_of_session(txn: WriteTxn, writer: WriterState, op: DropQos0) -> DroppedQos0:
    if (record := find(txn, op.client_id)) is None:
        return DroppedQos0()
    cursor = progress_of(txn, writer.journal, record).cursor
    starts = {
        filter_state: max(start_of(sub, cursor), record.qos0_after)
        for filter_state, sub in writer.filter_states.of(subscriptions_of(txn, record.id))
    }
    offsets, size = _enough(merge(*(_queued_qos0(txn, one.id, starts[one]) for one in starts)), op)
    if not offsets:
        return DroppedQos0()
    record.qos0_after = offsets[-1]
    writer.acquired.pop(record.id, None)
    txn.put(Space.CONSUMER, U64.pack(record.id), record.pack())
    before, removal = writer.counters.messages, Removal(txn, writer)
    removal.erase(offsets, is_loss=False, of=starts)
    removal.close()
    if before - writer.counters.messages < len(offsets):
        for filter_state in starts:
            CompactionTask.RELEASE.add(txn, filter_state.id)
    return DroppedQos0(len(offsets), size)


def _enough(entries: Iterable[IndexEntry], op: DropQos0) -> tuple[list[int], int]:
    """Return the offsets and the total size of the first entries, until the operation's target or a
    limit is reached."""
    sizes: dict[int, int] = {}
    blocks: set[int] = set()
    size = 0
    for entry in entries:
        is_enough = len(sizes) >= op.messages and size >= op.bytes
        blocks.add(entry.offset - entry.distance)
        is_spent = len(sizes) >= DROP_MAX or size >= DROP_BYTES_MAX or len(blocks) > DROP_BLOCKS_MAX
        if is_enough or is_spent:
            break
        size += 0 if entry.offset in sizes else entry.bytes
        sizes[entry.offset] = entry.bytes
    return sorted(sizes), size


def _queued_qos0(txn: WriteTxn, filter_id: int, after: int) -> Iterator[IndexEntry]:
    with suppress(IndexDamaged):  # compaction builds it again
        yield from index.qos0_entries(txn, filter_id, after)
