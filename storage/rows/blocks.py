"""Blocks of history and single messages, as bytes.

A block has the entries of one commit, at most BLOCK_ENTRIES_MAX and about BLOCK_BYTES_MAX. Its key
is its first offset. All numbers are big-endian.

    +0   u8   flags: 1 = all entries are gravestones; then there is neither a name nor a table
    +1   u16  entries, 1..512
    +3   u64  stored_ms
    +11  u32  names_bytes
    +15  u32  crc: CRC-32 of bytes 0..14, the names and the table, begun with the first offset
    +19  names, one after the other: u16 length, bytes. Topics and origins, each once.
    ...  table, one row of 13 bytes for each entry:
         +0   u32  body_bytes
         +4   u32  crc: CRC-32 of the body
         +8   u8   bits: 0-1 QoS, 2-3 Entry.flags, 4 has expires_ms, 5 has properties
         +9   u16  topic: number of the name
         +11  u16  origin: number of the name, 0xffff = none
    ...  bodies, one after the other:
         u64 expires_ms if bit 4; u32 length and properties if bit 5; payload

One call of ``struct`` packs or unpacks the whole table.

A flipped bit in a body damages its entry; anywhere else it damages the block. A block that was
moved to another offset is damaged, too. The crc of a body is checked when its entry is read.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate, islice
from struct import Struct
from struct import error as StructError  # noqa: N812 - it is a class
from typing import Final, NamedTuple, TypeAlias
from zlib import crc32

from storage.api import BLOCK_BYTES_MAX, BLOCK_ENTRIES_MAX, Entry

_Row: TypeAlias = tuple[int, int, int, int, int]

_HEAD: Final = Struct(">BHQI")
_ROW: Final = Struct(">IIBHH")
_U16: Final = Struct(">H")
_U32: Final = Struct(">I")
_U64: Final = Struct(">Q")
_NAMES_AT: Final = _HEAD.size + _U32.size

_ALL_GONE: Final = 1
_NONE: Final = 0xFFFF
_QOS: Final = 0x03
_FLAGS: Final = 0x0C
_HAS_EXPIRY: Final = 0x10
_HAS_PROPERTIES: Final = 0x20
_MASK: Final = 0xFFFFFFFF


GRAVESTONE: Final = b"$\x00gone"
"""Topic of the entry that takes the place of an erased one (storage.engine.retention). No filter
matches it, because it begins with $ and has a NUL [MQTT-4.7.2-1, MQTT-4.7.3-2]."""


ONE_MESSAGE: Final = 1 << 48
"""A *size* has the number of messages above its lower 48 bits, and their bytes in these. So one
addition adds both. The bytes of a message are its body and its row of the table."""


class Damage(Exception):
    """A block or an entry is damaged. offset: of the entry, 0 = the whole block."""

    def __init__(self, offset: int = 0) -> None:
        super().__init__(offset)
        self.offset = offset


@lru_cache(maxsize=BLOCK_ENTRIES_MAX)
def _rows(count: int) -> Struct:
    return Struct(">" + "IIBHH" * count)


class Encoded(NamedTuple):
    """An encoded block. taken: how many entries it has. sizes: topic -> size."""

    raw: bytes
    taken: int
    sizes: dict[bytes, int]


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
    """Encode entries from ``start`` on, as many as a block takes, at least one.

    Every append calls it. Names are not looked up again while they are those of the entry before.
    """
    first = entries[start].offset
    names: dict[bytes, int] = {}
    table: list[int] = []
    bodies: list[bytes] = []
    last_topic = last_origin = None
    topic = 0
    origin = _NONE
    room = BLOCK_BYTES_MAX
    for entry in islice(entries, start, start + BLOCK_ENTRIES_MAX):
        _, name, body, qos, flags, client, expires_ms, properties = entry
        bits = qos | flags
        if expires_ms or properties:
            body, bits = _body(entry)
        size = len(body)
        room -= size
        if room < 0 and bodies:
            break
        if name is not last_topic or client is not last_origin:
            topic = names.setdefault(name, len(names))
            origin = names.setdefault(client, len(names)) if client else _NONE
            last_topic, last_origin = name, client
        table += (size, crc32(body), bits, topic, origin)
        bodies.append(body)
    count = len(bodies)
    packed_names = b"".join([_U16.pack(len(name)) + name for name in names])
    packed_table = _rows(count).pack(*table)
    head = _HEAD.pack(0, count, stored_ms, len(packed_names))
    crc = crc32(packed_table, crc32(packed_names, crc32(head, first & _MASK)))
    raw = b"".join((head, _U32.pack(crc), packed_names, packed_table, *bodies))
    return Encoded(raw, count, _sizes(list(names), table[3::5], table[::5]))


def encode_gone(first: int, count: int, stored_ms: int) -> bytes:
    """Encode a block of gravestones: 19 bytes, however many messages it had."""
    head = _HEAD.pack(_ALL_GONE, count, stored_ms, 0)
    return head + _U32.pack(crc32(head, first & _MASK))


def _sizes(names: Sequence[bytes], topics: Sequence[int], sizes: Sequence[int]) -> dict[bytes, int]:
    """Return topic -> size. topics, sizes: columns of the table.

    Every append calls it, so it has no loop if all entries have one topic or one length.
    """
    row = ONE_MESSAGE + _ROW.size
    if len(set(topics)) == 1:
        return {names[topics[0]]: len(topics) * row + sum(sizes)}
    if len(set(sizes)) == 1:
        each = row + sizes[0]
        return {names[topic]: count * each for topic, count in Counter(topics).items()}
    found = dict.fromkeys(topics, 0)
    for topic, size in zip(topics, sizes, strict=True):
        found[topic] += row + size
    return {names[topic]: size for topic, size in found.items()}


class Block:
    """A block as it was read. It decodes and checks its entries one by one.

    Raises Damage if anything but a body is damaged.
    """

    __slots__ = (
        "_bodies_at",
        "_ends",
        "_positions",
        "_raw",
        "_rows",
        "count",
        "first",
        "names",
        "stored_ms",
    )

    def __init__(self, first: int, raw: bytes) -> None:
        try:
            flags, count, stored_ms, names_bytes = _HEAD.unpack_from(raw)
            (crc,) = _U32.unpack_from(raw, _HEAD.size)
        except StructError:
            raise Damage from None
        table_at = _NAMES_AT + names_bytes
        bodies_at = table_at + (0 if flags & _ALL_GONE else count * _ROW.size)
        begun = crc32(raw[: _HEAD.size], first & _MASK)
        if bodies_at > len(raw) or crc32(raw[_NAMES_AT:bodies_at], begun) != crc:
            raise Damage
        self.first = first
        self.count: int = count
        self.stored_ms: int = stored_ms
        names = raw[_NAMES_AT:table_at]
        self.names = [GRAVESTONE] if flags & _ALL_GONE else _split(names)
        self._raw = raw
        self._bodies_at: int = bodies_at
        self._rows: list[_Row] = []
        self._ends: list[int] = []
        self._positions: dict[bytes, list[int]] = {}

    @property
    def last(self) -> int:
        """Offset of the last entry."""
        return self.first + self.count - 1

    def rows(self) -> list[_Row]:
        """Return the table: (body_bytes, crc, bits, topic, origin) of each entry."""
        if not self._rows:
            if self._raw[0] & _ALL_GONE:
                self._rows = [(0, 0, 0, 0, _NONE)] * self.count
            else:
                table = self._raw[self._bodies_at - self.count * _ROW.size : self._bodies_at]
                self._rows = list(_ROW.iter_unpack(table))
            sizes = (row[0] for row in self._rows)
            self._ends = list(accumulate(sizes, initial=self._bodies_at))
        return self._rows

    def positions(self) -> dict[bytes, list[int]]:
        """Return topic -> positions of its entries, in order."""
        if not self._positions:
            found: dict[int, list[int]] = {}
            for position, row in enumerate(self.rows()):
                found.setdefault(row[3], []).append(position)
            names = self.names
            self._positions = {names[n]: at for n, at in found.items()}
        return self._positions

    def entry(self, position: int) -> Entry:
        """Decode an entry. Raises Damage with its offset."""
        size, crc, bits, topic, origin = self.rows()[position]
        offset = self.first + position
        at = self._ends[position]
        body = self._raw[at : at + size]
        if crc32(body) != crc or len(body) != size:
            raise Damage(offset)
        try:
            name = self.names[topic]
            client = b"" if origin == _NONE else self.names[origin]
            if bits <= _QOS | _FLAGS:
                return Entry(offset, name, body, bits & _QOS, bits & _FLAGS, client)
            entry = Entry(offset, name, b"", bits & _QOS, bits & _FLAGS, client)
            return _unpack(body, bits, entry)
        except (IndexError, StructError):  # a stranger wrote it
            raise Damage(offset) from None

    def is_promised(self, position: int) -> bool:
        """Return whether an entry has QoS >= 1."""
        return self.rows()[position][2] & _QOS > 0

    def sizes(self, after: int = 0) -> dict[bytes, int]:
        """Return topic -> size of its entries above an offset."""
        rows = self.rows()[max(after + 1 - self.first, 0) :]
        if not rows:
            return {}
        return _sizes(self.names, [row[3] for row in rows], [row[0] for row in rows])

    def gone(self, after: int = 0) -> int:
        """Return how many entries above an offset are gravestones."""
        if GRAVESTONE not in self.names:
            return 0
        number = self.names.index(GRAVESTONE)
        return sum(row[3] == number for row in self.rows()[max(after + 1 - self.first, 0) :])

    def last_of_topics(self, through: int, now_ms: int = 0) -> dict[bytes, int]:
        """Return topic -> the last offset up to ``through`` of an entry with QoS >= 1 that has not
        expired at ``now_ms``. 0 = the topic has no such entry."""
        rows = self.rows()[: max(0, through + 1 - self.first)]
        if all(row[2] & _QOS and not row[2] & (_HAS_EXPIRY if now_ms else 0) for row in rows):
            return {self.names[row[3]]: offset for offset, row in enumerate(rows, start=self.first)}
        found: dict[bytes, int] = {}
        for position, row in enumerate(rows):
            topic = self.names[row[3]]
            is_over = now_ms and row[2] & _HAS_EXPIRY and self._is_over(position, now_ms)
            if is_over or not row[2] & _QOS:
                found.setdefault(topic, 0)
            else:
                found[topic] = self.first + position
        return found

    def _is_over(self, position: int, now_ms: int) -> bool:
        try:
            return self.entry(position).expires_ms <= now_ms
        except Damage:
            return False

    @property
    def raw_bytes(self) -> int:
        """Size of the whole block."""
        return len(self._raw)


def _split(packed: bytes) -> list[bytes]:
    names: list[bytes] = []
    at = 0
    while at < len(packed):
        start = at + 2
        at = start + (packed[at] << 8 | packed[at + 1])
        names.append(packed[start:at])
    return names


def _unpack(body: bytes, bits: int, entry: Entry) -> Entry:
    """Decode a body with more than a payload."""
    expires_ms = at = 0
    properties = b""
    if bits & _HAS_EXPIRY:
        (expires_ms,) = _U64.unpack_from(body)
        at = _U64.size
    if bits & _HAS_PROPERTIES:
        (size,) = _U32.unpack_from(body, at)
        at += _U32.size + size
        properties = body[at - size : at]
    return entry._replace(payload=body[at:], expires_ms=expires_ms, properties=properties)


# A single message (retained, held, will) is a block of one entry with offset 0.


def encode_message(message: Entry, number: int = 0, *, note: bytes = b"") -> bytes:
    """Encode a message by itself, as a block of one entry with offset 0.

    number: of a retained message. It stands where a block has its time.
    note: about the message. It is a second entry, if the block has room.
    """
    entries = [message._replace(offset=0)]
    if note:
        entries.append(Entry(1, b"", note, 0))
    return encode_block(entries, 0, number).raw


def decode_note(raw: bytes) -> bytes:
    """Return the note of a message, b"" = it has none. Raises Damage."""
    block = Block(0, raw)
    return block.entry(1).payload if block.count > 1 else b""


def number_of(raw: bytes) -> int:
    """Return the number of a message without a check, 0 = none."""
    return int.from_bytes(raw[3:11], "big")


def decode_message(raw: bytes) -> Entry:
    """Decode a message. Its offset is its number. Raises Damage."""
    block = Block(0, raw)
    entry = block.entry(0)
    return entry._replace(offset=block.stored_ms) if block.stored_ms else entry
