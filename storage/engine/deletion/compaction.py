"""Compaction (``Prune``) deletes messages, so that the history keeps only what consumers are owed.

Two offsets, the *frontiers*, advance through the history. When ``StoreCounters.indexed`` passes a
block, the entries that subscribers still need are indexed. When the block is old enough,
``StoreCounters.cleaned`` passes it, and the block is *cleaned*: entries are deleted if they are
acknowledged, expired, superseded, or excluded by No Local. Advancing the frontiers is called the
*sweep*. Most blocks pass both frontiers at once and are deleted whole. The sweep stops at a *young*
block, whose messages are still needed but will probably be acknowledged soon. A block that survives
cleaning is cleaned again (*revisited*) only when a stored task says that more of its entries may be
unneeded (storage.engine.deletion.tasks).

An entry that is owed or in flight is deleted only to enforce a limit of the operation.

For example, a block has offsets 1 to 100, and an offline session needs only offset 40. The sweep
indexes 40 and deletes the other entries. After the session has acknowledged 40, compaction deletes
(*releases*) the index entry, revisits the block, and deletes the block.

Each operation has a work budget, so that other writes do not wait long. The work depends only on
the stored rows, so all replicas do the same. An operation that finds no work changes no row.
"""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import chain, islice, takewhile
from math import ceil
from typing import Final
from zlib import crc32

from storage.api import Prune, Pruned
from storage.engine.consumers import losses
from storage.engine.consumers.records import client_id_of
from storage.engine.deletion import tasks, watermarks
from storage.engine.deletion.removal import Matches, Removal
from storage.engine.deletion.sink_losses import SinkLosses
from storage.engine.deletion.tasks import CompactionTask
from storage.engine.indexing import index
from storage.engine.indexing.filter_state import FilterState
from storage.engine.indexing.index import FilterIndex
from storage.engine.reads.block_ranges import BlockRange
from storage.engine.reporting.stale import DeletionReports
from storage.engine.writer_state import WriterState
from storage.rows.blocks import Block
from storage.rows.index import UNKNOWN, IndexEntry
from storage.rows.kv import MAX_OFFSET, Space, WriteTxn

WORK_BYTES_MAX: Final = 4 << 20
"""The maximum total size of the blocks that one operation examines."""
RELEASE_MAX: Final = 256
"""From how many filters one operation may *release* (delete) index entries that are no longer
needed."""
RELEASE_ENTRIES_MIN: Final = 8192
"""One operation may release this many index entries, or four times ``topics_max`` if that is
more."""
TASKS_MAX: Final = 2048
"""How many tasks of each kind one operation examines."""
YOUNG_ENTRIES_MAX: Final = 32_768
YOUNG_BLOCKS_MAX: Final = 256
YOUNG_BYTES_MAX: Final = 4 << 20
"""How far behind the head a block may be and still count as young (``_Pruning._is_young``).

The distance is also at most a quarter of the history's limit. This bounds the unindexed blocks that
readers must search, and the unneeded entries that pile up after a young block.
"""
AGAIN_PART: Final = 6
"""A filter that has already matched an earlier block counts as 1/AGAIN_PART of a topic against
``topics_max``."""
PASSED_PART: Final = 4
"""In a block that all subscribers have passed, a topic counts as 1/PASSED_PART against
``topics_max``. Such blocks are cheap, because each filter and each watermark is handled once for
all of them."""
WORTH_PART: Final = 4
WASTE_ENTRIES_MAX: Final = 1024
"""Rewriting a block is worth the cost if it frees 1/WORTH_PART of the block.

One operation copies about WASTE_ENTRIES_MAX entries in rewrites that free less. So 500 sessions
that return one by one do not cause 500 rewrites of their blocks.
"""


def prune(txn: WriteTxn, writer: WriterState, op: Prune) -> Pruned:
    """Run one bounded round of compaction, as ``storage.api.Prune`` describes."""
    pruning = _Pruning(txn, writer, op)
    has_tasks = any(txn.scan(Space.CHORE))
    pruning.reports.catch_up(op.now_ms)
    if has_tasks and op.ends_superseded:
        pruning.reports.end_superseded()
    has_more_tasks = has_tasks and pruning.schedule()
    more = pruning.force() or (has_tasks and pruning.revisit()) or pruning.sweep()
    more = pruning.close() or more or has_more_tasks or pruning.reports.has_more
    counters = writer.counters
    watermarks.fold(txn, counters, op.marks_max)
    stale = tuple(pruning.expired), tuple(pruning.superseded)
    dropped = len(pruning.expired), len(pruning.superseded), pruning.forced
    lost = tuple(losses.extend(txn, one) for one in pruning.sink_losses.lost.values())
    return Pruned(counters.floor, pruning.removal.blocks, more, *dropped, lost, stale)


