"""The raw MQTT 3.1.1 connection of the campaigns, in which any connection may break.

A test that expects each packet in turn uses ``tests.support.mqtt.Client`` instead.
"""

import asyncio
from collections import deque

from broker_ext.wire import Connack, Decoder, encode


class Link:
    """One connection. Reading raises OSError when the connection has ended."""

    def __init__(self, reader, writer):
        self._reader, self._writer = reader, writer
        self._decoder = Decoder(server=False)
        self._packets = deque()

    def send(self, *packets):
        """Send packets with one write, unless the connection is closing."""
        if not self._writer.is_closing():
            self._writer.write(b"".join(map(encode, packets)))

    async def next(self, within_s=None):
        """Return the next packet, or None if no packet arrives in time."""
        try:
            async with asyncio.timeout(within_s) as timeout:
                while not self._packets:
                    await self._read()
        except TimeoutError:
            if timeout.expired():
                return None
            raise
        return self._packets.popleft()

    async def arrived(self):
        """Wait for a packet, and return all packets that have arrived."""
        packets = [await self.next()]
        while self._packets:
            packets.append(await self.next())
        return packets

    async def _read(self):
        if self._decoder.error is not None:
            raise self._decoder.error
        if not (data := await self._reader.read(65_536)):
            raise ConnectionResetError("the broker has closed the connection")
        self._packets.extend(self._decoder.feed(data))

    async def connect(self, connect, within_s=None):
        """Send a CONNECT, and return Session Present. Raises PermissionError for a refusal."""
        self.send(connect)
        if (connack := await self.next(within_s)) is None:
            raise TimeoutError("no CONNACK")
        assert type(connack) is Connack, connack
        if connack.reason:
            raise PermissionError(connack.reason)
        return connack.session_present

    def close(self):
        """Abort the connection."""
        self._writer.transport.abort()
