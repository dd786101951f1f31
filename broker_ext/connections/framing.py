"""Divides output into small TLS records and WebSocket messages.

A receiver can use a record or a message only when it is complete. Small devices have buffers of
2 KiB, and a slow link may always break before 16 KiB have arrived. So packets are sent in *pieces*:
either whole packets that fit into one small record together, or a single longer packet.

Each piece becomes one WebSocket message. TLS cuts a longer piece further (``listeners.tls``).
"""

from bisect import bisect_right
from typing import Final, Protocol, TypeGuard

from broker_ext.connections.transport import Transport
from broker_ext.wire import packet_ends

SMALL_RECORD_BYTES: Final = 1400
"""The content of a TLS record that fits into a typical TCP segment."""
PIECE_BYTES: Final = SMALL_RECORD_BYTES - 8
"""Leaves room in the record for the header of a WebSocket frame."""
HELD_BYTES_MAX: Final = 64 << 10
"""``PacketStream`` passes a longer packet on while the packet is still incomplete."""


class FramedTransport(Transport, Protocol):
    """A transport that treats each write as one piece."""

    def write_pieces(self, pieces: list[bytes]) -> None:
        """Send several pieces, in one write to the socket."""


def is_framed(transport: Transport) -> TypeGuard[FramedTransport]:
    """Return whether the size of a write matters to the receiver."""
    return hasattr(transport, "write_pieces")


def write_pieces(transport: Transport, pieces: list[bytes]) -> None:
    """Send pieces over any transport."""
    if len(pieces) > 1 and is_framed(transport):
        transport.write_pieces(pieces)
    elif pieces:
        transport.write(b"".join(pieces))


def begin_message(transport: Transport, size: int) -> None:
    """Tell a transport that makes WebSocket messages that the next writes are one large packet.

    MQTT lets a packet span several messages, but some browser clients then cut the payload off.
    """
    if hasattr(transport, "begin_message"):
        transport.begin_message(size)


def cut(data: bytes, ends: list[int]) -> list[bytes]:
    """Cut packets into pieces. Bytes after the last end are left out.

    ends: the ascending indexes in ``data`` at which a packet ends.
    """
    pieces = []
    start = taken = 0
    while taken < len(ends):
        taken = bisect_right(ends, start + PIECE_BYTES, taken + 1)  # at least one more packet
        pieces.append(data[start : ends[taken - 1]])
        start = ends[taken - 1]
    return pieces


class PacketStream:
    """Restores the pieces of output that another process has sent as a plain stream."""

    __slots__ = ("_held", "_large_bytes_left")

    def __init__(self) -> None:
        self._held = b""
        """The beginning of a packet that waits for its end."""
        self._large_bytes_left = 0

    def write(self, transport: Transport, data: bytes) -> None:
        """Send the next bytes of the stream, which may begin and end within a packet."""
        if rest := data[: self._large_bytes_left]:
            self._large_bytes_left -= len(rest)
            transport.write(rest)
        data = self._held + data[len(rest) :]
        ends = [0, *packet_ends(data)]
        incomplete_bytes = ends.pop() - ends[-1] if ends[-1] > len(data) else 0
        write_pieces(transport, cut(data, ends[1:]))
        self._held = data[ends[-1] :]
        if incomplete_bytes > HELD_BYTES_MAX:
            begin_message(transport, incomplete_bytes)
            transport.write(self._held)
            self._held, self._large_bytes_left = b"", incomplete_bytes - len(self._held)
