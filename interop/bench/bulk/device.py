"""An MQTT 3.1.1 client with the segments and socket buffers of a real network.

The buffers of loopback take megabytes at once, which hides a broker's flow control. The client
keeps no payload, so a thousand of them can download a firmware.
"""

import asyncio
import os
import socket
from collections.abc import Collection
from functools import cache
from typing import Final

from broker_ext.wire import DISCONNECT, PUBACK_HEAD, Connect, encode, publish_head, two_bytes
from interop.bench.client import HOST, USER, Lost, subscribe_packet
from interop.bench.packets import PACKET_IDS

SEGMENT_BYTES: Final = 1400
BUFFER_BYTES: Final = 32 << 10
PIECE_BYTES: Final = 64 << 10
"""How much the client reads or writes at a time."""
NUMBER_BYTES: Final = 8
"""A payload begins with the number of its message."""
KEEP_ALIVE_S: Final = 65_535


@cache
def _noise(size: int) -> memoryview:
    return memoryview(os.urandom(size))


def _packet_id(number: int) -> bytes:
    return two_bytes(number % PACKET_IDS + 1)


class BulkClient:
    """One connection of a persistent session. Its methods raise Lost, OSError and EOFError."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @classmethod
    async def dial(cls, port: int) -> BulkClient:
        """Open the TCP connection."""
        sock = socket.socket(proto=socket.IPPROTO_TCP)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_BYTES)
        sock.setblocking(False)
        await asyncio.get_running_loop().sock_connect(sock, (HOST, port))
        return cls(*await asyncio.open_connection(sock=sock, limit=PIECE_BYTES))

    async def connect(self, client_id: str, *, resumes: bool) -> None:
        """Connect. The CONNACK has to say Session Present if and only if ``resumes`` is set."""
        hello = Connect(4, client_id.encode(), False, KEEP_ALIVE_S, username=USER)
        self._writer.write(encode(hello))
        await self._expect(bytes((0x20, 2, resumes, 0)), f"the CONNACK of {client_id}")

    async def subscribe(self, topic: str) -> None:
        """Subscribe with QoS 1."""
        self._writer.write(subscribe_packet(topic, 1))
        await self._expect(b"\x90\x03\x00\x01\x01", "a SUBACK")

    async def _expect(self, wanted: bytes, what: str) -> None:
        if (data := await self._reader.readexactly(len(wanted))) != wanted:
            raise Lost(f"{what} is wrong: {data[:8].hex()}")

    async def publish(self, topic: str, numbers: range, size: int, qos: int = 1) -> None:
        """Send messages as fast as the broker reads them, then wait for their PUBACKs."""
        head = publish_head(0x30 | qos << 1, topic.encode(), size + 2 * qos)
        noise, unsent = _noise(size - NUMBER_BYTES), b""
        for number in numbers:
            unsent += head + (_packet_id(number) if qos else b"") + number.to_bytes(NUMBER_BYTES)
            for start in range(0, len(noise), PIECE_BYTES):
                unsent += noise[start : start + PIECE_BYTES]
                if len(unsent) >= PIECE_BYTES:
                    self._writer.write(unsent)
                    unsent = b""
                    await self._writer.drain()
        self._writer.write(unsent)
        if qos:
            await self._expect(b"".join(PUBACK_HEAD + _packet_id(n) for n in numbers), "a PUBACK")

    async def receive(
        self, numbers: Collection[int], size: int, *, read_s: float = 0, acknowledges: bool = True
    ) -> None:
        """Receive each of these messages exactly once, and compare its content.

        read_s: how long the client takes at least to read one message.
        """
        missing, noise, read = set(numbers), _noise(size - NUMBER_BYTES), self._reader.readexactly
        while missing:
            has_packet_id = (await read(1))[0] & 6
            while (await read(1))[0] & 0x80:  # the Remaining Length
                pass
            await read(int.from_bytes(await read(2)))  # the topic
            packet_id = await read(2) if has_packet_id else b""
            number = int.from_bytes(await read(NUMBER_BYTES))
            if number not in missing:
                raise Lost(f"message {number} is unknown, or arrived twice")
            missing.remove(number)
            for start in range(0, len(noise), PIECE_BYTES):
                await self._expect(bytes(noise[start : start + PIECE_BYTES]), "a payload")
                if read_s:
                    await asyncio.sleep(read_s * PIECE_BYTES / size)
            if packet_id and acknowledges:
                self._writer.write(PUBACK_HEAD + packet_id)

    async def leave(self) -> None:
        """Disconnect, and wait until the broker has closed the connection."""
        self._writer.write(DISCONNECT)
        await self._reader.read()
        self._writer.close()
