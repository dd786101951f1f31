"""Makes a socket transport of Windows' Proactor loop behave like those of the other event loops.

The Proactor loop's transport differs in three ways that would break a connection:

- To resume, pause and resume reading in one turn of the loop starts two reads into one buffer.
- A buffered protocol gets the whole of a read, even if the protocol pauses after the first part.
- An exception in ``data_received`` leaves the connection open.
"""

import asyncio
from typing import Any, cast

from broker_ext.system.sockets import is_proactor


def adapted(
    protocol: asyncio.BufferedProtocol, loop: asyncio.AbstractEventLoop
) -> asyncio.BaseProtocol:
    """Wrap a protocol in a ProactorStream if the loop is a Proactor loop.

    The protocol must use the transport that is passed to its ``connection_made``.
    """
    return ProactorStream(protocol) if is_proactor(loop) else protocol


class ProactorStream(asyncio.Protocol):
    """An adapter between the loop's transport and our protocol.

    The adapter acts as a protocol towards the transport, and as a transport towards our protocol.
    """

    def __init__(self, protocol: asyncio.BufferedProtocol) -> None:
        self._protocol = protocol
        self._unread = b""
        """Received bytes that are held back because the protocol has paused reading."""
        self._is_paused = False
        self._is_resuming = False

    # --------------------------------------------------------------------------- from the socket

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._socket = cast("asyncio.Transport", transport)
        self._protocol.connection_made(cast("asyncio.Transport", self))

    def data_received(self, data: bytes) -> None:
        self._unread += data
        self._deliver()

    def _deliver(self) -> None:
        try:
            while self._unread and not self._is_paused and not self._socket.is_closing():
                self._deliver_part()
        except Exception:
            self._socket.abort()
            raise

    def _deliver_part(self) -> None:
        protocol, data = self._protocol, self._unread
        buffer = memoryview(protocol.get_buffer(len(data)))
        size = min(len(buffer), len(data))
        buffer[:size], self._unread = data[:size], data[size:]
        protocol.buffer_updated(size)

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received()

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        try:
            while self._unread and exc is not None:  # the peer's last packets before its reset
                self._deliver_part()
        finally:
            # ends a reference cycle
            protocol, self._protocol = self._protocol, asyncio.BufferedProtocol()
            protocol.connection_lost(exc)

    # ------------------------------------------------------------------------- from the protocol

    def __getattr__(self, name: str) -> Any:
        """Leave writing and closing to the loop's transport."""
        return getattr(self._socket, name)

    def pause_reading(self) -> None:
        self._is_paused = True
        self._socket.pause_reading()

    def resume_reading(self) -> None:
        self._is_paused = False
        if not self._is_resuming:
            self._is_resuming = True
            asyncio.get_running_loop().call_soon(self._resume)

    def _resume(self) -> None:
        self._deliver()
        # Clear the flag only now, so that the next _resume runs after the read has started.
        self._is_resuming = False
        if not self._is_paused and not self._socket.is_closing():
            self._socket.resume_reading()
