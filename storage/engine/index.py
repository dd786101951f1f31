"""The index by filter: which blocks have entries that a subscriber of a filter still needs.

Most messages are acknowledged within seconds and deleted before they are indexed. Retention indexes
the others (storage.engine.compaction). The blocks above ``Ends.indexed`` are the *tail*.

    FILTER_INDEX  filter id u64, last offset of a block u64 -> ``IndexEntry``; checksum
    CHORE         ``CompactionTask`` u8, filter id or last offset of a block u64
                  -> nothing, or size u64

Rule 1. Up to ``Ends.indexed``, a block has a row for each filter state that needs one of its
        entries.
Rule 2. A filter state with rows has the compaction task RELEASE while its slowest position may have
        moved.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import IntEnum
from struct import Struct
from typing import Final, NamedTuple

from storage.engine.filter_state import FilterState
from storage.rows.blocks import Block
from storage.rows.checksum import checked, with_crc
from storage.rows.kv import U64, U64_U64, ReadTxn, Space, WriteTxn

_INDEX_ENTRY: Final = Struct(">HHQ")
_TASK: Final = Struct(">BQ")


class IndexEntry(NamedTuple):
    """The entries of a filter state in the block that ends at ``last``.

    lowest, highest: their offsets, stored as u16 distances from ``last``.
    size: u64 (storage.rows.blocks). 0 = unknown, because the block or this row is damaged.
    """

    last: int
    lowest: int
    highest: int
    size: int

    @classmethod
    def of(cls, block: Block, positions: Sequence[int]) -> IndexEntry:
        """Describe these entries of a block."""
        offsets = block.offsets
        return cls(block.last, offsets[positions[0]], offsets[positions[-1]], block.size(positions))

    @classmethod
    def unknown(cls, last: int) -> IndexEntry:
        """Stand for any entries of a block."""
        return cls(last, last, last, 0)


def _unpack(filter_id: int, last: int, raw: bytes) -> IndexEntry:
    packed = checked(raw, filter_id ^ last, _INDEX_ENTRY)
    if packed is None:
        return IndexEntry.unknown(last)
    lowest, highest, size = _INDEX_ENTRY.unpack_from(packed)
    return IndexEntry(last, last - lowest, last - highest, size)


def index_entries(
    txn: ReadTxn, filter_id: int, after: int = 0, *, reverse: bool = False
) -> Iterator[IndexEntry]:
    """Yield the index entries of a filter state that have entries above an offset."""
    start, stop = U64_U64.pack(filter_id, after + 1), U64.pack(filter_id + 1)
    for key, raw in txn.scan(Space.FILTER_INDEX, start, stop, reverse=reverse):
        index_entry = _unpack(filter_id, int.from_bytes(key[8:], "big"), raw)
        if index_entry.highest > after:
            yield index_entry


def is_indexed(txn: ReadTxn, filter_state: FilterState) -> bool:
    """Return whether a filter state has rows."""
    if filter_state.is_indexed is None:
        filter_state.is_indexed = any(index_entries(txn, filter_state.id))
    return filter_state.is_indexed


def index_entry_in(txn: ReadTxn, filter_state: FilterState, last: int) -> IndexEntry | None:
    """Return the share of a filter state in the block that ends at ``last``."""
    if not is_indexed(txn, filter_state):
        return None
    raw = txn.get(Space.FILTER_INDEX, U64_U64.pack(filter_state.id, last))
    return None if raw is None else _unpack(filter_state.id, last, raw)


def put(txn: WriteTxn, filter_state: FilterState, index_entry: IndexEntry) -> None:
    """Add or replace a row."""
    if filter_state.online and not is_indexed(txn, filter_state):
        txn.put(Space.CHORE, CompactionTask.RELEASE.key(filter_state.id), b"")
    last, lowest, highest, size = index_entry
    packed = _INDEX_ENTRY.pack(last - lowest, last - highest, size)
    txn.put(
        Space.FILTER_INDEX,
        U64_U64.pack(filter_state.id, last),
        with_crc(packed, filter_state.id ^ last),
    )
    filter_state.is_indexed = True


def delete(txn: WriteTxn, filter_state: FilterState, last: int) -> None:
    """Delete a row."""
    txn.delete(Space.FILTER_INDEX, U64_U64.pack(filter_state.id, last))
    filter_state.is_indexed = None


def watch(txn: WriteTxn, filter_state: FilterState) -> None:
    """Keep rule 2 for a filter state that gets an online subscriber."""
    if not filter_state.online and is_indexed(txn, filter_state):
        txn.put(Space.CHORE, CompactionTask.RELEASE.key(filter_state.id), b"")


class CompactionTask(IntEnum):
    """Work that retention has yet to do. It is stored, so that it survives a restart."""

    RELEASE = 0
    """A filter state: delete the rows that its slowest subscriber has passed."""
    DUE = 1
    """A block with enough released entries to be worth rewriting."""
    NOT_DUE = 2
    """A block with few released entries. The value is their size."""
    PINNED = 3
    """A block with an entry that is in flight, and that no filter needs."""

    def key(self, number: int) -> bytes:
        """Return the key for a filter state or a block."""
        return _TASK.pack(self, number)

    def next(self, txn: ReadTxn, after: int = 0) -> int:
        """Return the first filter state or block above ``after`` with this compaction task, 0 =
        there is none."""
        row = next(txn.scan(Space.CHORE, self.key(after + 1), bytes((self + 1,))), None)
        return 0 if row is None else int.from_bytes(row[0][1:], "big")
