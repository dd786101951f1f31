"""One network connection of a bridge, from its CONNECT to its end.

The calling order: the socket calls ``open``, which sends CONNECT. ``connack`` returns the answer.
The socket is then not read until the session is open and ``start`` is called.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final, cast

from broker_ext.bridges.errors import BridgeError
from broker_ext.connections.channel import Channel, Pause
from broker_ext.connections.connection_set import ConnectionSet
from broker_ext.connections.timers import Timer
from broker_ext.connections.transport import Transport
from broker_ext.wire import (
    DISCONNECT,
    PINGREQ,
    Connack,
    Connect,
    Decoder,
    MalformedPacket,
    Packet,
    Reason,
    encode,
)

LOST: Final = "the connection was lost"
CHECK_S: Final = 1.0
"""Time between two checks of the deadlines."""
PING_SHARE: Final = 0.75
"""The part of the keep alive after which a PINGREQ is sent."""


class BridgeConnection(asyncio.Protocol):
    """The socket of a bridge, its decoder and its keep alive.

    patience_s: how long the remote broker may take to answer a PINGREQ.
    packet_bytes_max: the largest packet that this broker reads.
    channel: writes to the socket, from ``open`` on.
    is_congested: the socket takes no more messages.
    ended: why the connection has ended, "" = it has not.
    on_packets: gets the packets behind the CONNACK. It may raise BridgeError or MalformedPacket.
    on_writable: called when the socket takes messages again.
    on_check: called each second with the monotonic time. It may raise BridgeError.
    on_end: called once, when the connection ends.
    """

    def __init__(self, connection_set: ConnectionSet, connect: Connect, patience_s: float) -> None:
        self.version = connect.version
        self.packet_bytes_max = connection_set.registry.settings.max_packet_bytes
        self.channel: Channel
        self.is_congested = False
        self.ended = ""
        self.on_packets: Callable[[list[Packet]], None] | None = None
        self.on_writable: Callable[[], None] = lambda: None
        self.on_check: Callable[[float], None] = lambda _: None
        self.on_end: Callable[[], None] = lambda: None
        self._connection_set = connection_set
        self._connect = connect
        self._patience_s = patience_s
        self._decoder = Decoder(
            server=False, version=connect.version, packet_bytes_max=self.packet_bytes_max
        )
        self._transport: Transport | None = None
        self._timer = Timer(connection_set.timers, self._check)
        self._buffered: list[Packet] = []
        self._is_answered = asyncio.Event()
        self._is_gone = asyncio.Event()
        self._ping_interval_s = inf
        self._ping_due_s = inf

    # ------------------------------------------------------------------------- the handshake

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.open(cast("asyncio.Transport", transport))

    def open(self, transport: Transport) -> None:
        """Send CONNECT: the socket, or the WebSocket on it, is open."""
        self._transport = transport
        self.channel = Channel(self._connection_set, transport, self._timer)
        self.channel.write(encode(self._connect))

    async def connack(self) -> Connack:
        """Wait for the remote broker's answer. Raises BridgeError."""
        await self._is_answered.wait()
        if not self._buffered:
            raise BridgeError(self.ended)
        first = self._buffered.pop(0)
        if type(first) is not Connack:
            raise BridgeError("the first answer is no CONNACK")  # [MQTT-3.2.0-1]
        return first

    def start(self, keep_alive_s: int) -> None:
        """Handle packets, beginning with those that came behind the CONNACK."""
        self._ping_interval_s = PING_SHARE * keep_alive_s
        self._ping_due_s = self._connection_set.timers.clock.monotonic() + self._ping_interval_s
        self._timer.restart_keep_alive()
        buffered, self._buffered = self._buffered, []
        self._handle(buffered)
        self.channel.resume(Pause.CONNECT)

    # ------------------------------------------------------------------------------- reading

    def data_received(self, data: bytes) -> None:
        if self.ended:
            return
        self._timer.heard = self._connection_set.timers.tick
        packets = self._decoder.feed(data)
        if self.on_packets is not None:
            self._handle(packets)
        elif packets:
            self._buffered += packets
            self.channel.pause(Pause.CONNECT)
            self._is_answered.set()
        elif self._decoder.error is not None and not self._is_answered.is_set():
            self.abort(f"{_text_of(self._decoder.error)}; check the address and the version")

    def _handle(self, packets: list[Packet]) -> None:
        assert self.on_packets is not None
        try:
            self.on_packets(packets)
        except MalformedPacket as error:
            self.abort(_text_of(error))
        except BridgeError as error:
            self.abort(str(error))
        if self._decoder.error is not None:
            self.abort(_text_of(self._decoder.error))

    def pause_writing(self) -> None:
        self.is_congested = True
        self.channel.congested()

    def resume_writing(self) -> None:
        self.is_congested = False
        self.channel.relieved()
        if not self.ended:
            self.on_writable()

    # ----------------------------------------------------------------------------- deadlines

    @property
    def waits_for_store(self) -> bool:
        """Whether the socket is not read because of this broker, so no answer can be seen."""
        return any(reason is not Pause.UNREAD for reason in self.channel.paused)

    def _check(self, now_s: float) -> float:
        """Send PINGREQ, and end the connection if a deadline has passed. Returns the next time."""
        if now_s >= self._ping_due_s:
            self._ping_due_s = now_s + self._ping_interval_s
            self.channel.write(PINGREQ)
        silence_s = now_s - self._timer.heard.ended_s
        try:
            self.on_check(now_s)
        except BridgeError as error:
            self.abort(str(error))
        if silence_s > self._ping_interval_s + self._patience_s and not self.waits_for_store:
            self.abort("no answer in time")
        return now_s + min(CHECK_S, self._ping_interval_s / 4)

    # ------------------------------------------------------------------------------- the end

    def abort(self, why: str) -> None:
        """End the connection at once, unless it has ended. The remote broker publishes the will."""
        if self.ended:
            return
        self._end(why)
        if self._transport is not None:
            self.channel.flush()
            self.channel.lost()
            self._transport.abort()

    def disconnect(self, why: str) -> None:
        """End the connection with DISCONNECT, behind all that was written."""
        if not self.ended:
            self._end(why)
            self.channel.write(DISCONNECT)
            self.channel.close(half=True)

    def _end(self, why: str) -> None:
        self.ended = why
        self._timer.stop()
        self._is_answered.set()
        self.on_end()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._transport is not None:
            self.channel.lost()
        self._transport = None
        reason = getattr(exc, "reason", None)  # with TLS 1.3, a certificate is refused this late
        self.abort(f"the connection was lost (TLS: {reason})" if reason else LOST)
        self._is_gone.set()

    @property
    def is_gone(self) -> bool:
        """Whether the socket is gone."""
        return self._is_gone.is_set()

    async def closed(self) -> None:
        """Wait until the socket is gone."""
        await self._is_gone.wait()


def _text_of(error: MalformedPacket) -> str:
    if error.reason_code == Reason.PACKET_TOO_LARGE:
        return "the remote broker sends a packet beyond this broker's max_packet_bytes"
    return f"a malformed answer ({error.what})"
