"""The data types of MQTT (section 1.5). `Fields` decodes them, and the functions encode them.

Invalid input raises MalformedPacket, and a value that is out of range raises UnencodablePacket.
"""

from collections.abc import Callable
from struct import Struct
from typing import Final

from broker_ext.wire.errors import MalformedPacket, ProtocolError, UnencodablePacket
from broker_ext.wire.names import check_text

two_bytes: Final[Callable[[int], bytes]] = Struct(">H").pack
"""Encodes a number that is known to fit, big-endian: a PUBACK is `PUBACK_HEAD + two_bytes(id)`."""

BYTE: Final[tuple[bytes, ...]] = tuple(bytes((number,)) for number in range(256))
"""Every byte; below 128 it is also that number as a Variable Byte Integer."""

REMAINING_BYTES_MAX: Final = 268_435_455
"""The largest Variable Byte Integer: the most that four bytes can encode."""


def _cut_short() -> MalformedPacket:
    return MalformedPacket("a packet ends within a field", "MQTT-4.8.0-1")


class Fields:
    """One packet body and how far it was read (`at`). Every method raises MalformedPacket."""

    __slots__ = ("_body", "at")

    def __init__(self, body: bytes) -> None:
        self._body = body
        self.at = 0

    def __bool__(self) -> bool:
        """Whether unread bytes are left."""
        return self.at < len(self._body)

    def take(self, count: int) -> bytes:
        """Return the next `count` bytes."""
        at = self.at
        stop = at + count
        if stop > len(self._body):
            raise _cut_short()
        self.at = stop
        return self._body[at:stop]

    def byte(self) -> int:
        """Return one byte as a number."""
        at = self.at
        if at >= len(self._body):
            raise _cut_short()
        self.at = at + 1
        return self._body[at]

    def two(self) -> int:
        """Return a Two Byte Integer."""
        body, at = self._body, self.at
        if at + 2 > len(body):
            raise _cut_short()
        self.at = at + 2
        return body[at] << 8 | body[at + 1]

    def four(self) -> int:
        """Return a Four Byte Integer."""
        return int.from_bytes(self.take(4), "big")

    def variable(self) -> int:
        """Return a Variable Byte Integer, which MQTT 5 has outside the fixed header too."""
        number = 0
        for shift in (0, 7, 14, 21):
            byte = self.byte()
            number |= (byte & 127) << shift
            if byte < 128:
                if not byte and shift:
                    what = "a Variable Byte Integer is longer than it has to be"
                    raise MalformedPacket(what, "MQTT5-1.5.5-1")
                return number
        raise MalformedPacket("a Variable Byte Integer is longer than four bytes", "MQTT5-1.5.5-1")

    def packet_id(self) -> int:
        """Return a packet identifier, 1..65535."""
        packet_id = self.two()
        if not packet_id:
            raise ProtocolError("a packet identifier is 0", "MQTT-2.3.1-1")
        return packet_id

    def binary(self) -> bytes:
        """Return binary data with a two byte length before it."""
        body, at = self._body, self.at + 2
        if at > len(body) or (stop := at + (body[at - 2] << 8 | body[at - 1])) > len(body):
            raise _cut_short()
        self.at = stop
        return body[at:stop]

    def text(self) -> bytes:
        """Return a UTF-8 string, still encoded."""
        text = self.binary()
        if 0 in text or not text.isascii():
            check_text(text)
        return text

    def rest(self) -> bytes:
        """Return all that is left."""
        return self.take(len(self._body) - self.at)

    def end(self) -> None:
        """Refuse any bytes after the last field of a packet."""
        if self.at < len(self._body):
            raise MalformedPacket("a packet is longer than its fields", "MQTT-4.8.0-1")


def variable_length(number: int) -> bytes:
    """Return a Variable Byte Integer, 0..268435455, as short as can be [MQTT5-1.5.5-1]."""
    if not 0 <= number <= REMAINING_BYTES_MAX:
        raise UnencodablePacket(f"length {number} is out of range")
    if number < 128:
        return BYTE[number]
    encoded = b""
    while number > 127:
        encoded += BYTE[number & 127 | 128]
        number >>= 7
    return encoded + BYTE[number]


def byte(number: int) -> bytes:
    """Return one byte."""
    if not 0 <= number <= 255:
        raise UnencodablePacket(f"{number} does not fit into one byte")
    return BYTE[number]


def two(number: int) -> bytes:
    """Return a Two Byte Integer."""
    if not 0 <= number <= 65_535:
        raise UnencodablePacket(f"{number} does not fit into two bytes")
    return two_bytes(number)


def four(number: int) -> bytes:
    """Return a Four Byte Integer."""
    if not 0 <= number <= 0xFFFF_FFFF:
        raise UnencodablePacket(f"{number} does not fit into four bytes")
    return number.to_bytes(4, "big")


def packet_id(number: int) -> bytes:
    """Return a packet identifier, 1..65535 [MQTT-2.3.1-1]."""
    if not 1 <= number <= 65_535:
        raise UnencodablePacket(f"{number} is no packet identifier")
    return two_bytes(number)


def binary(data: bytes) -> bytes:
    """Return binary data or an encoded string with its two byte length before it."""
    if len(data) > 65_535:
        raise UnencodablePacket("a field is longer than 65535 bytes")
    return two_bytes(len(data)) + data
