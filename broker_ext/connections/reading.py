"""Socket reads of a size that the broker chooses.

An event loop reads up to 256 kB from every readable socket before a protocol can object. With 2,000
devices that is 500 MB. A buffered protocol supplies the buffer, and so limits each read.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, cast

LONG_READ_BYTES: Final = 256 << 10
SHORT_READ_BYTES: Final = 4 << 10
"""The size of a read while memory is short: enough for acknowledgements and small messages."""


class SizedReads(asyncio.BufferedProtocol):
    """Stands between a socket and its protocol (MQTT, TLS or WebSocket), and limits each read.

    buffer: LONG_READ_BYTES that all sockets of an event loop share. The loop calls
        ``buffer_updated`` before it reads another socket.
    read_bytes: returns the size of the next read.
    """

    __slots__ = ("_buffer", "_protocol", "_read_bytes")

    def __init__(
        self, socket: asyncio.Transport, buffer: memoryview, read_bytes: Callable[[], int]
    ) -> None:
        self._protocol = cast("asyncio.Protocol", socket.get_protocol())
        self._buffer = buffer
        self._read_bytes = read_bytes

    def get_buffer(self, _sizehint: int, /) -> memoryview:
        size = self._read_bytes()
        return self._buffer if size >= LONG_READ_BYTES else self._buffer[:size]

    def buffer_updated(self, nbytes: int) -> None:
        self._protocol.data_received(self._buffer[:nbytes].tobytes())

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received()

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._protocol.connection_lost(exc)
