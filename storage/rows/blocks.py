"""Encodes and decodes the blocks of the history, and single messages such as wills.

A block has the entries of one commit, at most BLOCK_ENTRIES_MAX and about BLOCK_BYTES_MAX. Its key
is its first offset. An entry's *origin* is the client id of its publisher. All numbers are
big-endian.

    +0   u8   flags: 2 = sparse: entries were deleted
    +1   u16  entries, 1..512; a sparse block may have none
    +3   u64  stored_ms
    +11  u32  names_bytes
    +15  u32  crc: CRC-32 of bytes 0..14 and all up to the bodies, begun with the first offset
    +19  names, one after the other: u16 length, bytes. Topics and origins, each once.
    ...  table, one row of 13 bytes for each entry:
         +0   u32  body_bytes
         +4   u32  crc: CRC-32 of the body
         +8   u8   bits: 0-1 QoS, 2, 3 and 6 Entry.flags, 4 has expires_ms, 5 has properties
         +9   u16  topic: number of the name
         +11  u16  origin: number of the name, 0xffff = none
    ...  if it is sparse: u64 how many offsets it covers, then for each entry u16 its distance from
         the first offset
    ...  bodies, one after the other:
         u64 expires_ms if bit 4; u32 length and properties if bit 5; payload

A flipped bit in a body damages its entry; anywhere else it damages the block. A block that was
moved to another offset is damaged, too. The crc of a body is checked when its entry is read.
"""

import sys
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache, cached_property
from itertools import accumulate
from struct import Struct, pack, unpack_from
from struct import error as StructError  # noqa: N812 - it is a class
from typing import Final, NamedTuple
from zlib import crc32

from storage.api import BLOCK_BYTES_MAX, BLOCK_ENTRIES_MAX, LATEST, Entry
from storage.rows.index import QOS0, REPLACEABLE, IndexEntry
from storage.rows.payloads import PAYLOADS
from storage.topics.prefilter import text_of

_HEAD: Final = Struct(">BHQI")
_ROW: Final = Struct(">IIBHH")
_U16: Final = Struct(">H")
_U32: Final = Struct(">I")
_U64: Final = Struct(">Q")
_NAMES_AT: Final = _HEAD.size + _U32.size

_SPARSE: Final = 2
_NONE: Final = 0xFFFF
_QOS: Final = 0x03
_FLAGS: Final = 0x0C | LATEST
_HAS_EXPIRY: Final = 0x10
_HAS_PROPERTIES: Final = 0x20
_HAS_MORE: Final = _HAS_EXPIRY | _HAS_PROPERTIES
_BITS_AT: Final = 8
_MASK: Final = 0xFFFFFFFF
_new: Final = tuple.__new__  # a named tuple's own __new__ is a Python function


PICK_PART: Final = 32
"""A reader that needs less than 1/PICK_PART of a block's entries uses ``Block.pick``."""
LARGE_BYTES: Final = 16 << 10
"""All readers get the same copy of a larger payload, such as a fleet's firmware."""
_JUMP_NAMES_MIN: Final = 16
"""In ``_name``, one jump costs as much as walking over this many names."""


class Damage(Exception):
    """A block or an entry is damaged.

    offset: the offset of the entry; 0 means the whole block.
    """

    def __init__(self, offset: int = 0) -> None:
        super().__init__(offset)
        self.offset = offset


_ROWS_AT_ONCE: Final = 64
"""Tables are packed in groups of this many rows. A Struct needs 160 bytes per row, so caching a
Struct for every block size would take 21 MB."""


@cache
def _rows(count: int) -> Struct:
    return Struct(">" + "IIBHH" * count)


