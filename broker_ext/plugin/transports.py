"""Transports for WebSockets, and for connections that another server has accepted. To a connection
they look like a transport of asyncio.

Rule 1. A connection with more than HIGH_BYTES to send is congested.
Rule 2. One read returns at most READ_BYTES, so the decoder can refuse a packet that is too large.
Rule 3. Any call of the other side may hang. ``abort`` ends it, and closing takes at most LINGER_S.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from amqtt.adapters import ReaderAdapter, WriterAdapter
from websockets.exceptions import ConnectionClosed

from broker_ext.connections.connection import Connection
from broker_ext.connections.transport import Transport
from broker_ext.plugin.websocket import WebSocket

log = logging.getLogger("amqtt_durable.connection")

HIGH_BYTES: Final = 256 << 10
READ_BYTES: Final = 65_536
LINGER_S: Final = 5.0
"""Time that the other side has to close."""


class _QueuedTransport:
    """Queues what is written, for a task that awaits the other side's ``send``."""

    def __init__(
        self,
        send: Callable[[bytes], Awaitable[None]],
        close: Callable[[], Awaitable[None]],
        cut: Callable[[], None] | None = None,
    ) -> None:
        self._send = send
        self._close = close
        self._cut = cut
        self._sending: asyncio.Future[None] | None = None
        self._queue: list[bytes] = []
        self._queued_bytes = 0
        self._wake = asyncio.Event()
        self._closing = False
        self._aborted = False
        self.may_read = asyncio.Event()
        self.may_read.set()
        self.connection: Connection | None = None

    def write(self, data: bytes) -> None:
        if self._closing:
            return
        self._queue.append(data)
        self._queued_bytes += len(data)
        if self._queued_bytes > HIGH_BYTES and self.connection is not None:
            self.connection.pause_writing()
        self._wake.set()

    def can_write_eof(self) -> bool:
        return False

    def close(self) -> None:
        self._closing = True
        self._wake.set()

    write_eof = close

    def abort(self) -> None:
        self._closing = self._aborted = True
        self._wake.set()
        if self._cut is not None:
            self._cut()
        if self._sending is not None:
            self._sending.cancel()

    def pause_reading(self) -> None:
        self.may_read.clear()

    def resume_reading(self) -> None:
        self.may_read.set()

    def start(self) -> asyncio.Future[None]:
        """Start the task that sends, and return it."""
        self._sending = asyncio.ensure_future(self._work())
        return self._sending

    async def _work(self) -> None:
        """Send the queue until the transport is closed, then close the other side."""
        try:
            while not self._aborted:
                if not self._queue:
                    if self._closing:
                        break
                    self._wake.clear()
                    await self._wake.wait()
                    continue
                data = b"".join(self._queue)
                self._queue.clear()
                await self._send(data)
                self._queued_bytes -= len(data)
                if (
                    self.connection is not None
                    and self.connection.congested
                    and self._queued_bytes <= HIGH_BYTES // 4
                ):
                    self.connection.resume_writing()
        except (ConnectionClosed, OSError):
            pass  # the reader finds the end, too, and ends the connection
        finally:
            self.may_read.set()
            with contextlib.suppress(Exception):  # the connection has ended in any case
                await asyncio.wait_for(self._close(), LINGER_S)


async def _serve(
    transport: _QueuedTransport,
    make: Callable[[Transport], Connection],
    read: Callable[[], Awaitable[bytes]],
) -> None:
    """Run a connection until one side ends it."""
    connection = transport.connection = make(transport)
    writer = transport.start()
    reader = asyncio.ensure_future(_feed(transport, connection, read))
    try:
        await asyncio.wait([writer, reader], return_when=asyncio.FIRST_COMPLETED)
    finally:
        transport.close()
        connection.connection_lost(None)
        reader.cancel()
        await asyncio.wait([writer], timeout=LINGER_S)
        transport.abort()
        await asyncio.gather(writer, reader, return_exceptions=True)


async def _feed(
    transport: _QueuedTransport, connection: Connection, read: Callable[[], Awaitable[bytes]]
) -> None:
    with contextlib.suppress(ConnectionClosed, OSError, EOFError):
        while True:
            await transport.may_read.wait()
            data = await read()
            if not data:
                return
            await transport.may_read.wait()  # if the connection has paused meanwhile
            connection.data_received(data)


async def websocket_transport(
    websocket: WebSocket, make: Callable[[Transport], Connection]
) -> None:
    """Serve one WebSocket client. Its messages have at most 1 MiB, and may end in the middle of a
    packet [MQTT-6.0.0-2]."""

    async def read() -> bytes:
        while True:
            message = await websocket.recv(decode=False)  # it may be no UTF-8
            if websocket.sent_text:
                log.warning("a WebSocket client sent text; closing the connection")
                return b""  # [MQTT-6.0.0-1]
            if message:
                return message

    cut = websocket.transport.abort
    await _serve(_QueuedTransport(websocket.send, websocket.close, cut), make, read)


async def external_transport(
    reader: ReaderAdapter, writer: WriterAdapter, make: Callable[[Transport], Connection]
) -> None:
    """Serve a client that another server has accepted. amqtt's readers wait for exactly as many
    bytes as they are asked for, so each packet is read in parts."""

    async def send(data: bytes) -> None:
        writer.write(data)
        await writer.drain()

    left = 0  # bytes of the packet that were not read yet

    async def read() -> bytes:
        nonlocal left
        if left:
            part = await reader.read(min(left, READ_BYTES))
            left -= len(part)
            return bytes(part)
        head = bytearray(await reader.read(1))
        for shift in (0, 7, 14, 21) if head else ():
            byte = await reader.read(1)
            if not byte:
                return b""
            head += byte
            left |= (byte[0] & 0x7F) << shift
            if not byte[0] & 0x80:
                break
        else:
            left = 0  # five length bytes: the decoder says what is wrong
        return bytes(head)

    await _serve(_QueuedTransport(send, writer.close), make, read)
