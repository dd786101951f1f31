"""Bridge sinks: each message is published to another MQTT broker with QoS 1 or 2.

Rule 1. A message is delivered when the other broker has answered PUBACK or PUBCOMP with a reason
        code below 0x80.
Rule 2. A bridge has one connection and keeps the order of the history. If the connection ends, the
        bridge connects again after 1 s, 2 s, 4 s, ... 60 s. Messages that were in flight go first,
        with their packet ids and DUP = 1, and one at a time: if one of them breaks the connection,
        those behind it are not sent over and over.
Rule 3. With MQTT 5 the other broker keeps the session meanwhile, so a message of QoS 2 arrives
        exactly once. After a restart of *this* broker, and with MQTT 3.1.1, the session is a new
        one: packet ids start over, and the other broker could take a new message for an old one.
Rule 4. If LOSSES_MAX connections in a row end without an acknowledgement, the first message in
        flight has failed: it may be what breaks them. It is tried again later, and the others
        continue.
Rule 5. The bridge obeys the CONNACK: Receive Maximum, Maximum Packet Size, Maximum QoS, Retain
        Available and Server Keep Alive.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections import deque
from collections.abc import Callable
from dataclasses import asdict
from typing import Final

from broker_ext.access.client_tls import client_context
from broker_ext.config.bridges import MOSQUITTO_INFLIGHT
from broker_ext.config.sinks import BridgeSettings, read_secret
from broker_ext.sinks.dispatcher import Outgoing, Sent
from broker_ext.wire import (
    CONNACK_CODES,
    DISCONNECT,
    FOUR,
    PACKET_ID,
    PINGREQ,
    PUBREL_HEAD,
    Connack,
    Connect,
    Decoder,
    Disconnect,
    Packet,
    Pingresp,
    Properties,
    Property,
    Puback,
    Pubcomp,
    Pubrec,
    Reason,
    UnencodablePacket,
    encode,
    properties_field,
    publish_head,
)
from storage.api import RETAINED
from storage.api.outbox import Failure
from storage.system.clock import Clock
from storage.system.tasks import Tasks

log = logging.getLogger("amqtt_durable.sinks")

BACK_OFF_S: Final = (1.0, 60.0)
SESSION_S: Final = 24 * 3600
"""How long the other broker is asked to keep the session (MQTT 5)."""
LOSSES_MAX: Final = 3
PACKET_IDS: Final = 65_535
READ_BYTES: Final = 64 << 10

_NOT_FOUND: Final = 0x92
_QUOTA_EXCEEDED: Final = 0x97
_REJECTED: Final = frozenset({0x87, 0x90, 0x95, 0x99})
"""Not authorized, topic name invalid, packet too large, payload format invalid."""


def failure_of(reason: int) -> Failure:
    """Return what a reason code means for a message. Pure."""
    if reason < 0x80:
        return Failure.NONE
    if reason == _QUOTA_EXCEEDED:
        return Failure.THROTTLED
    return Failure.REJECTED if reason in _REJECTED else Failure.INDETERMINATE


class _BridgeMessage:
    """A message that is queued or in flight.

    packet_id: 0 = the message is not sent yet.
    is_received: the PUBREC has arrived.
    is_resent: the message was in flight when a connection ended.
    settled: gets the result of the send.
    """

    __slots__ = ("is_received", "is_resent", "outgoing", "packet_id", "settled")

    def __init__(self, outgoing: Outgoing) -> None:
        self.outgoing = outgoing
        self.packet_id = 0
        self.is_received = False
        self.is_resent = False
        self.settled: asyncio.Future[Sent] = asyncio.get_running_loop().create_future()


class BridgeSinkSender:
    """The sender of one bridge sink."""

    ordered = True

    def __init__(self, settings: BridgeSettings, clock: Clock) -> None:
        self.window = settings.window
        self.is_ready = False
        self.problem = ""
        self._settings = settings
        self._clock = clock
        self._client_id = b""
        self._password: bytes | None = None
        self._tls: ssl.SSLContext | None = None
        self._writer: asyncio.StreamWriter | None = None
        self._is_new = True
        """Whether the other broker is to begin a new session."""
        self._bytes_max = 0
        self._qos_max = settings.qos
        self._retains = settings.retain
        self._ping_s = 0.0
        self._next_id = 0
        self._in_flight: dict[int, _BridgeMessage] = {}
        self._waiting: deque[_BridgeMessage] = deque()
        self._losses = 0
        self._overdue: _BridgeMessage | None = None
        """The oldest message in flight when the last PINGRESP came."""
        self._on_change: Callable[[], None]
        self._tasks = Tasks()

    # -------------------------------------------------------------------- the connection

    def read_files(self) -> None:
        """Read the files for the next connection."""
        settings = self._settings
        tls = client_context(**asdict(settings.tls)) if settings.tls is not None else None
        if settings.password_file:
            self._password = read_secret("password_file", settings.password_file)
        self._tls = tls

    async def open(self, on_change: Callable[[], None], db_id: str) -> None:
        self._on_change = on_change
        settings = self._settings
        client_id = settings.client_id or f"amqtt-durable-{settings.name}-{db_id[:8]}"
        self._client_id = client_id.encode()
        if (settings.version, settings.qos) == (4, 2) and self.window > MOSQUITTO_INFLIGHT:
            log.warning(
                "sink %r: inflight is %d; Mosquitto silently discards QoS 2 messages of MQTT 3.1.1"
                " beyond its max_inflight_messages (%d by default)",
                settings.name,
                self.window,
                MOSQUITTO_INFLIGHT,
            )
        self._tasks.spawn(self._keep_connected())

    async def _keep_connected(self) -> None:
        wait_s = BACK_OFF_S[0]
        while True:
            why = await self._run_connection()
            if self.is_ready:
                self.is_ready = False
                wait_s = BACK_OFF_S[0]
                self._count_loss(why)
            self._set_problem(why)
            await asyncio.sleep(wait_s)
            wait_s = min(wait_s * 2, BACK_OFF_S[1])

    async def _run_connection(self) -> str:
        """Connect, and handle packets until the connection ends. Returns why it ended."""
        settings = self._settings
        port = settings.port or (8883 if self._tls else 1883)
        try:
            async with asyncio.timeout(settings.timeout):
                reader, writer = await asyncio.open_connection(settings.host, port, ssl=self._tls)
        except TimeoutError:
            return "no answer in time"
        except OSError as error:
            return f"no connection ({error.strerror or type(error).__name__})"
        except UnicodeError:
            return "no connection (host is not a valid name)"
        self._writer = writer
        writer.write(encode(self._connect()))
        try:
            return await self._read(reader)
        except OSError:
            return "the connection was lost"
        finally:
            self._writer = None
            writer.transport.abort()

    def _connect(self) -> Connect:
        settings, is_5 = self._settings, self._settings.version == 5
        properties = Properties(((Property.SESSION_EXPIRY_INTERVAL, SESSION_S),))
        return Connect(
            settings.version,
            self._client_id,
            clean_start=self._is_new or not is_5,
            keep_alive_s=settings.keep_alive,
            username=settings.username.encode() or None,
            password=self._password,
            properties=properties if is_5 else None,
        )

    async def _read(self, reader: asyncio.StreamReader) -> str:
        """Handle packets until the connection ends; ping the other broker if it is silent."""
        decoder = Decoder(server=False, version=self._settings.version)
        self._ping_s, is_pinged = self._settings.timeout, False
        while decoder.error is None:
            try:
                async with asyncio.timeout(self._ping_s):
                    data = await reader.read(READ_BYTES)
            except TimeoutError:
                if is_pinged or not self.is_ready:
                    return "no answer in time"
                is_pinged = True
                self._write(PINGREQ)
                continue
            if not data:
                return "the connection was lost"
            is_pinged = False
            for packet in decoder.feed(data):
                if why := self._handle(packet):
                    return why
        hint = "" if self.is_ready else "; check port, tls and version"
        return f"a malformed answer ({decoder.error.what}){hint}"

    def _handle(self, packet: Packet) -> str:
        """Handle a packet. Returns why the connection has to end, "" = it continues."""
        if isinstance(packet, Puback | Pubrec | Pubcomp):
            self._acknowledged(packet)
        elif isinstance(packet, Connack) and not self.is_ready:
            limits = packet.properties or Properties(())
            if packet.reason:
                return f"refused: {self._text_of(packet.reason)}"
            if limits.get(Property.MAXIMUM_QOS, 2) == 0:
                return "the remote broker has Maximum QoS 0, so it acknowledges nothing"
            self._adopt(limits)
            self._resume(session_present=packet.session_present)
        elif isinstance(packet, Disconnect):
            return f"disconnected: {Reason(packet.reason).text}"
        elif isinstance(packet, Pingresp):
            oldest = next(iter(self._in_flight.values()), None)
            if oldest is not None and oldest is self._overdue:
                return "a message was not acknowledged in time"
            self._overdue = oldest
        return ""

    def _text_of(self, reason: int) -> str:
        return Reason(reason).text if self._settings.version == 5 else CONNACK_CODES[reason]

    def _adopt(self, limits: Properties) -> None:
        """Obey the limits of a CONNACK (rule 5)."""
        settings = self._settings
        qos_max = min(settings.qos, limits.get(Property.MAXIMUM_QOS, 2))
        retains = settings.retain and bool(limits.get(Property.RETAIN_AVAILABLE, 1))
        if qos_max < self._qos_max:
            log.warning("sink %r: the remote broker has Maximum QoS 1: using that", settings.name)
        if self._retains and not retains:
            log.warning("sink %r: the remote broker cannot retain: clearing RETAIN", settings.name)
        self._qos_max, self._retains = qos_max, retains
        self.window = min(settings.window, limits.get(Property.RECEIVE_MAXIMUM, PACKET_IDS))
        self._bytes_max = limits.get(Property.MAXIMUM_PACKET_SIZE, 0)
        keep_alive_s = limits.get(Property.SERVER_KEEP_ALIVE, settings.keep_alive)
        self._ping_s = 0.75 * (keep_alive_s or 65_535)

    def _resume(self, *, session_present: bool) -> None:
        """Begin to send: messages that were in flight go first."""
        self._waiting.extendleft(reversed(self._in_flight.values()))
        self._in_flight.clear()
        for inflight in self._waiting:
            inflight.is_resent = inflight.packet_id > 0
            inflight.is_received &= session_present  # else the remote broker has forgotten it
        if not self._losses:  # else only an acknowledgement shows that it works
            self.problem = ""
        self._overdue = None
        self._is_new = False
        self.is_ready = True
        self._send_waiting()
        self._on_change()

    def _count_loss(self, why: str) -> None:
        """Apply rule 4. The next session is a new one, because the packet id must be free."""
        if not self._in_flight:
            return
        self._losses += 1
        if self._losses == LOSSES_MAX:
            self._losses = 0
            self._is_new = True
            failed = self._in_flight.pop(next(iter(self._in_flight)))
            _settle(failed, Sent(Failure.INDETERMINATE, f"{LOSSES_MAX} times in a row: {why}"))

    def _set_problem(self, problem: str) -> None:
        if problem != self.problem:
            self.problem = problem
            self._on_change()

    def _write(self, data: bytes) -> None:
        if self._writer is not None:
            self._writer.write(data)

    async def close(self) -> None:
        self._write(DISCONNECT)
        await self._tasks.cancel()

    # ------------------------------------------------------------------------- a message

    async def send(self, outgoing: Outgoing) -> Sent:
        inflight = _BridgeMessage(outgoing)
        self._waiting.append(inflight)
        self._send_waiting()
        return await inflight.settled

    def _send_waiting(self) -> None:
        """Send waiting messages in their order, as many as the other broker accepts."""
        while self.is_ready and self._waiting and len(self._in_flight) < self.window:
            if self._in_flight and next(iter(self._in_flight.values())).is_resent:
                return
            inflight = self._waiting.popleft()
            if inflight.settled.done():
                continue
            try:
                data = self._packet(inflight)
            except UnencodablePacket as error:
                _settle(inflight, Sent(Failure.REJECTED, str(error)))
                continue
            self._in_flight[inflight.packet_id] = inflight
            self._write(data)

    def _packet(self, inflight: _BridgeMessage) -> bytes:
        """Encode the PUBLISH of a message, or its PUBREL. Raises UnencodablePacket."""
        if inflight.is_received:
            return PUBREL_HEAD + PACKET_ID[inflight.packet_id]
        settings, message = self._settings, inflight.outgoing.message
        if not inflight.is_resent:
            inflight.packet_id = self._free_id()
        rest = message.payload
        if settings.version == 5:
            expiry = b""
            if message.expires_ms:
                left_s = max((message.expires_ms - self._clock.now_ms()) // 1000, 1)
                expiry = bytes((Property.MESSAGE_EXPIRY_INTERVAL,)) + FOUR.write(left_s)
            rest = properties_field(expiry + message.properties) + rest
        is_retained = self._retains and bool(message.flags & RETAINED)
        qos = min(message.qos or 1, self._qos_max)
        first = 0x30 | inflight.is_resent << 3 | qos << 1 | is_retained
        topic = settings.topic_prefix.encode() + message.topic
        data = publish_head(first, topic, 2 + len(rest)) + PACKET_ID[inflight.packet_id] + rest
        if 0 < self._bytes_max < len(data):
            raise UnencodablePacket("it exceeds the remote broker's Maximum Packet Size")
        return data

    def _free_id(self) -> int:
        """Return a packet id that no message has."""
        while True:
            self._next_id = self._next_id % PACKET_IDS + 1
            if self._next_id not in self._in_flight:
                return self._next_id

    def _acknowledged(self, packet: Puback | Pubrec | Pubcomp) -> None:
        inflight = self._in_flight.get(packet.packet_id)
        if inflight is None:
            # Mosquitto repeats its PUBRECs on resume. A PUBREL now would free the packet id, and
            # the PUBLISH that still waits to be resent would count as a new message.
            return
        if isinstance(packet, Pubrec) and packet.reason < 0x80:
            inflight.is_received = True
            self._write(PUBREL_HEAD + PACKET_ID[packet.packet_id])
            return
        del self._in_flight[packet.packet_id]
        self._losses = 0
        # in a PUBCOMP: the PUBREL had arrived before the connection was lost
        reason = 0 if packet.reason == _NOT_FOUND else packet.reason
        sent = Sent()
        if failure := failure_of(reason):
            sent = Sent(failure, f"reason 0x{reason:02X}, {Reason(reason).text}")
        _settle(inflight, sent)
        self._set_problem("")
        self._send_waiting()


def _settle(inflight: _BridgeMessage, sent: Sent) -> None:
    if not inflight.settled.done():  # else its ``send`` was cancelled
        inflight.settled.set_result(sent)