def _pack_table(table: list[int]) -> bytes:
    packed = b""
    for at in range(0, len(table), 5 * _ROWS_AT_ONCE):
        some = table[at : at + 5 * _ROWS_AT_ONCE]
        packed += _rows(len(some) // 5).pack(*some)
    return packed


def _unpack_table(raw: bytes, at: int, count: int) -> list[int]:
    table: list[int] = []
    for row in range(0, count, _ROWS_AT_ONCE):
        table += _rows(min(count - row, _ROWS_AT_ONCE)).unpack_from(raw, at + row * _ROW.size)
    return table


class Encoded(NamedTuple):
    """An encoded block.

    taken: how many entries the block has.
    """

    raw: bytes
    taken: int


def _body(entry: Entry) -> tuple[bytes, int]:
    """Encode the body of an entry with more than a payload. Returns the body and the bits."""
    parts: list[bytes] = []
    bits = entry.qos | entry.flags
    if entry.expires_ms:
        bits |= _HAS_EXPIRY
        parts.append(_U64.pack(entry.expires_ms))
    if entry.properties:
        bits |= _HAS_PROPERTIES
        parts += (_U32.pack(len(entry.properties)), entry.properties)
    return b"".join((*parts, entry.payload)), bits


def encode_block(entries: Sequence[Entry], start: int, stored_ms: int) -> Encoded:
    """Encode as many entries from index ``start`` on as fit in a block, and at least one."""
    names, table, bodies = _columns(entries[start : start + BLOCK_ENTRIES_MAX], BLOCK_BYTES_MAX)
    return Encoded(_joined(entries[start].offset, stored_ms, names, table, bodies), len(bodies))


def encode_sparse(first: int, last: int, entries: Sequence[Entry], stored_ms: int) -> bytes:
    """Encode a block that covers the offsets from ``first`` to ``last``, and has these entries.

    Raises Damage if the range is too wide, because an upgrade takes these offsets from stored data.
    """
    if entries and last - first >= BLOCK_ENTRIES_MAX:
        raise Damage(first)
    offsets = _packed_offsets(first, last, [entry.offset for entry in entries])
    return _joined(first, stored_ms, *_columns(entries, sys.maxsize), offsets)


def _columns(
    entries: Iterable[Entry], capacity: int
) -> tuple[Iterable[bytes], list[int], list[bytes]]:
    """Return the names, table and bodies of as many entries as fit in ``capacity``, at least one.

    This is on the path of every append, so the lookup is skipped while topic and origin repeat.
    """
    names: dict[bytes, int] = {}
    table: list[int] = []
    bodies: list[bytes] = []
    last_topic = last_origin = None
    topic = 0
    origin = _NONE
    for entry in entries:
        _, name, body, qos, flags, client, expires_ms, properties = entry
        bits = qos | flags
        if expires_ms or properties:
            body, bits = _body(entry)
        size = len(body)
        capacity -= size
        if capacity < 0 and bodies:
            break
        if name is not last_topic or client is not last_origin:
            topic = names.setdefault(name, len(names))
            origin = names.setdefault(client, len(names)) if client else _NONE
            last_topic, last_origin = name, client
        table += (size, crc32(body), bits, topic, origin)
        bodies.append(body)
    return names, table, bodies


def _packed_offsets(first: int, last: int, offsets: Sequence[int]) -> bytes:
    """Return the part that only a sparse block has."""
    if len(offsets) == last - first + 1:
        return b""
    return pack(f">Q{len(offsets)}H", last - first + 1, *[offset - first for offset in offsets])


def _joined(
    first: int,
    stored_ms: int,
    names: Iterable[bytes],
    table: list[int],
    bodies: list[bytes],
    offsets: bytes = b"",
) -> bytes:
    packed_names = b"".join([_U16.pack(len(name)) + name for name in names])
    head = _HEAD.pack(_SPARSE if offsets else 0, len(bodies), stored_ms, len(packed_names))
    middle = packed_names + _pack_table(table) + offsets
    crc = crc32(middle, crc32(head, first & _MASK))
    return b"".join((head, _U32.pack(crc), middle, *bodies))


class _Decoded(NamedTuple):
    """The parts of a block.

    table: five numbers for each entry, as in its row.
    starts: where each body begins.
    """

    names: list[bytes]
    table: list[int]
    topics: list[bytes]
    starts: list[int]


class UnreadBodies(NamedTuple):
    """Stands for the bodies of a block of which only the head is in memory.

    block_bytes: the size of the whole block.
    read_block: returns the whole block.
    """

    block_bytes: int
    read_block: Callable[[], bytes]


class Block:
    """A block as it was read. It decodes and checks its entries one by one.

    An entry's *position* is its number in the block. The constructor raises Damage if anything but
    a body is damaged.

    first: the first offset that the block covers.
    last: the last offset that it covers.
    unread: is given if ``raw`` is only the head of the block.
    """

    def __init__(self, first: int, raw: bytes, unread: UnreadBodies | None = None) -> None:
        try:
            flags, count, stored_ms, names_bytes = _HEAD.unpack_from(raw)
            (crc,) = _U32.unpack_from(raw, _HEAD.size)
        except StructError:
            raise Damage from None
        table_at = _NAMES_AT + names_bytes
        offsets_at = table_at + count * _ROW.size
        bodies_at = offsets_at + (_U64.size + count * _U16.size if flags & _SPARSE else 0)
        begun = crc32(raw[: _HEAD.size], first & _MASK)
        if bodies_at > len(raw) or crc32(raw[_NAMES_AT:bodies_at], begun) != crc:
            raise Damage
        self.first = first
        self.count: int = count
        self.stored_ms: int = stored_ms
        self.packed_names = raw[_NAMES_AT:table_at]
        self._distances: Sequence[int] = range(count)
        self.last: int = first + count - 1
        if flags & _SPARSE:
            (covered,) = _U64.unpack_from(raw, offsets_at)
            self._distances = unpack_from(f">{count}H", raw, offsets_at + _U64.size)
            self.last = first + covered - 1
        self._raw = raw
        self._unread = unread
        self._table_at: int = table_at
        self._bodies_at: int = bodies_at
        self._positions: dict[bytes, list[int]] | None = None
        self._parts: _Decoded | None = None
        self._text = b""
        self._deadlines: dict[int, int] | None = None
        self._large: dict[int, Entry] = {}

    @property
    def head(self) -> bytes:
        """Everything before the bodies."""
        return self._raw[: self._bodies_at]

    def _whole(self) -> bytes:
        if self._unread is not None:
            self._raw, self._unread = self._unread.read_block(), None
        return self._raw

    def _decoded(self) -> _Decoded:
        if self._parts is None:
            names = _split(self.packed_names)
            table = _unpack_table(self._raw, self._table_at, self.count)
            try:
                topics = [names[number] for number in table[3::5]]
            except IndexError:  # another program wrote it
                raise Damage from None
            starts = list(accumulate(table[::5], initial=self._bodies_at))
            self._parts = _Decoded(names, table, topics, starts)
        return self._parts

    @cached_property
    def offsets(self) -> Sequence[int]:
        """The offset of each entry."""
        first = self.first
        if isinstance(self._distances, range):
            return range(first, first + self.count)
        return [first + distance for distance in self._distances]

    @property
    def topics(self) -> list[bytes]:
        """The topic of each entry."""
        return self._decoded().topics

    @property
    def text(self) -> bytes:
        """The block's topics, joined for ``Prefilter.sift``."""
        self._text = self._text or text_of(set(self.topics))
        return self._text

    def positions(self) -> dict[bytes, list[int]]:
        """Return topic -> positions of its entries, in order."""
        if self._positions is None:
            found: dict[bytes, list[int]] = {}
            topics = self.topics
            if topics and topics.count(topics[0]) == self.count:
                found[topics[0]] = list(range(self.count))
            else:
                for position, topic in enumerate(topics):
                    found.setdefault(topic, []).append(position)
            self._positions = found
        return self._positions

    def position_of(self, offset: int) -> int | None:
        """Return the position of the entry at ``offset``, or None if the block has no such
        entry."""
        distances, distance = self._distances, offset - self.first
        if type(distances) is range:
            return distance if 0 <= distance < self.count else None
        position = bisect_left(distances, distance)
        return position if position < self.count and distances[position] == distance else None

    def entry(self, position: int) -> Entry:
        """Decode an entry. Raises Damage with its offset."""
        names, table, topics, starts = self._parts or self._decoded()
        offset = self.first + self._distances[position]
        size, crc, bits, _, origin = table[5 * position : 5 * position + 5]
        if size > LARGE_BYTES and position in self._large:
            return self._large[position]
        start = starts[position]
        raw = self._raw if self._unread is None else self._whole()
        body = (memoryview(raw) if size > LARGE_BYTES else raw)[start : start + size]
        if crc32(body) != crc or len(body) != size:
            raise Damage(offset)
        try:
            client = b"" if origin == _NONE else names[origin]
            fields = offset, topics[position], body, bits & _QOS, bits & _FLAGS, client, 0, b""
            entry: Entry = _new(Entry, fields)
            if bits & _HAS_MORE or size > LARGE_BYTES:
                entry = _unpack(body, bits, crc, entry)
        except IndexError, StructError:  # another program wrote it
            raise Damage(offset) from None
        if size > LARGE_BYTES:
            self._large[position] = entry
        return entry

    def pick(self, position: int) -> Entry:
        """Like ``entry``, but without decoding the whole table. A device often needs just one entry
        per block."""
        if self._parts is not None or self._unread is not None:
            return self.entry(position)
        raw, offset = self._raw, self.first + self._distances[position]
        row_at = self._table_at + position * _ROW.size
        size, crc, bits, topic, origin = _ROW.unpack_from(raw, row_at)
        if size > LARGE_BYTES:
            return self.entry(position)
        start = 0
        for column in range(_U32.size):  # add up the sizes before it, byte by byte
            digits = raw[self._table_at + column : row_at : _ROW.size]
            start = (start << 8) + sum(digits.lstrip(b"\0"))
        body = raw[self._bodies_at + start : self._bodies_at + start + size]
        if crc32(body) != crc or len(body) != size:
            raise Damage(offset)
        try:
            client = b"" if origin == _NONE else _name(self.packed_names, origin)
            name = _name(self.packed_names, topic)
            entry = Entry(offset, name, body, bits & _QOS, bits & _FLAGS, client)
            return _unpack(body, bits, crc, entry) if bits & _HAS_MORE else entry
        except IndexError, StructError:  # another program wrote it
            raise Damage(offset) from None

    def entries(self, positions: Iterable[int]) -> Iterator[Entry]:
        """Decode entries. Raises Damage with the offset of the first that is damaged."""
        return map(self.entry, positions)

    @property
    def _bits(self) -> bytes:
        """The column ``bits`` of the table."""
        table_end = self._table_at + self.count * _ROW.size
        return self._raw[self._table_at + _BITS_AT : table_end : _ROW.size]

    def replaceable(self) -> list[int]:
        """Return the positions of the ``keep: latest`` entries, which later entries can
        supersede."""
        column = self._bits
        if max(column, default=0) < LATEST:
            return []
        return [at for at, bits in enumerate(column) if bits & LATEST]

    def qos(self, position: int) -> int:
        """Return the QoS of an entry."""
        return self._decoded().table[5 * position + 2] & _QOS

    def origin(self, position: int) -> bytes:
        """Return the origin of an entry."""
        names, table, _, _ = self._decoded()
        number = table[5 * position + 4]
        return names[number] if number < len(names) else b""

    def deadlines(self) -> dict[int, int]:
        """Return ``expires_ms`` by position, for the undamaged entries that have an expiry."""
        if self._deadlines is None:
            column, found = self._bits, {}
            if max(column, default=0) >= _HAS_EXPIRY:
                for position, bits in enumerate(column):
                    if bits & _HAS_EXPIRY:
                        with suppress(Damage):
                            found[position] = self.entry(position).expires_ms
            self._deadlines = found
        return self._deadlines

    def index_entries(self, positions: Iterable[int]) -> Iterator[IndexEntry]:
        """Describe some entries for the index."""
        names, table, _, _ = self._decoded()
        offsets, deadlines = self.offsets, self.deadlines()
        origins = {_NONE: 0}
        for position in positions:
            size, _, bits, _, origin = table[5 * position : 5 * position + 5]
            if origin not in origins:
                origins[origin] = crc32(names[origin]) if origin < len(names) else 0
            kind = (REPLACEABLE if bits & LATEST else 0) | (0 if bits & _QOS else QOS0)
            offset, expires_ms = offsets[position], deadlines.get(position, 0)
            size += _ROW.size
            yield _new(
                IndexEntry, (offset, offset - self.first, size, kind, origins[origin], expires_ms)
            )

    def is_promised(self, position: int, now_ms: int = 0) -> bool:
        """Return whether an entry has QoS >= 1, and has not expired at ``now_ms``."""
        bits = self._decoded().table[5 * position + 2]
        return bits & _QOS > 0 and not 0 < self.deadlines().get(position, 0) <= now_ms

    def last_promised(self, positions: Sequence[int], now_ms: int = 0) -> dict[bytes, int]:
        """Return each topic's last offset among those of ``positions`` for which ``is_promised`` is
        true."""
        topics, offsets = self.topics, self.offsets
        if any(bits & _HAS_EXPIRY or not bits & _QOS for bits in set(self._decoded().table[2::5])):
            positions = [position for position in positions if self.is_promised(position, now_ms)]
        if len(positions) == self.count:
            return dict(zip(topics, offsets, strict=True))
        return {topics[position]: offsets[position] for position in positions}

    def keeping(self, positions: Sequence[int]) -> bytes:
        """Encode the block with only the entries at ``positions``. A damaged body stays damaged."""
        old_names, old_table, _, starts = self._decoded()
        names: dict[bytes, int] = {}
        table: list[int] = []
        for position in positions:
            size, crc, bits, topic, origin = old_table[5 * position : 5 * position + 5]
            topic = names.setdefault(old_names[topic], len(names))
            if origin != _NONE:
                origin = names.setdefault(old_names[origin], len(names))
            table += (size, crc, bits, topic, origin)
        raw = self._whole()
        bodies = [raw[starts[position] : starts[position + 1]] for position in positions]
        offsets = _packed_offsets(self.first, self.last, [self.offsets[at] for at in positions])
        return _joined(self.first, self.stored_ms, names, table, bodies, offsets)

    @property
    def raw_bytes(self) -> int:
        """Size of the whole block."""
        return len(self._raw) if self._unread is None else self._unread.block_bytes


def _split(packed: bytes) -> list[bytes]:
    names: list[bytes] = []
    at = 0
    end = len(packed)
    while at < end:
        start = at + 2
        at = start + packed[at] * 256 + packed[at + 1]
        names.append(packed[start:at])
    return names


def _name(packed: bytes, number: int) -> bytes:
    """Return the name with this number, without splitting all names. Raises IndexError.

    The topics of a fleet mostly have the same length, so the search jumps over runs of equally long
    names. The walks between jumps grow longer, so that mixed lengths waste few jumps.
    """
    at, steps = 0, 2
    while number > steps + _JUMP_NAMES_MIN:
        at = _walk(packed, at, steps)
        size = packed[at] * 256 + packed[at + 1] + 2
        end = at + (number - steps) * size
        alike = min(_repeats(packed[at:end:size]), _repeats(packed[at + 1 : end : size]))
        at += alike * size
        number -= steps + alike
        steps *= 4
    at = _walk(packed, at, number)
    return packed[at + 2 : at + 2 + packed[at] * 256 + packed[at + 1]]


def _walk(packed: bytes, at: int, names: int) -> int:
    """Skip ``names`` names from byte ``at``, and return where the next name begins. Raises
    IndexError."""
    for _ in range(names):
        at += packed[at] * 256 + packed[at + 1] + 2
    return at


def _repeats(column: bytes) -> int:
    """Return how many bytes at the beginning are equal."""
    return len(column) - len(column.lstrip(column[:1]))


def _unpack(body: bytes | memoryview, bits: int, crc: int, entry: Entry) -> Entry:
    """Decode a body with more than a payload, or a large body, which is given as a view."""
    expires_ms = at = 0
    properties = b""
    if bits & _HAS_EXPIRY:
        (expires_ms,) = _U64.unpack_from(body)
        at = _U64.size
    if bits & _HAS_PROPERTIES:
        (size,) = _U32.unpack_from(body, at)
        at += _U32.size + size
        properties = bytes(body[at - size : at])
    payload = body[at:] if isinstance(body, bytes) else PAYLOADS.share(body[at:], crc)
    return entry._replace(payload=payload, expires_ms=expires_ms, properties=properties)


# A single message (retained, retained copy, will) is a block of one entry with offset 0.


def encode_message(message: Entry, number: int = 0, *, note: bytes = b"") -> bytes:
    """Encode a message by itself, as a block of one entry with offset 0.

    number: the sequence number of a retained message, which is stored in the field ``stored_ms``.
    note: a text about the message, which is stored as a second entry if it fits in the block.
    """
    _, topic, body, qos, flags, origin, expires_ms, properties = message
    if note or expires_ms or properties or origin == topic:
        entries = (message, Entry(1, b"", note, 0)) if note else (message,)
        return _joined(0, number, *_columns(entries, BLOCK_BYTES_MAX))
    # A faster way to the same bytes, because every retained PUBLISH is encoded here.
    names = _U16.pack(len(topic)) + topic
    if origin:
        names += _U16.pack(len(origin)) + origin
    head = _HEAD.pack(0, 1, number, len(names))
    middle = names + _ROW.pack(len(body), crc32(body), qos | flags, 0, 1 if origin else _NONE)
    return b"".join((head, _U32.pack(crc32(middle, crc32(head))), middle, body))


def decode_note(raw: bytes) -> bytes:
    """Return the note of a message, or empty bytes if there is no note. Raises Damage."""
    block = Block(0, raw)
    return block.entry(1).payload if block.count > 1 else b""


def number_of(raw: bytes) -> int:
    """Return the sequence number of an encoded message, or 0. The checksum is not verified."""
    return int.from_bytes(raw[3:11], "big")


def decode_message(raw: bytes) -> Entry:
    """Decode a message. Its offset is its number. Raises Damage."""
    block = Block(0, raw)
    entry = block.entry(0)
    return entry._replace(offset=block.stored_ms) if block.stored_ms else entry
