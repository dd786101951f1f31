"""A TCP proxy with a round trip time and a bandwidth, which can be cut."""

import asyncio
from collections import deque

HOST = "127.0.0.1"
SEGMENT_BYTES = 1400


class _End(asyncio.Protocol):
    """One side of a proxied connection. Received bytes go to the other side after a delay."""

    def __init__(self, uplink, other=None):
        self.uplink = uplink
        self.other = other
        self.transport = None
        self._travelling = deque()
        self._free_s = 0.0
        """The time at which the link will have transmitted all queued bytes."""
        self._early = []
        """Bytes received before the other side connected."""
        is_watched = other is not None and uplink.recorder is not None
        self._tap = uplink.recorder.tap() if is_watched else lambda _: None

    def connection_made(self, transport):
        self.transport = transport
        self.uplink.ends.add(self)
        if self.other is None:
            self._dialling = asyncio.ensure_future(self._dial())

    async def _dial(self):
        loop = asyncio.get_running_loop()
        try:
            _, self.other = await loop.create_connection(
                lambda: _End(self.uplink, self), HOST, self.uplink.target
            )
        except OSError:
            self.transport.abort()
            return
        if self.transport.is_closing():
            self.other.transport.abort()
        else:
            for data in self._early:
                self.data_received(data)

    def data_received(self, data):
        if self.other is None:
            self._early.append(data)
            return
        loop, rate = asyncio.get_running_loop(), self.uplink.bytes_per_s
        pieces = [data]
        if data and rate:
            pieces = [data[at : at + SEGMENT_BYTES] for at in range(0, len(data), SEGMENT_BYTES)]
        for piece in pieces:
            takes_s = len(piece) / rate if piece and rate else 0
            self._free_s = max(self._free_s, loop.time()) + takes_s
            self._travelling.append(piece)
            loop.call_at(self._free_s + self.uplink.round_trip_s / 2, self._arrive)

    def connection_lost(self, _):
        self.uplink.ends.discard(self)
        self.data_received(None)

    def _arrive(self):
        data = self._travelling.popleft()
        if self.other.transport.is_closing():
            return
        if data is None:
            self.other.transport.close()
        else:
            self._tap(data)
            self.uplink.carried_bytes += len(data)
            self.other.transport.write(data)


class Uplink:
    """Forwards ``port`` to ``target`` while it is up. recorder: sees what the target sends."""

    def __init__(self, port, target, round_trip_s, bytes_per_s=0):
        self.port = port
        self.target = target
        self.round_trip_s = round_trip_s
        self.bytes_per_s = bytes_per_s
        """In each direction, 0 = no limit."""
        self.carried_bytes = 0
        self.recorder = None
        self.ends = set()
        self._server = None

    async def restore(self):
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(lambda: _End(self), HOST, self.port)

    def cut(self):
        """End all connections, and lose the bytes that are on their way."""
        if self._server is not None:
            self._server.close()
        for end in list(self.ends):
            end.transport.abort()
