"""Encodes the rows of the index, which lists each filter's queued messages. Numbers are big-endian.

    key    filter id u64, offset u64: of the last index entry in the row, or OPEN
    value  summary: u64 first offset, u64 last offset, u64 messages, u64 bytes, u64 messages with
                    QoS 0, u64 earliest expires_ms (0 = none expires), u8 all kinds or-ed together
           index entries, 27 bytes each: u64 offset, u16 distance, u32 bytes, u8 kind, u32 CRC-32 of
                    the origin, u64 expires_ms
           checksum

Each filter with index entries has one *open* row, which comes last and takes new entries. Its
summary is that of the whole filter. The summary of any other row is that of the row alone.

An entry's *distance* is its offset minus the first offset of its block, and so gives the block's
key. The *origin* is the client id of the publisher, which No Local needs.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import reduce
from itertools import starmap
from operator import or_
from struct import Struct
from typing import Final, NamedTuple

from storage.rows.checksum import checked, with_crc
from storage.rows.kv import MAX_OFFSET, U64, U64_U64

OPEN: Final = MAX_OFFSET

QOS0: Final = 1
"""IndexEntry.kind: the message has QoS 0."""
REPLACEABLE: Final = 2
"""IndexEntry.kind: a later message of its topic supersedes the message."""
UNKNOWN: Final = 4
"""IndexEntry.kind: the entry stands for a damaged block, which may have had matching messages."""

_SUMMARY: Final = Struct(">6QB")
_ENTRY: Final = Struct(">QHIBIQ")
_OFFSET: Final = Struct(f">Q{_ENTRY.size - 8}x")
_PLACE: Final = Struct(f">QH{_ENTRY.size - 10}x")
_SIZE: Final = Struct(f">10xIB{_ENTRY.size - 15}x")
_ORIGIN: Final = Struct(">I")


class IndexDamaged(Exception):
    """A row of the index is damaged. The index can be rebuilt from the blocks."""


class IndexEntry(NamedTuple):
    """The location of one message, and the metadata needed for counting backlogs.

    distance: the offset minus the block's first offset, which is the block's key.
    bytes: the size of the message in its block.
    kind: any of QOS0 and REPLACEABLE; or UNKNOWN.
    origin: CRC-32 of the publisher's client id, for No Local.
    expires_ms: when the message expires, or 0 for never.
    """

    offset: int
    distance: int = 0
    bytes: int = 0
    kind: int = 0
    origin: int = 0
    expires_ms: int = 0


class IndexSums(NamedTuple):
    """The summary of a non-empty sequence of index entries, or zeros. The module docstring lists
    the fields."""

    first: int = 0
    last: int = 0
    messages: int = 0
    bytes: int = 0
    qos0: int = 0
    expires_ms: int = 0
    kinds: int = 0

    @classmethod
    def of(cls, entries: Sequence[IndexEntry]) -> IndexSums:
        """Summarize a non-empty sequence of entries."""
        offsets, _, sizes, kinds, _, deadlines = zip(*entries, strict=True)
        return cls(
            offsets[0],
            offsets[-1],
            len(offsets),
            sum(sizes),
            kinds.count(QOS0) + kinds.count(QOS0 | REPLACEABLE),
            min(filter(None, deadlines), default=0),
            reduce(or_, set(kinds)),
        )


class IndexRow(NamedTuple):
    """One row of the index.

    bound: the offset in the row's key.
    packed: the row's index entries, in order.
    """

    bound: int
    summary: IndexSums
    packed: bytes

    @classmethod
    def unpack(cls, filter_id: int, bound: int, raw: bytes) -> IndexRow:
        """Decode a row. Raises IndexDamaged."""
        packed = checked(raw, filter_id ^ bound, _SUMMARY)
        if packed is None or (len(packed) - _SUMMARY.size) % _ENTRY.size:
            raise IndexDamaged
        return cls(bound, IndexSums._make(_SUMMARY.unpack_from(packed)), packed[_SUMMARY.size :])

    def pack(self, filter_id: int) -> bytes:
        """Return the value of the row."""
        return with_crc(_SUMMARY.pack(*self.summary) + self.packed, filter_id ^ self.bound)

    def entries(self) -> list[IndexEntry]:
        """Decode its index entries."""
        return unpack_entries(self.packed)

    def entries_after(self, offset: int) -> Iterator[IndexEntry]:
        """Decode its index entries above an offset, each when it is asked for."""
        rest = _ENTRY.iter_unpack(self.packed[self.count_through(offset) * _ENTRY.size :])
        return (tuple.__new__(IndexEntry, fields) for fields in rest)

    def count_through(self, offset: int) -> int:
        """Return how many of its index entries are at or below an offset."""
        packed, wanted = self.packed, U64.pack(offset)
        if wanted < packed[: U64.size]:
            return 0
        starts = range(0, len(packed), _ENTRY.size)
        return bisect_right(starts, wanted, key=lambda at: packed[at : at + U64.size])

    def qos0_bytes(self) -> int:
        """Return the bytes of its entries with QoS 0."""
        return sum(size for size, kind in _SIZE.iter_unpack(self.packed) if kind & QOS0)

    def offsets(self) -> Iterator[int]:
        """Decode the offsets of its index entries."""
        return (offset for (offset,) in _OFFSET.iter_unpack(self.packed))

    def places(self) -> Iterator[tuple[int, int]]:
        """Decode the offset and the distance of each index entry."""
        return _PLACE.iter_unpack(self.packed)

    def may_be_from(self, origin: int) -> bool:
        """Return whether one of its entries may have this origin."""
        return _ORIGIN.pack(origin) in self.packed


def key_of_row(filter_id: int, bound: int) -> bytes:
    """Return the key of a row."""
    return U64_U64.pack(filter_id, bound)


def pack_entries(entries: Sequence[IndexEntry]) -> bytes:
    """Encode index entries."""
    return b"".join(starmap(_ENTRY.pack, entries))


def unpack_entries(packed: bytes) -> list[IndexEntry]:
    """Decode index entries."""
    new = tuple.__new__  # a named tuple's own constructors are Python functions
    return [new(IndexEntry, fields) for fields in _ENTRY.iter_unpack(packed)]


def count_entries(packed: bytes) -> int:
    """Return the number of encoded index entries."""
    return len(packed) // _ENTRY.size
