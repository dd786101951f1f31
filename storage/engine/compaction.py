"""Prune: compacts the history, so that its size follows what is still needed.

A block passes two frontiers. At ``Ends.indexed`` it gets index rows for the filter states that need
it. At ``Ends.cleaned``, when it is old enough, it loses the entries that nobody needs. Most blocks
pass both at once and are deleted whole. A block that survives is cleaned again only when a
subscriber has moved past it, so messages for offline sessions cost nothing while they wait.

Rule 1. Only the limits of the operation delete an entry that is needed
        (storage.engine.filter_state).
Rule 2. One operation does a bounded amount of work, which depends on the rows alone.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from itertools import islice, takewhile
from typing import Final

from storage.api import Prune, Pruned
from storage.engine import index, marks
from storage.engine.block_ranges import BlockRange, block_range_at, block_ranges_after
from storage.engine.filter_state import FilterState
from storage.engine.history import WriterState
from storage.engine.index import CompactionTask, IndexEntry
from storage.engine.removal import Matches, Removal
from storage.rows.blocks import ONE_MESSAGE, Block
from storage.rows.kv import U64, Space, WriteTxn, get_u64

WORK_BYTES_MAX: Final = 4 << 20
"""Blocks that one operation looks at."""
RELEASE_MAX: Final = 256
"""Blocks that one operation schedules. It releases as many rows, or ``topics_max``."""
YOUNG_ENTRIES_MAX: Final = 32_768
YOUNG_BLOCKS_MAX: Final = 256
YOUNG_BYTES_MAX: Final = 4 << 20
"""How far behind the head a block may still be young, and at most a quarter of the history's limit.
This bounds the tail that readers search, and the garbage that waits behind a young block."""
DUE_PART: Final = 4
"""A block is rewritten at once when one part in so many is released. Of the others, an operation
rewrites one: 500 sessions that return one by one do not rewrite their block 500 times."""


def prune(txn: WriteTxn, history: WriterState, op: Prune) -> Pruned:
    """See storage.api.Prune."""
    pruning = _Pruning(txn, history, op)
    has_more_to_release = pruning.release()
    more = pruning.force() or pruning.revisit() or pruning.sweep()
    more = more or has_more_to_release or pruning.unpin()
    pruning.removal.close()
    marks.fold(txn, history.ends, op.marks_max)
    return Pruned(history.ends.floor, pruning.removal.blocks, more)


class _Pruning:
    """One Prune. Each of its steps returns whether it has left work undone."""

    def __init__(self, txn: WriteTxn, history: WriterState, op: Prune) -> None:
        self._txn = txn
        self._filter_states = history.filter_states
        self._ends = history.ends
        self._op = op
        self._upto = self._ends.head if op.upto is None else op.upto
        self._topics = self._bytes = 0
        self.removal = Removal(txn, history, op.now_ms)

    @property
    def _is_spent(self) -> bool:
        op = self._op
        return (
            self.removal.blocks >= op.blocks_max
            or self._topics > op.topics_max
            or self._bytes > WORK_BYTES_MAX
        )

    @property
    def _is_pressed(self) -> bool:
        op, ends = self._op, self._ends
        return 0 < op.fit_bytes < ends.bytes or 0 < op.fit_messages < ends.messages

    def _match(self, block: Block) -> Matches:
        """Return the entries of the filter states that it matters to."""
        topics = set(block.topics)
        matches = (
            {} if self.removal.is_passed(block, topics) else self._filter_states.in_block(block)
        )
        self._topics += max(len(topics), len(matches))
        self._bytes += block.raw_bytes
        return matches

    # --------------------------------------------------------------------------------- limits

    def force(self) -> bool:
        """Delete the oldest entries, needed or not, while a limit says so."""
        op, removal = self._op, self.removal
        if not (op.through or op.older_than_ms or op.bytes_max or op.messages_max):
            return False
        for block_range in block_ranges_after(self._txn, self._ends, 0):
            block = block_range.block
            count = self._forced(block_range)
            if not count:
                break
            if self._is_spent:
                return True
            if block is None:
                removal.drop_damaged(block_range)
                continue
            matches = self._match(block)
            removal.mark(block, range(count), matches, removal.needed(block, matches))
            removal.keep_only(block_range, range(count, block.count), matches)
            if count < block.count:
                break
        return False

    def _forced(self, block_range: BlockRange) -> int:
        """Return how many entries of the oldest block the limits delete."""
        op, ends, block = self._op, self._ends, block_range.block
        offsets, stored_ms = (block.offsets, block.stored_ms) if block else ([block_range.first], 0)
        if stored_ms < op.older_than_ms or 0 < op.bytes_max < ends.bytes:
            return len(offsets)
        surplus = ends.messages - op.messages_max if op.messages_max else 0
        return max(bisect_right(offsets, op.through), min(surplus, len(offsets)))

    # ------------------------------------------------------------------- blocks that survived

    def release(self) -> bool:
        """Delete the index rows that subscribers have passed, and schedule their blocks."""
        txn, ends = self._txn, self._ends
        released: Counter[int] = Counter()
        rows_left = max(self._op.topics_max, RELEASE_MAX)
        while (number := CompactionTask.RELEASE.next(txn, ends.released)) and (
            limit := min(rows_left, RELEASE_MAX - len(released))
        ):
            filter_state = self._filter_states.by_id.get(number) or FilterState(number, b"")
            passed = self._passed(filter_state, limit)
            for index_entry in passed:
                index.delete(txn, filter_state, index_entry.last)
                released[index_entry.last] += index_entry.size
            if len(passed) == limit:
                break
            rows_left -= len(passed) + 1
            if not (filter_state.online and index.is_indexed(txn, filter_state)):
                txn.delete(Space.CHORE, CompactionTask.RELEASE.key(number))
            ends.released = number
        if not number:
            ends.released = 0
        for last, size in released.items():
            if ends.floor < last <= ends.cleaned:
                self._schedule(last, size)
        return bool(number)

    def _passed(self, filter_state: FilterState, limit: int) -> list[IndexEntry]:
        offline_position = filter_state.slowest_offline(
            self._txn
        )  # often it spares a look at all online ones

        def is_passed(index_entry: IndexEntry) -> bool:
            return (
                index_entry.highest <= offline_position
                and index_entry.highest <= self.removal.slowest(filter_state)
            )

        return list(
            islice(takewhile(is_passed, index.index_entries(self._txn, filter_state.id)), limit)
        )

    def _schedule(self, last: int, size: int) -> None:
        txn, key = self._txn, CompactionTask.NOT_DUE.key(last)
        size += get_u64(txn, Space.CHORE, key) or 0
        messages, size_bytes = divmod(size * DUE_PART, ONE_MESSAGE)
        block = block_range_at(txn, self._ends, last).block
        if block is not None and messages < block.count and size_bytes < block.raw_bytes:
            txn.put(Space.CHORE, key, U64.pack(size))
        else:
            txn.delete(Space.CHORE, key)
            txn.put(Space.CHORE, CompactionTask.DUE.key(last), b"")

    def revisit(self) -> bool:
        """Clean the scheduled blocks again."""
        txn = self._txn
        for task in (CompactionTask.DUE, CompactionTask.NOT_DUE):
            while last := task.next(txn):
                if self._is_spent:
                    return True
                self._clean_again(task, last)
                if task is CompactionTask.NOT_DUE and not self._is_pressed:
                    break
        return False

    def unpin(self) -> bool:
        """Clean the next pinned block again; near a limit, all up to the last one."""
        txn, ends = self._txn, self._ends
        if self.removal.blocks >= self._op.blocks_max:
            return self._is_pressed
        last = CompactionTask.PINNED.next(txn, ends.revisited) or CompactionTask.PINNED.next(txn)
        while last:
            ends.revisited = last
            self._clean_again(CompactionTask.PINNED, last)
            last = CompactionTask.PINNED.next(txn, last) if self._is_pressed else 0
            if self._is_spent:
                break
        return bool(last)

    def _clean_again(self, task: CompactionTask, last: int) -> None:
        ends = self._ends
        self._txn.delete(Space.CHORE, task.key(last))
        self._topics += 1
        if ends.floor < last <= ends.cleaned:
            block_range = block_range_at(self._txn, ends, last)
            if self._is_old(block_range) and last <= self._upto:
                self._visit(block_range, cleans=True)
            else:
                ends.cleaned = block_range.first - 1

    # ------------------------------------------------------------------------- the frontiers

    def sweep(self) -> bool:
        """Clean the blocks that have become old enough, then index the newer ones."""
        ends = self._ends
        for cleans in (True, False):
            for block_range in block_ranges_after(
                self._txn, ends, ends.cleaned if cleans else ends.indexed
            ):
                if block_range.last > self._upto or (cleans and not self._is_old(block_range)):
                    break
                if self._is_spent:
                    return True
                if not self._visit(block_range, cleans=cleans):
                    return False
                ends.indexed = max(ends.indexed, block_range.last)
                ends.watermark = max(ends.watermark, block_range.last)
                if cleans:
                    ends.cleaned = block_range.last
        return False

    def _is_old(self, block_range: BlockRange) -> bool:
        block = block_range.block
        return (
            block is None
            or not block.count
            or block.stored_ms < self._op.before_ms
            or self._is_pressed
        )

    def _is_young(self, block: Block) -> bool:
        op, behind = self._op, self._ends.head - block.last
        bytes_max = min(YOUNG_BYTES_MAX, op.fit_bytes // 4 or YOUNG_BYTES_MAX)
        entries_max = min(YOUNG_ENTRIES_MAX, op.fit_messages // 4 or YOUNG_ENTRIES_MAX)
        return (
            0 < op.young_ms <= block.stored_ms
            and behind <= min(entries_max, YOUNG_BLOCKS_MAX * block.count)
            and behind * self._ends.bytes <= bytes_max * self._ends.messages
            and not self._is_pressed
        )

    def _visit(self, block_range: BlockRange, *, cleans: bool) -> bool:
        """Index a block of the tail, and clean it. False: it is young and needed, so it waits."""
        removal, block = self.removal, block_range.block
        if block is None:
            self._visit_damaged(block_range)
            return True
        matches = self._match(block)
        needed = removal.needed(block, matches)
        if needed and block_range.last > self._ends.indexed:
            if self._is_young(block):
                return False
            for filter_state in needed:
                index.put(self._txn, filter_state, IndexEntry.of(block, matches[filter_state]))
        kept: set[int] = set().union(*needed.values())
        if not cleans or len(kept) == block.count:
            return True
        if pinned := removal.in_flight(block) - kept:
            self._txn.put(Space.CHORE, CompactionTask.PINNED.key(block_range.last), b"")
            kept |= pinned
        if len(kept) < block.count:
            everything = range(block.count)
            going = [at for at in everything if at not in kept] if kept else everything
            removal.mark(block, going, matches, {})
            removal.keep_only(block_range, kept, matches)
        return True

    def _visit_damaged(self, block_range: BlockRange) -> None:
        """A damaged block stays while somebody may need it, who is told when it reads."""
        self._topics += len(self._filter_states.by_id)
        owners = self.removal.owners_of_damaged(block_range)
        for filter_state, index_entry in owners:
            index.put(self._txn, filter_state, index_entry)
        if not owners:
            self.removal.drop_damaged(block_range)
