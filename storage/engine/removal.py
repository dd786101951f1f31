"""Deletes entries anywhere in the history. The others keep their offsets.

Rule 1. Index, filter states, marks and floor change in the transaction that deletes.
Rule 2. An entry that has QoS 0, or has expired, is no loss to anybody.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from functools import cached_property
from itertools import chain
from operator import itemgetter
from typing import TypeAlias

from storage.api import BLOCK_ENTRIES_MAX, HISTORY_CLIENT_ID, Erase, Loss
from storage.engine import index, marks
from storage.engine.block_ranges import BlockRange, block_range_at
from storage.engine.filter_state import BUCKET, FilterState, in_flight_offline
from storage.engine.history import WriterState
from storage.engine.index import IndexEntry
from storage.engine.records import subscriptions_by_name
from storage.rows.blocks import Block, encode_sparse
from storage.rows.kv import U64, Space, WriteTxn

Matches: TypeAlias = dict[FilterState, list[int]]
"""The positions in a block of the entries of each filter state."""


class Removal:
    """The deletions of one operation, during which no consumer moves. Call ``close`` at its end.

    now_ms: entries that have expired by then are no loss. blocks: how many were changed.
    """

    def __init__(self, txn: WriteTxn, history: WriterState, now_ms: int = 0) -> None:
        self._txn = txn
        self._history = history
        self._ends = history.ends
        self._now_ms = now_ms
        self._slowest: dict[FilterState, int] = {}
        self._buckets: set[int] = set()
        self._marks: marks.Marks = {}
        self.blocks = 0

    def close(self) -> None:
        """Store the marks."""
        marks.add(self._txn, self._ends, self._marks)

    # ------------------------------------------------------------------------- who needs what

    def slowest(self, filter_state: FilterState) -> int:
        """See ``FilterState.slowest``."""
        found = self._slowest.get(filter_state)
        if found is None:
            found = self._slowest[filter_state] = filter_state.slowest(self._txn)
        return found

    def needed(self, block: Block, matches: Matches) -> Matches:
        """Return those of the matches that a subscriber has not passed."""
        offsets = block.offsets
        return {
            filter_state: positions[bisect_left(positions, bisect_right(offsets, slowest)) :]
            for filter_state, positions in matches.items()
            if (slowest := self.slowest(filter_state)) < offsets[positions[-1]]
        }

    def is_passed(self, block: Block, topics: set[bytes]) -> bool:
        """Return whether all subscribers have passed a block, and no filter state keeps track of
        it. That is the usual case, and needs no look at single entries."""
        filter_states = set(chain.from_iterable(self._history.filter_states.of_topics(topics)))
        return filter_states.isdisjoint(self._followed) and all(
            self.slowest(filter_state) >= block.last
            and not index.is_indexed(self._txn, filter_state)
            for filter_state in filter_states
        )

    def in_flight(self, block: Block) -> set[int]:
        """Return the positions of the entries that are in flight to any consumer."""
        for bucket in {block.first // BUCKET, block.last // BUCKET} - self._buckets:
            self._buckets.add(bucket)
            self._in_flight.update(in_flight_offline(self._txn, bucket))
        offsets = block.offsets
        return {bisect_left(offsets, offset) for offset in self._in_flight.intersection(offsets)}

    @cached_property
    def _in_flight(self) -> set[int]:
        return set(self._history.journal.in_flight())

    @cached_property
    def _followed(self) -> set[FilterState]:
        subs = subscriptions_by_name(self._txn, HISTORY_CLIENT_ID)
        return {filter_state for filter_state, _ in self._history.filter_states.of(subs)}

    def owners_of_damaged(self, block_range: BlockRange) -> list[tuple[FilterState, IndexEntry]]:
        """Return the filter states that may need an entry of a damaged block. It looks at all."""
        found: list[tuple[FilterState, IndexEntry]] = []
        for filter_state in self._history.filter_states.match(b""):
            for index_entry in index.index_entries(
                self._txn, filter_state.id, block_range.first - 1
            ):
                if index_entry.last > block_range.last:
                    break
                found.append((filter_state, index_entry))
            if max(self._ends.indexed, self.slowest(filter_state)) < block_range.last:
                found.append((filter_state, IndexEntry.unknown(block_range.last)))
        return found

    # ------------------------------------------------------------------------------- deleting

    def mark(self, block: Block, going: Sequence[int], matches: Matches, needed: Matches) -> None:
        """Note the loss of these entries. needed: those that filter states may have needed."""
        marks.merge_into(self._marks, block.last_promised(going, self._now_ms))
        losers = needed | {one: matches[one] for one in self._followed if one in matches}
        is_going = set(going).__contains__ if losers else None
        for filter_state, positions in losers.items():
            if lost := block.last_promised(list(filter(is_going, positions)), self._now_ms):
                filter_state.lose(self._txn, Loss(*max(lost.items(), key=itemgetter(1))))

    def keep_only(self, block_range: BlockRange, kept: Iterable[int], matches: Matches) -> None:
        """Delete all other entries of a sound block."""
        txn, ends, block = self._txn, self._ends, block_range.block
        assert block is not None, "it is sound"
        staying = set(kept)
        for filter_state, positions in matches.items():
            if filter_state.is_indexed is False or staying.issuperset(positions):
                continue
            if index.index_entry_in(txn, filter_state, block_range.last) is None:
                continue
            if left := [position for position in positions if position in staying]:
                index.put(txn, filter_state, IndexEntry.of(block, left))
            else:
                index.delete(txn, filter_state, block_range.last)
        self._take_out(block_range, block.count - len(staying))
        if not staying:
            self._leave_gap(block_range, block.stored_ms)
            return
        self._history.put_block(txn, block_range.first, block.keeping(sorted(staying)))
        if block_range.first <= ends.floor + 1:
            ends.floor = block.offsets[min(staying)] - 1

    def drop_damaged(self, block_range: BlockRange) -> None:
        """Delete a damaged block. Nobody knows its topics."""
        for filter_state, index_entry in self.owners_of_damaged(block_range):
            filter_state.lose(self._txn, Loss(b"", index_entry.highest))
            index.delete(self._txn, filter_state, index_entry.last)
        for filter_state in self._followed:
            filter_state.lose(
                self._txn, Loss(b"", min(block_range.last, self.slowest(filter_state)))
            )
        self._ends.coarse = max(self._ends.coarse, block_range.last)
        self._take_out(
            block_range, min(block_range.last - block_range.first + 1, BLOCK_ENTRIES_MAX)
        )
        self._leave_gap(block_range, 0)

    def _take_out(self, block_range: BlockRange, messages: int) -> None:
        # also before a rewrite: a database merges thin pages only when a row is deleted
        self._delete_row(block_range)
        self._ends.messages = max(self._ends.messages - messages, 0)
        self._ends.watermark = max(self._ends.watermark, block_range.last)
        self.blocks += 1

    def _delete_row(self, block_range: BlockRange) -> None:
        if self._txn.delete(Space.HISTORY, U64.pack(block_range.first)):
            self._ends.blocks -= 1
            self._ends.bytes -= len(block_range.raw)

    def _leave_gap(self, block_range: BlockRange, stored_ms: int) -> None:
        """Raise the floor, or cover a deleted block and its empty neighbours with one row."""
        txn, ends = self._txn, self._ends
        first, last = block_range.first, block_range.last
        if last < ends.watermark and (gap := self._take_gap(last + 1)):
            last = gap.last
        if first > ends.floor + 1 and (gap := self._take_gap(first - 1)):
            first, stored_ms = gap.first, gap.stored_ms
        if first > ends.floor + 1:
            self._history.put_block(txn, first, encode_sparse(first, last, (), stored_ms))
        else:
            ends.floor = last

    def _take_gap(self, offset: int) -> Block | None:
        """Delete the block with an offset and return it, if it is empty."""
        block_range = block_range_at(self._txn, self._ends, offset)
        if block_range.block is None or block_range.block.count:
            return None
        self._delete_row(block_range)
        return block_range.block


def erase(txn: WriteTxn, history: WriterState, op: Erase) -> int:
    """See storage.api.Erase."""
    ends, removal = history.ends, Removal(txn, history)
    unwanted, before = set(op.offsets), ends.messages
    done = 0
    for offset in op.offsets:
        if not max(done, ends.floor) < offset <= ends.head:
            continue
        block_range = block_range_at(txn, ends, offset)
        done, block = block_range.last, block_range.block
        if block is None or unwanted.isdisjoint(block.offsets):
            continue
        going = [position for position, one in enumerate(block.offsets) if one in unwanted]
        matches = history.filter_states.in_block(block)
        if op.is_marked:
            removal.mark(block, going, matches, removal.needed(block, matches))
        removal.keep_only(block_range, set(range(block.count)).difference(going), matches)
    removal.close()
    return before - ends.messages
