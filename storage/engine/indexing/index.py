"""The index lists each filter's queued messages, so that a subscriber need not search the whole
history.

Most messages are acknowledged within seconds, and deleted before they are indexed. Compaction
indexes the others. Up to ``StoreCounters.indexed``, a filter has an index entry for each message
that its slowest subscriber has not passed, unless nobody needs the message
(storage.engine.deletion.unneeded). An index entry is deleted with its message, or is *released*
when the slowest subscriber has passed it. A filter's RELEASE task makes compaction check for such
entries.

``storage.rows.index`` has the layout of the rows. Each filter's last row, the *open* row, receives
new entries. Two more key spaces speed up searches:

    RANK        ``Measure`` u8, value u64, filter id u64 -> nothing
    QOS0_INDEX  the key of an index row -> nothing

RANK sorts the indexed filters by each *measure* of their backlog, such as its size or age, so that
the largest backlogs are found without examining the others. QOS0_INDEX lists the rows with QoS 0
entries, except open rows, so that a few such entries are found among millions.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import IntEnum
from itertools import batched, chain, islice
from operator import attrgetter
from struct import Struct
from typing import Final

from storage.engine.deletion.tasks import CompactionTask
from storage.engine.indexing.filter_state import FilterState
from storage.rows.index import (
    OPEN,
    QOS0,
    IndexDamaged,
    IndexEntry,
    IndexRow,
    IndexSums,
    count_entries,
    key_of_row,
    pack_entries,
    unpack_entries,
)
from storage.rows.kv import U64, ReadTxn, Rows, Space, WriteTxn, replace_rows

RESTING_MAX: Final = 16
"""A filter with more online subscribers always keeps its RELEASE task. Some subscriber is then
likely to advance, and checking the filter is cheaper than tracking each subscriber."""
OPEN_ENTRIES_MAX: Final = 33
"""The open row is written for each addition, so it stays within what SQLite keeps in one page."""
ROW_ENTRIES_MAX: Final = 144
"""Any other row fills a page at most."""

_RANK: Final = Struct(">BQQ")
_OFFSET: Final = attrgetter("offset")


class Measure(IntEnum):
    """What filters are ranked by. All values but OLDEST are ``rounded``."""

    MESSAGES = 0
    BYTES = 1
    QOS0 = 2
    OLDEST = 3


def rounded(amount: int) -> int:
    """Round up by a quarter at most, so that a growing backlog seldom changes its rank."""
    return amount | (1 << max(amount.bit_length() - 3, 0)) - 1


def _ranks(total: IndexSums) -> tuple[int, ...]:
    """Return the value of each measure; none for a filter without index entries."""
    if not total.messages:
        return ()
    return rounded(total.messages), rounded(total.bytes), rounded(total.qos0), total.first


def rank_rows(filter_id: int, total: IndexSums) -> Rows:
    """Return the RANK rows of a filter with these sums."""
    return {
        (Space.RANK, _RANK.pack(measure, value, filter_id)): b""
        for measure, value in enumerate(_ranks(total))
        if value
    }


def ranked(txn: ReadTxn, measure: Measure) -> Iterator[tuple[int, int]]:
    """Yield (value, filter id): the largest backlogs first, or the oldest."""
    start, stop = bytes((measure,)), bytes((measure + 1,))
    for key, _ in txn.scan(Space.RANK, start, stop, reverse=measure is not Measure.OLDEST):
        yield int.from_bytes(key[1:9], "big"), int.from_bytes(key[9:], "big")


def rows(
    txn: ReadTxn, filter_id: int, after: int = 0, *, reverse: bool = False
) -> Iterator[IndexRow]:
    """Yield the rows of a filter that may have entries above an offset. Raises IndexDamaged."""
    start, stop = key_of_row(filter_id, after + 1), U64.pack(filter_id + 1)
    for key, raw in txn.scan(Space.FILTER_INDEX, start, stop, reverse=reverse):
        yield IndexRow.unpack(filter_id, int.from_bytes(key[8:], "big"), raw)


def places(txn: ReadTxn, filter_id: int, after: int) -> Iterator[tuple[int, int]]:
    """Yield a filter's entries above ``after``, as (offset, distance from the block's first
    offset).

    Raises IndexDamaged.
    """
    for row in rows(txn, filter_id, after):
        yield from islice(row.places(), row.count_through(after), None)


def qos0_entries(txn: ReadTxn, filter_id: int, after: int) -> Iterator[IndexEntry]:
    """Yield the index entries with QoS 0 above an offset. Raises IndexDamaged."""
    named = txn.scan(Space.QOS0_INDEX, key_of_row(filter_id, after + 1), U64.pack(filter_id + 1))
    for bound in chain((int.from_bytes(key[8:], "big") for key, _ in named), [OPEN]):
        if (raw := txn.get(Space.FILTER_INDEX, key_of_row(filter_id, bound))) is not None:
            row = IndexRow.unpack(filter_id, bound, raw)
            if row.summary.qos0:
                yield from (entry for entry in row.entries_after(after) if entry.kind & QOS0)


def last_offset(txn: ReadTxn, filter_id: int) -> int:
    """Return an offset above which a filter has no index entry."""
    try:
        return next((row.summary.last for row in rows(txn, filter_id, OPEN - 1)), 0)
    except IndexDamaged:
        return OPEN


def estimate_after(txn: ReadTxn, filter_id: int, offset: int) -> int:
    """Return how many index entries of a filter lie above an offset, if they are spread evenly."""
    try:
        total = next((row.summary for row in rows(txn, filter_id, OPEN - 1)), IndexSums())
    except IndexDamaged:
        return 0
    width = total.last - total.first + 1
    return total.messages * min(max(total.last - offset, 0), width) // width


def is_indexed(txn: ReadTxn, filter_state: FilterState) -> bool:
    """Return whether a filter has index entries."""
    if filter_state.is_indexed is None:
        open_row = txn.get(Space.FILTER_INDEX, key_of_row(filter_state.id, OPEN))
        filter_state.is_indexed = open_row is not None
    return filter_state.is_indexed


def may_rest(filter_state: FilterState) -> bool:
    """Return whether compaction may delete a filter's RELEASE task after finding nothing to
    release."""
    return len(filter_state.online or ()) <= RESTING_MAX


def watch(txn: WriteTxn, filter_state: FilterState) -> None:
    """Ensure that an indexed filter has a RELEASE task. Call when a subscriber changes or comes
    online."""
    if may_rest(filter_state) and is_indexed(txn, filter_state):
        CompactionTask.RELEASE.add(txn, filter_state.id)


def forget(txn: WriteTxn, filter_state: FilterState) -> None:
    """Delete a filter's whole index, without decoding the rows, which may be damaged."""
    packed_id = U64.pack(filter_state.id)
    for space in (Space.FILTER_INDEX, Space.QOS0_INDEX):
        for key, _ in list(txn.scan(space, packed_id, U64.pack(filter_state.id + 1))):
            txn.delete(space, key)
    for key in [key for key, _ in txn.scan(Space.RANK) if key.endswith(packed_id)]:
        txn.delete(Space.RANK, key)
    filter_state.is_indexed, filter_state.first_indexed = False, 0


