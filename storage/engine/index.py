"""The index by filter: which blocks have entries that a subscriber of a filter still needs.

Most messages are acknowledged within seconds and deleted before they are indexed. Retention indexes
the others (storage.engine.compaction). The blocks above ``Ends.indexed`` are the *tail*.

    FILTER_INDEX  account id u64, last offset of a block u64 -> ``IndexEntry``; checksum
    CHORE         ``CompactionTask`` u8, account id or last offset of a block u64
                  -> nothing, or size u64

Rule 1. Up to ``Ends.indexed``, a block has a row for each account that needs one of its entries.
Rule 2. An account with rows has the chore RELEASE while its slowest position may have moved.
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

_SHARE: Final = Struct(">HHQ")
_CHORE: Final = Struct(">BQ")


class IndexEntry(NamedTuple):
    """The entries of an account in the block that ends at ``last``.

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


def _unpack(account_id: int, last: int, raw: bytes) -> IndexEntry:
    packed = checked(raw, account_id ^ last, _SHARE)
    if packed is None:
        return IndexEntry.unknown(last)
    lowest, highest, size = _SHARE.unpack_from(packed)
    return IndexEntry(last, last - lowest, last - highest, size)


def shares(
    txn: ReadTxn, account_id: int, after: int = 0, *, reverse: bool = False
) -> Iterator[IndexEntry]:
    """Yield the shares of an account that have entries above an offset."""
    start, stop = U64_U64.pack(account_id, after + 1), U64.pack(account_id + 1)
    for key, raw in txn.scan(Space.FILTER_INDEX, start, stop, reverse=reverse):
        share = _unpack(account_id, int.from_bytes(key[8:], "big"), raw)
        if share.highest > after:
            yield share


def is_indexed(txn: ReadTxn, account: FilterState) -> bool:
    """Return whether an account has rows."""
    if account.is_indexed is None:
        account.is_indexed = any(shares(txn, account.id))
    return account.is_indexed


def share_in(txn: ReadTxn, account: FilterState, last: int) -> IndexEntry | None:
    """Return the share of an account in the block that ends at ``last``."""
    if not is_indexed(txn, account):
        return None
    raw = txn.get(Space.FILTER_INDEX, U64_U64.pack(account.id, last))
    return None if raw is None else _unpack(account.id, last, raw)


def put(txn: WriteTxn, account: FilterState, share: IndexEntry) -> None:
    """Add or replace a row."""
    if account.active and not is_indexed(txn, account):
        txn.put(Space.CHORE, CompactionTask.RELEASE.key(account.id), b"")
    last, lowest, highest, size = share
    packed = _SHARE.pack(last - lowest, last - highest, size)
    txn.put(Space.FILTER_INDEX, U64_U64.pack(account.id, last), with_crc(packed, account.id ^ last))
    account.is_indexed = True


def delete(txn: WriteTxn, account: FilterState, last: int) -> None:
    """Delete a row."""
    txn.delete(Space.FILTER_INDEX, U64_U64.pack(account.id, last))
    account.is_indexed = None


def watch(txn: WriteTxn, account: FilterState) -> None:
    """Keep rule 2 for an account that gets an active subscriber."""
    if not account.active and is_indexed(txn, account):
        txn.put(Space.CHORE, CompactionTask.RELEASE.key(account.id), b"")


class CompactionTask(IntEnum):
    """Work that retention has yet to do. It is stored, so that it survives a restart."""

    RELEASE = 0
    """An account: delete the rows that its slowest subscriber has passed."""
    RIPE = 1
    """A block with enough released entries to be worth rewriting."""
    UNRIPE = 2
    """A block with few released entries. The value is their size."""
    PINNED = 3
    """A block with an entry that is in flight, and that no filter needs."""

    def key(self, number: int) -> bytes:
        """Return the key for an account or a block."""
        return _CHORE.pack(self, number)

    def next(self, txn: ReadTxn, after: int = 0) -> int:
        """Return the first account or block above ``after`` with this chore, 0 = there is none."""
        row = next(txn.scan(Space.CHORE, self.key(after + 1), bytes((self + 1,))), None)
        return 0 if row is None else int.from_bytes(row[0][1:], "big")