def _among(positions: Sequence[int], matches: Matches) -> set[int]:
    return set(positions).intersection(chain(*matches.values())) if positions else set()


def _reasons(expired: set[int], superseded: set[int]) -> dict[int, str]:
    return dict.fromkeys(expired, "expired") | dict.fromkeys(superseded, "superseded")


class _Pruning:
    """The state of one ``Prune`` operation. Each step returns True if work remains.

    Sets of entries contain positions within a block, not offsets.
    """

    def __init__(self, txn: WriteTxn, writer: WriterState, op: Prune) -> None:
        self._txn = txn
        self._writer = writer
        self._filter_states = writer.filter_states
        self._counters = writer.counters
        self._op = op
        self._upto = self._counters.head if op.upto is None else op.upto
        self._topics = self._bytes = self._waste = 0
        self._young_ms = op.young_ms
        self._waits = False
        """Whether the sweep has stopped at a young block."""
        self._is_releasing = False
        """Whether the operation has used up its budget for releasing index entries."""
        self._to_revisit: list[int] = []
        self._matched: set[FilterState] = set()
        self.removal = Removal(txn, writer, op.now_ms)
        self.reports = DeletionReports(txn, writer)
        self.sink_losses = SinkLosses(txn, writer.journal)
        self.expired: list[int] = []
        self.superseded: list[int] = []
        self.forced = 0

    def close(self) -> bool:
        """Write the changes that the steps have collected. Return whether they create more work."""
        indexed = self._counters.indexed
        has_scheduled = self._store_revisits()
        self.removal.close()
        return has_scheduled or self._counters.indexed < indexed

    @property
    def _is_spent(self) -> bool:
        """Whether the operation has used up its work budget."""
        op = self._op
        return (
            self.removal.blocks >= op.blocks_max
            or self._topics > op.topics_max
            or self.reports.is_spent
            or self._bytes > WORK_BYTES_MAX
        )

    @property
    def _is_near_limit(self) -> bool:
        op, counters = self._op, self._counters
        return 0 < op.fit_bytes < counters.bytes or 0 < op.fit_messages < counters.messages

    @property
    def _is_postponing(self) -> bool:
        """Whether to postpone work, because readers that catch up will soon free whole blocks."""
        return not (self._op.revisits or self._is_near_limit)

    def _match(self, block: Block) -> Matches:
        """Return the block's entries by matching filter, and charge the block to the budget.

        The result is empty if all subscribers have passed the block and no filter tracks it.
        """
        topics = set(block.topics)
        is_passed = self.removal.is_passed(block, topics)
        matches = {} if is_passed else self._filter_states.in_block(block)
        # the index of a filter is written once in an operation, however many blocks add to it
        again = len(matches.keys() & self._matched)
        looked_at = ceil(len(topics) / PASSED_PART) if is_passed else len(topics)
        self._topics += max(looked_at, len(matches)) - again + again // AGAIN_PART
        self._matched.update(matches)
        self._bytes += block.raw_bytes
        return matches

    # --------------------------------------------------------------------------------- limits

    def force(self) -> bool:
        """Delete the oldest entries, even needed entries, while a limit is exceeded."""
        op, removal = self._op, self.removal
        if not (op.through or op.older_than_ms or op.bytes_max or op.messages_max):
            return False
        for block_range in self._writer.heads.ranges_after(self._txn, self._counters, 0):
            block = block_range.block
            count, limit = self._forced(block_range)
            if not count or block_range.last > self._upto:
                break
            if self._is_spent:
                return True
            if block is None:
                removal.drop_damaged(block_range)
                continue
            if block.replaceable() and self._index_all():
                return True
            self._lose(block_range, block, count, limit)
            if count < block.count:
                break
        return False

    def _forced(self, block_range: BlockRange) -> tuple[int, str]:
        """Return how many entries of the oldest block a limit deletes, and the name of that
        limit."""
        op, counters, block = self._op, self._counters, block_range.block
        offsets, stored_ms = (block.offsets, block.stored_ms) if block else ([block_range.first], 0)
        if stored_ms < op.older_than_ms:
            return len(offsets), "max_age"
        if 0 < op.bytes_max < counters.bytes:
            return len(offsets), "max_bytes"
        surplus = counters.messages - op.messages_max if op.messages_max else 0
        return max(bisect_right(offsets, op.through), min(surplus, len(offsets))), "max_messages"

    def _index_all(self) -> bool:
        """Index the young blocks too, because they may supersede entries that a limit is about to
        delete.

        Return whether there were blocks to index. The index is written only at the end of the
        operation.
        """
        indexed, self._young_ms = self._counters.indexed, 0
        return self._advance_frontier(cleans=False) or self._counters.indexed > indexed

    def _lose(self, block_range: BlockRange, block: Block, count: int, limit: str) -> None:
        """Delete the first ``count`` entries of a block to enforce a limit, and record the
        losses."""
        removal, now_ms, matches = self.removal, self._op.now_ms, self._match(block)
        going = set(range(count))
        expired = {at for at, ms in block.deadlines().items() if 0 < ms <= now_ms} & going
        superseded = {
            at
            for at in (going - expired).intersection(block.replaceable())
            if removal.latest.supersedes(block.topics[at], block.offsets[at], block.qos(at))
        }
        reasons = dict.fromkeys(going, "retention") | _reasons(expired, superseded)
        self.reports.forced(block, reasons)
        queued = removal.queued(block, removal.ahead(block, matches)) & going
        lost = {at for at in queued - expired - superseded if block.qos(at)}
        self.expired += self._without_receipts(block, queued & expired)
        # A sink sends superseded messages too, so deleting them is a loss for the sink.
        of_sinks = {at for at in queued & superseded if self.sink_losses.sinks_that_need(block, at)}
        self.superseded += self._without_receipts(block, queued & superseded - of_sinks)
        self.forced += len(self._without_receipts(block, lost | of_sinks))
        self.sink_losses.lose(block, lost, superseded, limit, now_ms)
        removal.lose(block, range(count), matches, superseded)
        removal.keep_only(block_range, block, range(count, block.count), matches)

    def _without_receipts(self, block: Block, dropped: set[int]) -> list[int]:
        """Return the offsets of the queued entries that a consumer drops without a receipt."""
        with_receipts = self.reports.with_receipts(block, dropped)
        return [
            block.offsets[at]
            for at in sorted(dropped)
            if at not in with_receipts or self.sink_losses.sinks_that_need(block, at)
        ]

    # ------------------------------------------------------------------------- tasks that are due

    def schedule(self) -> bool:
        """Process the tasks that are due, and schedule revisits of the affected blocks."""
        more = [self._release(), self._unpin(), self._expire(), self._follow_sinks()]
        self._store_revisits()
        return any(more)

    def _store_revisits(self) -> bool:
        """Store the collected revisits, and return whether there were any.

        Blocks above ``StoreCounters.cleaned`` need no revisit, because the sweep will reach them.
        """
        floor, cleaned = self._counters.floor, self._counters.cleaned
        offsets = [offset for offset in self._to_revisit if floor < offset <= cleaned]
        self._to_revisit = []
        tasks.revisit(self._txn, offsets)
        return bool(offsets)

    def _release(self) -> bool:
        """Delete the index entries that subscribers have passed."""
        if self._is_postponing:
            return False
        txn, counters = self._txn, self._counters
        entries_left = max(4 * self._op.topics_max, RELEASE_ENTRIES_MIN)
        due = list(islice(CompactionTask.RELEASE.scan(txn, counters.released + 1), TASKS_MAX))
        changed = 0
        for number, _ in due:
            filter_state = self._filter_states.by_id.get(number) or FilterState(number, b"")
            released = self._release_filter(filter_state, entries_left)
            released += self._release_unneeded(filter_state, entries_left - len(released))
            self._to_revisit += released
            done = len(released) + self._revisit_own_entries(
                filter_state, entries_left - len(released)
            )
            entries_left -= done
            if entries_left <= 0:
                break
            if not (filter_state.online and index.is_indexed(txn, filter_state)):
                CompactionTask.RELEASE.delete(txn, number)
            elif not done and index.may_rest(filter_state):
                CompactionTask.RELEASE.delete(txn, number)
                self._writer.resting.update(progress.id for progress in filter_state.online)
            counters.released = number
            changed += bool(released)
            if changed >= RELEASE_MAX:
                break
        self._is_releasing = entries_left <= 0 or changed >= RELEASE_MAX
        if len(due) < TASKS_MAX and not self._is_releasing:
            counters.released = 0
        return self._is_releasing or bool(counters.released)

    def _release_filter(self, filter_state: FilterState, limit: int) -> list[int]:
        """Delete the index entries that a filter's slowest subscriber has passed. Return their
        offsets."""
        if self._is_needed(filter_state, filter_state.first_indexed):
            return []  # decided without reading the index, which matters for a large fleet
        with self.removal.repairing(filter_state):
            indexed, released = FilterIndex(self._txn, filter_state), []
            if not self._is_needed(filter_state, indexed.first):
                released = indexed.release(self.removal.slowest(filter_state), limit)
            indexed.save()
            return released
        return []

    def _release_unneeded(self, filter_state: FilterState, limit: int) -> Sequence[int]:
        """Delete a filter's index entries that ``UnneededEntries`` finds. Return their offsets."""
        if limit <= 0 or not (filter_state.dropped_through or filter_state.has_qos0):
            return ()
        with self.removal.repairing(filter_state):
            if offsets := self.removal.unneeded.indexed(filter_state, limit):
                indexed = FilterIndex(self._txn, filter_state)
                indexed.remove(offsets)
                indexed.save()
                return offsets
        return ()

    def _revisit_own_entries(self, filter_state: FilterState, limit: int) -> int:
        """Schedule revisits for the ``OwnEntries`` that the other subscribers have passed since the
        last call.

        Return how many index entries were examined, which is about ``limit`` at most.
        """
        own = self.removal.own_entries(filter_state) if filter_state.subscribers else None
        if own is None:
            return 0
        sifted_for, sifted = filter_state.sifted
        after = done = max(own.after, sifted if sifted_for == own.consumer_id else 0)
        looked_at = 0
        with self.removal.repairing(filter_state):
            for row in index.rows(self._txn, filter_state.id, after) if after < own.through else ():
                entries = [one for one in row.entries_after(after) if one.offset <= own.through]
                if not entries or looked_at >= limit:
                    break
                origin = crc32(client_id_of(self._txn, own.consumer_id))
                self._to_revisit += (one.offset for one in entries if one.origin == origin)
                done, looked_at = entries[-1].offset, looked_at + len(entries)
        if looked_at:
            filter_state.sifted = own.consumer_id, done
            filter_state.write(self._txn)
        return looked_at

    def _is_needed(self, filter_state: FilterState, offset: int) -> bool:
        """Return whether a subscriber has not passed an offset."""
        # Checking the offline position first may avoid a loop over all online subscribers.
        return offset > 0 and (
            offset > filter_state.slowest_offline(self._txn)
            or offset > self.removal.slowest(filter_state)
        )

    def _unpin(self) -> bool:
        """Schedule revisits for pinned entries that are no longer in flight to an online
        consumer."""
        pins = self._writer.pins
        if pins.loose:
            self._to_revisit += pins.release(self._txn, self.removal.in_flight_online, TASKS_MAX)
        return bool(pins.loose)

    def _expire(self) -> bool:
        """Schedule revisits for the blocks in which an entry has expired."""
        waiting = CompactionTask.EXPIRE.scan(self._txn)
        due = list(islice(takewhile(lambda task: task[0] <= self._op.now_ms, waiting), TASKS_MAX))
        for expires_ms, last in due:
            CompactionTask.EXPIRE.delete(self._txn, expires_ms, last)
            self._to_revisit.append(last)
        return len(due) == TASKS_MAX

    def _follow_sinks(self) -> bool:
        """Schedule revisits for the blocks whose superseded entries a sink has now passed."""
        txn, sink_id, more = self._txn, 0, False
        while (found := CompactionTask.SINK.next(txn, sink_id + 1)) is not None:
            sink_id = found
            sink = self.sink_losses.sinks.get(sink_id)
            bound = sink_id, MAX_OFFSET if sink is None else sink.position
            passed = takewhile(bound.__ge__, CompactionTask.SINK.scan(txn, sink_id))
            due = list(islice(passed, TASKS_MAX))
            for _, last in due:
                CompactionTask.SINK.delete(txn, sink_id, last)
                self._to_revisit.append(last)
            more |= len(due) == TASKS_MAX
        return more

    # ------------------------------------------------------------------- blocks that survived

    def revisit(self) -> bool:
        """Clean the blocks that have a REVISIT task, round robin from where the last operation
        stopped."""
        txn, counters = self._txn, self._counters
        # Let the release finish first: deleting whole index rows is far cheaper than deleting
        # single entries.
        if self._is_postponing or (self._is_releasing and not self._is_near_limit):
            return False
        while True:
            bucket = CompactionTask.REVISIT.next(txn, counters.revisited)
            if bucket is None and (bucket := CompactionTask.REVISIT.next(txn)) is None:
                return False
            if self._waste > WASTE_ENTRIES_MAX and not self._is_near_limit:
                return False
            if self._is_spent:
                return True
            offsets = tasks.offsets_to_revisit(txn, bucket)
            CompactionTask.REVISIT.delete(txn, bucket)
            counters.revisited = bucket + 1
            self._topics += 1
            done = 0
            for number, offset in enumerate(offsets):
                if offset <= done:
                    continue
                if done and self._is_spent:
                    tasks.revisit(txn, offsets[number:])
                    break
                done = self._clean_again(offset)

    def _clean_again(self, offset: int) -> int:
        """Clean the block that covers ``offset``, and return the block's last offset."""
        counters = self._counters
        if not counters.floor < offset <= counters.cleaned:
            return offset
        block_range = self._writer.heads.range_at(self._txn, counters, offset)
        block = block_range.block
        if not self._is_old(block_range) or block_range.last > self._upto:
            counters.cleaned = block_range.first - 1
            return block_range.last
        messages, size = counters.messages, counters.bytes
        self._visit(block_range, cleans=True)
        if block is not None and (size - counters.bytes) * WORTH_PART < block.raw_bytes:
            self._waste += max(block.count - (messages - counters.messages) * WORTH_PART, 0)
        return block_range.last

    # ------------------------------------------------------------------------- the frontiers

    def sweep(self) -> bool:
        """Clean the blocks that have become old enough, then index the newer ones."""
        if self._is_postponing and not self._op.before_ms:
            # No block is old enough, and even reading the oldest block may meet a damaged page.
            return self._advance_frontier(cleans=False)
        return self._advance_frontier(cleans=True) or (
            not self._waits and self._advance_frontier(cleans=False)
        )

    def _advance_frontier(self, *, cleans: bool) -> bool:
        """Advance the frontier ``cleaned`` if ``cleans`` is set, otherwise only the frontier
        ``indexed``."""
        counters = self._counters
        frontier = counters.cleaned if cleans else counters.indexed
        for block_range in self._writer.heads.ranges_after(self._txn, counters, frontier):
            if block_range.last > self._upto or (cleans and not self._is_old(block_range)):
                break
            if self._is_spent:
                return True
            if not self._visit(block_range, cleans=cleans):
                self._waits = True
                break
            counters.indexed = max(counters.indexed, block_range.last)
            counters.watermark = max(counters.watermark, block_range.last)
            if cleans:
                counters.cleaned = block_range.last
        return False

    def _is_old(self, block_range: BlockRange) -> bool:
        block = block_range.block
        return (
            block is None
            or not block.count
            or block.stored_ms < self._op.before_ms
            or self._is_near_limit
        )

    def _is_young(self, block: Block) -> bool:
        """Return whether a block is so recent that its messages will probably be acknowledged
        soon."""
        op, behind = self._op, self._counters.head - block.last
        bytes_max = min(YOUNG_BYTES_MAX, op.fit_bytes // 4 or YOUNG_BYTES_MAX)
        entries_max = min(YOUNG_ENTRIES_MAX, op.fit_messages // 4 or YOUNG_ENTRIES_MAX)
        # While revisits are postponed, a block stays young regardless of its age, unless receipts
        # are enabled. A young block stops the sweep, and receipts need the sweep to watch the
        # expiry of later blocks.
        is_new = self._young_ms <= block.stored_ms or not (op.revisits or self.reports.are_wanted)
        return (
            self._young_ms > 0
            and is_new
            and behind <= min(entries_max, YOUNG_BLOCKS_MAX * block.count)
            and behind * self._counters.bytes <= bytes_max * self._counters.messages
            and not self._is_near_limit
        )

    def _visit(self, block_range: BlockRange, *, cleans: bool) -> bool:
        """Index a block if it is new, and clean the block if ``cleans`` is set.

        Return False, without a change, if the block is young and still needed.
        """
        removal, block = self.removal, block_range.block
        if block is None:
            self._visit_damaged(block_range)
            return True
        matches = self._match(block)
        ahead = removal.ahead(block, matches)
        kept: set[int] = set().union(*ahead.values())
        is_new = block_range.last > self._counters.indexed
        may_wait = is_new and self._is_young(block)
        # ``in_flight`` reads the window of every online consumer, so a block that waits skips it.
        in_flight = removal.in_flight(block) if cleans and not (may_wait and kept) else set()
        if may_wait and (kept or in_flight):
            return False
        if is_new and kept:
            self._supersede(block, kept)
        if cleans:
            kept = self._owed(block, ahead, in_flight)
        if is_new and kept:
            self._watch(block, kept)
        if is_new and ahead:
            entries = dict(zip(kept, block.index_entries(kept), strict=True))
            for filter_state, positions in ahead.items():
                removal.add_to_index(filter_state, [entries[at] for at in positions if at in kept])
        elif ahead:
            removal.index_again(block, ahead, kept)
        if not cleans:
            return True
        if len(kept) < block.count:
            everything = range(block.count)
            going = [at for at in everything if at not in kept] if kept else everything
            removal.mark(block, going, matches)
            removal.keep_only(block_range, block, kept, matches)
        deadlines = block.deadlines().items() if kept else ()
        if later := [ms for at, ms in deadlines if at in kept and ms > self._op.now_ms]:
            CompactionTask.EXPIRE.add(self._txn, min(later), block.last)
        return True

    def _supersede(self, block: Block, needed: set[int]) -> None:
        """Note the newest message of each topic that has ``keep: latest``."""
        replaceable = [at for at in block.replaceable() if at in needed]
        newest = {(block.topics[at], block.qos(at)): block.offsets[at] for at in replaceable}
        for (topic, qos), offset in newest.items():
            earlier = self.removal.latest.note(topic, offset, qos)
            self._to_revisit += earlier
            self.reports.note_superseded(topic, earlier if qos else ())

    def _watch(self, block: Block, kept: set[int]) -> None:
        """Schedule the receipts of the entries of a new block that expire or are superseded."""
        self.reports.watch(block, self._op.now_ms)
        for at in self.reports.with_receipts(block, kept.intersection(block.replaceable())):
            topic, offset = block.topics[at], block.offsets[at]
            if self.removal.latest.supersedes(topic, offset, block.qos(at)):
                self.reports.note_superseded(topic, [offset])

    def _owed(self, block: Block, ahead: Matches, in_flight: set[int]) -> set[int]:
        """Return the entries to keep, and report the expired and superseded entries.

        An entry is kept if it is in flight, or if it is needed and neither expired nor superseded.
        An entry that No Local excludes is kept if it supersedes older entries, which would
        otherwise be owed again.
        """
        queued = self.removal.queued(block, ahead)
        owed = needed = queued | _among(block.replaceable(), ahead)
        if needed:
            now_ms = self._op.now_ms
            expired = {at for at, ms in block.deadlines().items() if ms <= now_ms} & needed
            superseded = self._superseded(block, needed - expired)
            self.expired += self._without_receipts(block, (expired & queued) - in_flight)
            self.superseded += self._without_receipts(block, (superseded & queued) - in_flight)
            self.reports.end(block, _reasons(expired, superseded), staying=in_flight)
            owed = needed - expired - superseded
        for at in sorted(in_flight - owed):
            # An offline consumer's delivery is pinned when that consumer returns or is deleted.
            if block.offsets[at] in self.removal.in_flight_online:
                self._writer.pins.add(self._txn, block.offsets[at])
        return owed | in_flight

    def _superseded(self, block: Block, needed: set[int]) -> set[int]:
        """Return the entries of ``needed`` that are superseded, except entries that a sink still
        needs."""
        found: set[int] = set()
        waiting_sinks: set[int] = set()
        for at in needed.intersection(block.replaceable()):
            topic, offset, qos = block.topics[at], block.offsets[at], block.qos(at)
            if self.removal.latest.supersedes(topic, offset, qos):
                sinks = self.sink_losses.sinks_that_need(block, at)
                waiting_sinks.update(sinks)
                if not sinks:
                    found.add(at)
        for sink_id in sorted(waiting_sinks):
            CompactionTask.SINK.add(self._txn, sink_id, block.last)
        return found

    def _visit_damaged(self, block_range: BlockRange) -> None:
        """Delete a damaged block, unless a subscriber may need it and must see the error when
        reading."""
        self._topics += len(self._filter_states.by_id)
        owners = self.removal.owners_of_damaged(block_range)
        if not owners:
            self.removal.drop_damaged(block_range)
        elif block_range.last > self._counters.indexed:
            for filter_state in owners:
                self.removal.add_to_index(
                    filter_state, [IndexEntry(block_range.last, kind=UNKNOWN)]
                )