class FilterIndex:
    """The index of one filter while it is changed. Call ``save`` at the end.

    The constructor and all methods raise IndexDamaged.
    """

    def __init__(self, txn: WriteTxn, filter_state: FilterState) -> None:
        self._txn = txn
        self._state = filter_state
        self._id = filter_state.id
        raw = None
        if filter_state.is_indexed is not False:
            raw = txn.get(Space.FILTER_INDEX, key_of_row(self._id, OPEN))
        empty = IndexRow(OPEN, IndexSums(), b"")
        self._stored = empty if raw is None else IndexRow.unpack(self._id, OPEN, raw)
        self._open = self._stored.packed
        self._first, self._last, self._messages, self._bytes, self._qos0, _, _ = (
            self._stored.summary
        )

    @property
    def first(self) -> int:
        """The lowest indexed offset, or 0 if the index is empty."""
        return self._first

    def add(self, entries: Sequence[IndexEntry]) -> None:
        """Add entries, in ascending order. Those that are there already stay as they are."""
        known = bisect_right(entries, self._last, key=_OFFSET)
        if known:  # blocks are indexed again after a position has gone back
            self._change(entries[:known], _merged)
            entries = entries[known:]
        if entries:
            self._open += pack_entries(entries)
            self._count(entries, 1)
            self._first = self._first or entries[0].offset
            self._last = entries[-1].offset

    def remove(self, unwanted: Iterable[int]) -> None:
        """Remove the entries with these offsets, if they are there."""
        indexed = sorted(offset for offset in unwanted if self._first <= offset <= self._last)
        if indexed:
            self._change([IndexEntry(offset) for offset in indexed], _without)

    def release(self, through: int, limit: int) -> list[int]:
        """Remove entries up to an offset, about ``limit`` at most. Returns their offsets."""
        released: list[int] = []
        while 0 < self._first <= through and len(released) < limit:
            row = self._row_with(self._first)
            if row.bound <= through and row.bound != OPEN:
                released += row.offsets()
                self._delete(row)
            else:
                entries = row.entries()
                passed = bisect_right(entries, through, key=_OFFSET)
                released += map(_OFFSET, entries[:passed])
                self._replace(row, entries, entries[passed:])
            self._find_first()
        return released

    def save(self) -> None:
        """Write the open row and the ranks, if they have changed."""
        txn, before = self._txn, self._stored
        if count_entries(self._open) > OPEN_ENTRIES_MAX:
            self._put_rows(unpack_entries(self._open))
            self._open = b""
        total = IndexSums(self._first, self._last, self._messages, self._bytes, self._qos0)
        self._state.is_indexed, self._state.first_indexed = total.messages > 0, total.first
        self._state.has_qos0 = total.qos0 > 0
        if (total, self._open) == (before.summary, before.packed):
            return
        if total.messages:
            value = IndexRow(OPEN, total, self._open).pack(self._id)
            txn.put(Space.FILTER_INDEX, key_of_row(self._id, OPEN), value)
        else:
            txn.delete(Space.FILTER_INDEX, key_of_row(self._id, OPEN))
        if _ranks(total) != _ranks(before.summary):
            replace_rows(txn, rank_rows(self._id, before.summary), rank_rows(self._id, total))
        if self._state.online and not before.summary.messages:
            CompactionTask.RELEASE.add(txn, self._id)

    def _change(
        self,
        changes: Sequence[IndexEntry],
        apply: Callable[[list[IndexEntry], Sequence[IndexEntry]], list[IndexEntry]],
    ) -> None:
        """Apply to each row the changes that lie in its range."""
        done = 0
        while done < len(changes):
            row = self._row_with(changes[done].offset)
            end = bisect_right(changes, row.bound, key=_OFFSET)
            entries = row.entries()
            changed = apply(entries, changes[done:end])
            if len(changed) != len(entries):
                self._replace(row, entries, changed)
            done = end
        self._find_first()

    def _row_with(self, offset: int) -> IndexRow:
        """Return the row that has, or would have, an offset."""
        start, stop = key_of_row(self._id, offset), key_of_row(self._id, OPEN)
        for key, raw in self._txn.scan(Space.FILTER_INDEX, start, stop):
            return IndexRow.unpack(self._id, int.from_bytes(key[8:], "big"), raw)
        return IndexRow(OPEN, IndexSums(), self._open)

    def _find_first(self) -> None:
        self._first = next(self._row_with(0).offsets(), 0)
        if not self._first:  # the sums are wrong if a row is missing
            self._messages = self._bytes = self._qos0 = 0

    def _replace(self, row: IndexRow, old: list[IndexEntry], new: list[IndexEntry]) -> None:
        if row.bound == OPEN:
            self._count(old, -1)
            self._open = pack_entries(new)
        else:
            self._delete(row)
            self._put_rows(new)
        self._count(new, 1)

    def _delete(self, row: IndexRow) -> None:
        """Delete a row and subtract its sums. Not for the open row, whose sums cover the whole
        filter."""
        self._messages -= row.summary.messages
        self._bytes -= row.summary.bytes
        self._qos0 -= row.summary.qos0
        self._check_sums()
        self._txn.delete(Space.FILTER_INDEX, key_of_row(self._id, row.bound))
        if row.summary.qos0:
            self._txn.delete(Space.QOS0_INDEX, key_of_row(self._id, row.bound))

    def _put_rows(self, entries: list[IndexEntry]) -> None:
        for some in batched(entries, ROW_ENTRIES_MAX, strict=False):
            row = IndexRow(some[-1].offset, IndexSums.of(some), pack_entries(some))
            self._txn.put(Space.FILTER_INDEX, key_of_row(self._id, row.bound), row.pack(self._id))
            if row.summary.qos0:
                self._txn.put(Space.QOS0_INDEX, key_of_row(self._id, row.bound), b"")

    def _count(self, entries: Sequence[IndexEntry], sign: int) -> None:
        self._messages += sign * len(entries)
        for _, _, size, kind, _, _ in entries:
            self._bytes += sign * size
            if kind & QOS0:
                self._qos0 += sign
        self._check_sums()

    def _check_sums(self) -> None:
        if min(self._messages, self._bytes, self._qos0) < 0:
            raise IndexDamaged  # the open row has gone missing


def _merged(entries: list[IndexEntry], more: Sequence[IndexEntry]) -> list[IndexEntry]:
    return sorted({entry.offset: entry for entry in (*more, *entries)}.values())


def _without(entries: list[IndexEntry], gone: Sequence[IndexEntry]) -> list[IndexEntry]:
    unwanted = set(map(_OFFSET, gone))
    return [entry for entry in entries if entry.offset not in unwanted]
