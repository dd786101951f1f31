"""The transport for a client that the host program's server has accepted (``external`` listeners).

amqtt provides such a client as a reader and a writer that must be awaited, whereas our
``Connection`` expects an asyncio transport. This module adapts the streams, with flow control.
Input is passed on in parts of at most READ_BYTES, so that the decoder can refuse an oversized
packet early.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncGenerator, Callable
from typing import Final

from amqtt.adapters import ReaderAdapter, StreamWriterAdapter, WebSocketsReader, WriterAdapter
from websockets.exceptions import ConnectionClosed

from broker_ext.connections.channel import LINGER_S
from broker_ext.connections.connection import Connection
from broker_ext.connections.transport import READ_BYTES, Transport
from broker_ext.connections.turns import Overrun
from broker_ext.plugin.requires import check
from storage.system.tasks import spawn

HIGH_BYTES: Final = 128 << 10
"""A connection with more unsent bytes is congested, and further messages wait in its session.

The queued bytes are sent in the next iteration of the event loop.
"""
MESSAGE_BYTES_MAX: Final = 1 << 20
"""The largest packet that an adapter gets in one write, which costs a copy for each client."""

_BROKEN: Final = (ConnectionClosed, OSError, EOFError)


class _StreamTransport:
    """Two tasks between amqtt's adapters and a connection: one reads, one writes.

    reader: the adapter that the client's bytes come from.
    writer: the adapter that bytes for the client go to.
    make: makes the connection, given this transport.
    """

    def __init__(
        self, reader: ReaderAdapter, writer: WriterAdapter, make: Callable[[Transport], Connection]
    ) -> None:
        self._queue: deque[list[bytes | memoryview]] = deque()
        """The parts of each write to the adapter, which a WebSocket sends as one message."""
        self._unsent_bytes = 0
        self._may_be_websocket = not isinstance(writer, StreamWriterAdapter)
        self._message_bytes_left = 0
        self._is_closing = False
        self._has_work = asyncio.Event()
        self._may_read = asyncio.Event()
        self._may_read.set()
        self.connection = make(self)
        self.reading = spawn(self._read(reader))
        self.writing = spawn(self._write(writer))

    async def _read(self, reader: ReaderAdapter) -> None:
        chunks = _messages(reader) if type(reader) is WebSocketsReader else _chunks(reader)
        overrun = Overrun(self.connection.registry.committer.clock)
        with contextlib.suppress(*_BROKEN):
            async with contextlib.aclosing(chunks):
                async for data in chunks:
                    await self._may_read.wait()
                    self.connection.data_received(data)
                    if overrun.has_happened():
                        await self.connection.wait_for_turn()

    async def _write(self, writer: WriterAdapter) -> None:
        try:
            while self._queue or not self._is_closing:
                await self._has_work.wait()
                self._has_work.clear()
                while self._queue:
                    data = b"".join(self._queue.popleft())
                    writer.write(data)
                    await writer.drain()
                    self._sent(len(data))
        except _BROKEN:
            # what the client sent before it disconnected is still read
            self._is_closing = True
            await asyncio.wait([self.reading], timeout=LINGER_S)

    def _sent(self, size: int) -> None:
        self._unsent_bytes -= size
        has_capacity = self._unsent_bytes <= HIGH_BYTES // 4 and not self._is_closing
        if self.connection.congested and has_capacity:
            self.connection.resume_writing()

    def begin_message(self, size: int) -> None:
        """Buffer the next ``size`` bytes without pausing the connection, and write them at once.

        On a WebSocket, each write is one message, so this keeps an MQTT packet in one message.
        """
        if self._may_be_websocket and size <= MESSAGE_BYTES_MAX and not self._is_closing:
            self._message_bytes_left = size
            self._queue.append([])

    def write_pieces(self, pieces: list[bytes]) -> None:
        for piece in pieces:
            self.write(piece)

    def write(self, data: bytes | memoryview) -> None:
        if self._is_closing:
            return
        if self._queue and (self._message_bytes_left or not self._may_be_websocket):
            self._queue[-1].append(data)
        else:
            self._queue.append([data])
        self._unsent_bytes += len(data)
        self._message_bytes_left = max(self._message_bytes_left - len(data), 0)
        if self._message_bytes_left:
            return
        self._has_work.set()
        if self._unsent_bytes > HIGH_BYTES and not self.connection.congested:
            self.connection.pause_writing()

    def is_closing(self) -> bool:
        return self._is_closing

    def can_write_eof(self) -> bool:
        return False

    def close(self) -> None:
        self._is_closing = True
        self._has_work.set()

    write_eof = close

    def abort(self) -> None:
        self._is_closing = True
        self.writing.cancel()

    def pause_reading(self) -> None:
        self._may_read.clear()

    def resume_reading(self) -> None:
        self._may_read.set()


async def _messages(reader: WebSocketsReader) -> AsyncGenerator[bytes]:
    """Yield the bytes of a WebSocket without amqtt's reader.

    If the client disconnects within a packet, that reader fills the packet by repeating the last
    WebSocket message, and the broker would store a payload that nobody has sent.
    """
    # raise if this version of amqtt lacks the private attributes that are used below
    check("WebSocketsReader", reader)
    data = reader._stream.read()
    while True:
        for start in range(0, len(data), READ_BYTES):
            yield data[start : start + READ_BYTES]
        message = await reader._protocol.recv()
        data = message.encode() if isinstance(message, str) else message


async def _chunks(reader: ReaderAdapter) -> AsyncGenerator[bytes]:
    """Yield each packet's fixed header, and then its body in parts.

    amqtt's readers wait for exactly the requested number of bytes, so the length must be known.
    """
    while head := bytes(await reader.read(1)):
        remaining = 0
        for shift in (0, 7, 14, 21):  # the decoder refuses a fifth byte
            byte = await reader.read(1)
            if not byte:
                return
            head += byte
            remaining |= (byte[0] & 0x7F) << shift
            if not byte[0] & 0x80:
                break
        yield head
        while remaining:
            part = await reader.read(min(remaining, READ_BYTES))
            if not part:
                return
            remaining -= len(part)
            yield bytes(part)


async def external_transport(
    reader: ReaderAdapter, writer: WriterAdapter, make: Callable[[Transport], Connection]
) -> None:
    """Serve a client until either side ends the connection.

    Any call of an adapter may hang, so each step of closing waits at most LINGER_S.
    """
    transport = _StreamTransport(reader, writer, make)
    tasks = transport.reading, transport.writing
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        transport.reading.cancel()
        transport.connection.eof_received()
        transport.close()
        transport.connection.connection_lost(None)
        await asyncio.wait(tasks, timeout=LINGER_S)
        transport.abort()
        await asyncio.gather(*tasks, return_exceptions=True)
        with contextlib.suppress(Exception):  # the connection has ended in any case
            await asyncio.wait_for(writer.close(), LINGER_S)
