"""A fake remote MQTT broker on a real socket, whose reaction to each PUBLISH a test chooses."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, Self

from broker_ext.wire import (
    Connack,
    Connect,
    Decoder,
    Disconnect,
    Pingreq,
    Pingresp,
    Properties,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    encode,
)
from broker_ext.wire.properties import Property
from tests.support.ports import free_port
from tests.support.waiting import REPLY_TIMEOUT_S


class Remote:
    """A fake broker that handles CONNECT and PUBLISH.

    ``seen`` lists every PUBLISH. ``taken`` lists the accepted messages, without QoS 2 duplicates
    within a session.

    ``decide`` maps a PUBLISH to a reason code, to "drop" (close the connection), or to "keep" (hold
    the packet in ``kept``, unacknowledged until ``answer_kept``).
    """

    def __init__(
        self,
        *,
        receive_max: int = 0,
        packet_bytes_max: int = 0,
        refuse: int = 0,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self.port = free_port()
        self.tls = tls
        terms = (
            (Property.RECEIVE_MAXIMUM, receive_max),
            (Property.MAXIMUM_PACKET_SIZE, packet_bytes_max),
        )
        self.terms = Properties(tuple(pair for pair in terms if pair[1]))
        self.refuse = refuse
        self.connects: list[Connect] = []
        self.seen: list[Publish] = []
        self.taken: list[Publish] = []
        self.most_in_flight = 0
        self.decide: Callable[[Publish], int | str] = lambda _: 0
        self.ids: set[int] = set()
        self.has_session = False
        self.kept: list[tuple[_Peer, Publish]] = []
        self.peers: set[_Peer] = set()
        self.mute = False
        self.completes = True
        self.uncompleted = 0
        self._server: asyncio.Server | None = None
        self._changed = asyncio.Event()

    async def start(self) -> Self:
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(
            lambda: _Peer(self), "127.0.0.1", self.port, ssl=self.tls
        )
        return self

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()
            self._server = None
        self.cut()

    def cut(self) -> None:
        """Abort every connection, and forget the unacknowledged packets."""
        for peer in list(self.peers):
            peer.transport.abort()
        self.kept.clear()

    def answer_kept(self) -> None:
        kept, self.kept = self.kept, []
        for peer, packet in kept:
            peer.take(packet, 0)

    def changed(self) -> None:
        self.most_in_flight = max(self.most_in_flight, len(self.kept))
        self._changed.set()

    async def until(self, condition: Callable[[Self], Any]) -> None:
        async with asyncio.timeout(REPLY_TIMEOUT_S):
            while not condition(self):
                self._changed.clear()
                await self._changed.wait()

    def payloads(self) -> list[bytes]:
        return [packet.payload for packet in self.taken]


class _Peer(asyncio.Protocol):
    def __init__(self, remote: Remote) -> None:
        self.remote = remote
        self.decoder = Decoder()
        self.transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self.remote.peers.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        del exc
        self.remote.peers.discard(self)

    def send(self, packet: Any) -> None:
        self.transport.write(encode(packet, self.decoder.version))

    def data_received(self, data: bytes) -> None:
        packets = self.decoder.feed(data)
        if self.decoder.is_buffering:
            packets += self.decoder.accept()
        for packet in packets:
            if self.transport.is_closing() or self.remote.mute:
                return
            self._handle(packet)
            self.remote.changed()

    def _handle(self, packet: Any) -> None:
        remote = self.remote
        match packet:
            case Connect():
                remote.connects.append(packet)
                if packet.clean_start:
                    remote.ids.clear()
                    remote.has_session = False
                properties = remote.terms if packet.version == 5 else None
                self.send(Connack(remote.has_session, remote.refuse, properties))
                remote.has_session = not remote.refuse
                if remote.refuse:
                    self.transport.close()
            case Publish():
                remote.seen.append(packet)
                verdict = remote.decide(packet)
                if verdict == "drop":
                    self.transport.abort()
                elif verdict == "keep":
                    remote.kept.append((self, packet))
                elif isinstance(verdict, int):
                    self.take(packet, verdict)
            case Pubrel():
                self._complete(packet.packet_id)
            case Pingreq():
                self.send(Pingresp())
            case Disconnect():
                self.transport.close()

    def _complete(self, packet_id: int) -> None:
        remote = self.remote
        known = packet_id in remote.ids
        remote.ids.discard(packet_id)
        if remote.completes:
            self.send(Pubcomp(packet_id, 0 if known or self.decoder.version < 5 else 0x92))
        else:
            remote.uncompleted += 1

    def take(self, packet: Publish, reason: int) -> None:
        remote = self.remote
        is_again = packet.qos == 2 and packet.packet_id in remote.ids
        if reason < 0x80 and not is_again:
            remote.taken.append(packet)
        if packet.qos == 1:
            self.send(Puback(packet.packet_id, reason))
        elif packet.qos == 2:
            if reason < 0x80:
                remote.ids.add(packet.packet_id)
            self.send(Pubrec(packet.packet_id, reason))


@asynccontextmanager
async def scripted(**options: Any) -> AsyncIterator[Remote]:
    remote = Remote(**options)
    await remote.start()
    try:
        yield remote
    finally:
        await remote.stop()
