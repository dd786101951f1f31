"""TLS between a socket and its connection, on ``ssl.SSLObject``.

The event loops have such a layer, but it does not suit a fleet. It keeps a buffer of 256 kB for
each connection, it cannot close one direction only, and when a write fails it discards what the
client sent before it left.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Callable
from typing import Any, Final, cast

from broker_ext.connections.channel import WRITE_HIGH_BYTES
from broker_ext.connections.transport import left_in_socket

RECORD_BYTES: Final = 16_384
"""The largest TLS record. OpenSSL's buffers never shrink, so they get no more than this at once."""

_NOBODY: Final = asyncio.Protocol()
"""What is above TLS before the handshake is done, and after the end."""


async def accept_tls(
    make: Callable[[], asyncio.Protocol],
    client: socket.socket,
    context: ssl.SSLContext,
    timeout_s: float,
) -> None:
    """Do the handshake with a client, then connect a new protocol to it, as
    ``loop.connect_accepted_socket`` does. Raises OSError, such as SSLError."""
    loop = asyncio.get_running_loop()
    handshake: asyncio.Future[OSError | None] = loop.create_future()
    _, tls = await loop.connect_accepted_socket(
        lambda: TlsTransport(context, make, handshake), client
    )
    try:
        await asyncio.wait([handshake], timeout=timeout_s)
    except asyncio.CancelledError:
        tls.abort()
        raise
    error = handshake.result() if handshake.done() else ConnectionAbortedError("timed out")
    if error is not None:
        tls.abort()
        raise error


class TlsTransport(asyncio.Protocol):
    """The protocol of a socket, and the transport of the protocol above it.

    handshake: gets the error of the handshake, or None.
    """

    __slots__ = (
        "__weakref__",
        "_above",
        "_handshake",
        "_in",
        "_is_open",
        "_make",
        "_out",
        "_ssl",
        "socket",
    )

    def __init__(
        self,
        context: ssl.SSLContext,
        make: Callable[[], asyncio.Protocol],
        handshake: asyncio.Future[OSError | None],
    ) -> None:
        self._in, self._out = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._ssl = context.wrap_bio(self._in, self._out, server_side=True)
        self._make = make
        self._handshake = handshake
        self._above = _NOBODY
        self._is_open = True

    # --------------------------------------------------------------------------- from the socket

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.socket = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        if not self._is_open:
            return
        if self._above is _NOBODY:
            data = self._shake_hands(data)
            if self._above is _NOBODY:
                return
        if not self._decrypt(data):
            self._above.eof_received()
            self.close()
        elif self._out.pending:  # an answer of TLS itself, which no flow control limits
            if self.socket.get_write_buffer_size() > WRITE_HIGH_BYTES:
                self.abort()
            else:
                self._flush()

    def _shake_hands(self, data: bytes) -> bytes:
        """Continue the handshake. Returns the bytes that it did not need."""
        self._in.write(data)
        try:
            self._ssl.do_handshake()
        except ssl.SSLWantReadError:
            self._flush()
        except ssl.SSLError as error:
            self._flush()  # the alert tells the client what is wrong
            self._is_open = False
            self._handshake.set_result(error.with_traceback(None))
        else:
            self._flush()
            self._handshake.set_result(None)
            self._above = self._make()
            del self._make  # it may hold much of the listener
            self._above.connection_made(cast("asyncio.Transport", self))
        return self._in.read()

    def _decrypt(self, data: bytes) -> bool:
        """Hand the content of whole records up. Returns False if the client has closed its side,
        or a record is damaged."""
        parts: list[bytes] = []
        goes_on = True
        at = 0
        while goes_on and at < len(data):
            at += self._in.write(data[at : at + RECORD_BYTES])
            try:
                while goes_on and self._in.pending:
                    parts.append(self._ssl.read(RECORD_BYTES))
                    goes_on = bool(parts[-1])
            except ssl.SSLWantReadError:
                pass  # the rest of a record comes later
            except ssl.SSLError:
                goes_on = False
        if plain := b"".join(parts):
            self._above.data_received(plain)
        return goes_on

    def pause_writing(self) -> None:
        self._above.pause_writing()

    def resume_writing(self) -> None:
        self._above.resume_writing()

    def eof_received(self) -> bool:
        self._above.eof_received()
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        was_open, self._is_open = self._is_open, False
        if not self._handshake.done():
            self._handshake.set_result(ConnectionResetError("the client closed the connection"))
        elif was_open:
            self._decrypt(b"".join(left_in_socket(self.socket, exc)))
        above, self._above = self._above, _NOBODY
        above.connection_lost(None)

    def _flush(self) -> None:
        if self._is_open:
            self.socket.write(self._out.read())

    # -------------------------------------------------------------------------------- from above

    def write(self, data: bytes) -> None:
        if not self._is_open:
            return
        records: list[bytes] = []
        at = 0
        try:
            while at < len(data):
                at += self._ssl.write(data[at : at + RECORD_BYTES])
                records.append(self._out.read())
        except ssl.SSLError:  # after a damaged record, or in a renegotiation
            self.abort()
        else:
            self.socket.write(b"".join(records))

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        """End our side. What the client still sends is discarded."""
        if self._is_open:
            self._notify_close()
            self.socket.write_eof()

    def close(self) -> None:
        self._notify_close()
        self.socket.close()

    def _notify_close(self) -> None:
        with contextlib.suppress(ssl.SSLError):  # it wants the client's answer, which we do not
            self._ssl.unwrap()
        self._flush()
        self._is_open = False

    def abort(self) -> None:
        self._is_open = False
        self.socket.abort()

    def pause_reading(self) -> None:
        self.socket.pause_reading()

    def resume_reading(self) -> None:
        self.socket.resume_reading()

    def set_protocol(self, protocol: asyncio.Protocol) -> None:
        self._above = protocol

    def set_write_buffer_limits(self, high: int) -> None:
        self.socket.set_write_buffer_limits(high)

    def get_extra_info(self, name: str) -> Any:
        return self._ssl if name == "ssl_object" else self.socket.get_extra_info(name)
