"""Divides output into small TLS records and WebSocket messages.

A receiver can use a record or a message only when it is complete. Small devices have buffers of
2 KiB, and a slow link may always break before 16 KiB have arrived. So packets are sent in *pieces*:
either whole packets that fit into one small record together, or a single longer packet.

Each piece becomes one WebSocket message. TLS cuts a longer piece further (``listeners.tls``).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Protocol, TypeGuard

from broker_ext.connections.transport import MessageTransport, Transport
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


def cut(data: bytes, ends: Iterable[int]) -> list[bytes]:
    """Cut packets into pieces. Bytes after the last end are left out.

    ends: the ascending indexes in ``data`` at which a packet ends.
    """
    pieces = []
    start = previous = 0
    for end in ends:
        if end - start > PIECE_BYTES and previous > start:
            pieces.append(data[start:previous])
            start = previous
        previous = end
    if previous > start:
        pieces.append(data[start:previous])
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
        write_pieces(transport, cut(data, ends))
        self._held = data[ends[-1] :]
        if incomplete_bytes > HELD_BYTES_MAX:
            if isinstance(transport, MessageTransport):
                transport.begin_message(incomplete_bytes)
            transport.write(self._held)
            self._held, self._large_bytes_left = b"", incomplete_bytes - len(self._held)
