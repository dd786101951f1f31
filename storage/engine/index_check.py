"""Checks that the filter index agrees with the blocks of the history, as part of ``check``.

A missing index entry would make a subscriber skip a message unnoticed. So each block's entries are
looked up in the index, and each filter's totals and rankings are recomputed.
"""

from collections import Counter
from collections.abc import Iterator
from functools import cache, lru_cache
from itertools import groupby
from typing import Final

from storage.engine.deletion.tasks import CompactionTask
from storage.engine.indexing import index
from storage.engine.indexing.filter_state import FilterState, FilterStates
from storage.outbox.check import missing, surplus
from storage.rows.blocks import Block
from storage.rows.index import OPEN, QOS0, IndexDamaged, IndexEntry, IndexSums, key_of_row
from storage.rows.kv import MAX_OFFSET, ReadTxn, Space
from storage.rows.meta import StoreCounters

ROWS_MAX: Final = 2048
"""How many decoded index rows are cached. Interleaved backlogs need one row for each filter."""


class IndexCheck:
    """Yields a sentence for each fault of the index. Call ``add`` for each intact block, then
    ``totals``."""

    def __init__(self, txn: ReadTxn, counters: StoreCounters, filter_states: FilterStates) -> None:
        self._txn = txn
        self._counters = counters
        self._filter_states = filter_states
        self._slowest = cache(lambda filter_state: filter_state.slowest_reader(txn))
        self._unlisted_through = cache(self._find_unlisted)
        self._row = lru_cache(maxsize=ROWS_MAX)(self._decode)
        self._bounds: dict[int, int] = {}
        self._found: Counter[int] = Counter()

    def add(self, block: Block) -> Iterator[str]:
        """Check that the index lists the needed entries of a block, with the right metadata."""
        if block.first > self._counters.watermark or self._is_unlisted(block):
            return
        for filter_state, positions in self._filter_states.in_block(block).items():
            number = filter_state.id
            try:
                pairs = [
                    (entry, self._look_up(number, entry.offset))
                    for entry in block.index_entries(positions)
                ]
            except IndexDamaged:
                continue  # ``totals`` reports it
            self._found[number] += sum(found is not None for _, found in pairs)
            absent = [
                entry.offset for entry, found in pairs if found is None and not entry.kind & QOS0
            ]
            if any(found is not None and not _agree(entry, found) for entry, found in pairs):
                yield f"the index of filter {number} differs from block {block.first}"
            elif absent and self._slowest(filter_state) < absent[-1] <= self._counters.indexed:
                yield f"the index of filter {number} does not name the block of {block.first}"

    def _is_unlisted(self, block: Block) -> bool:
        """Return whether no index has, or should have, an entry of a block.

        With ``retain_for``, that applies to nearly all blocks.
        """
        for filter_states in self._filter_states.of_topics(block.topics):
            for filter_state in filter_states:
                if block.last > self._unlisted_through(filter_state):
                    return False
        return True

    def _find_unlisted(self, filter_state: FilterState) -> int:
        """Return the offset up to which a filter neither has nor needs index entries."""
        try:
            first, _ = next(index.places(self._txn, filter_state.id, 0), (MAX_OFFSET, 0))
        except IndexDamaged:
            return 0
        return min(first - 1, self._slowest(filter_state))

    def _look_up(self, filter_id: int, offset: int) -> IndexEntry | None:
        """Return the index entry at an offset, or None. Each filter's offsets must ascend. Raises
        IndexDamaged."""
        if offset > self._bounds.get(filter_id, 0):
            row = next(index.rows(self._txn, filter_id, offset - 1), None)
            self._bounds[filter_id] = OPEN if row is None else row.bound
        return self._row(filter_id, self._bounds[filter_id]).get(offset)

    def _decode(self, filter_id: int, bound: int) -> dict[int, IndexEntry]:
        row = next(index.rows(self._txn, filter_id, bound - 1), None)
        return {} if row is None else {entry.offset: entry for entry in row.entries()}

    def totals(self, *, has_seen_all: bool) -> Iterator[str]:
        """Check the sums and ranks of each filter.

        has_seen_all: no block was left out.
        """
        txn, leading = self._txn, Counter[Space]()
        keys = (int.from_bytes(key[:8], "big") for key, _ in txn.scan(Space.FILTER_INDEX))
        for number in [number for number, _ in groupby(keys)]:
            filter_state = self._filter_states.by_id.get(number)
            may_move = filter_state is None or not index.may_rest(filter_state)
            if may_move and txn.get(Space.CHORE, CompactionTask.RELEASE.key(number)) is None:
                yield f"the index rows of filter {number} would never be released"
            try:
                total = verified_sums(txn, number)
            except IndexDamaged:
                has_seen_all = False
                yield f"the index of filter {number} is damaged"
                continue
            if has_seen_all and filter_state and total.messages != self._found[number]:
                found = self._found[number]
                yield f"the index of filter {number} names {total.messages} entries for {found}"
            rows = index.rank_rows(number, total)
            rows |= {
                (Space.QOS0_INDEX, key_of_row(number, row.bound)): b""
                for row in index.rows(txn, number)
                if row.summary.qos0 and row.bound != OPEN
            }
            leading.update(space for space, _ in rows)
            yield from (f"filter {number}: {fault}" for fault in missing(txn, rows))
        if has_seen_all:
            yield from surplus(txn, (Space.RANK, Space.QOS0_INDEX), leading, "filters")


def _agree(entry: IndexEntry, indexed: IndexEntry) -> bool:
    """Compare an entry with its index entry. A damaged body has no known expiry, and is reported
    elsewhere."""
    return entry[:-1] == indexed[:-1] and entry.expires_ms in {0, indexed.expires_ms}


def verified_sums(txn: ReadTxn, filter_id: int) -> IndexSums:
    """Return the sums of a filter. Raises IndexDamaged if they are not those of its entries."""
    first = messages = size = qos0 = 0
    for row in index.rows(txn, filter_id):
        if entries := row.entries():
            own = IndexSums.of(entries)
            first = first or own.first
            messages, size, qos0 = messages + own.messages, size + own.bytes, qos0 + own.qos0
        if row.bound == OPEN and row.summary == IndexSums(
            first, row.summary.last, messages, size, qos0
        ):
            return row.summary
    raise IndexDamaged
