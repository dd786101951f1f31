"""One network connection: reads packets, and hands them to the session. The base class ``Channel``
writes.

Rule 1. Most packets are handled at once, without an await. Packets that take time (a SUBSCRIBE that
        is saved, or anything that a plugin is asked about) go into the inbox, and one coroutine
        handles them in order. While it is busy, later packets queue behind them, except
        acknowledgements and PINGREQ.
Rule 2. A malformed packet ends this connection and nothing else; the bytes behind it are not read.
        Any function may raise MalformedPacket. It is caught where packets are taken from the
        socket or the inbox.
Rule 3. The bytes behind a CONNECT are not decoded until the client is accepted
        (``connections.strangers``).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable
from typing import Final

from broker_ext.connections.authentication import Authentication, method_of
from broker_ext.connections.channel import (
    COMPLAINED,
    LOST,
    WITH_WILL,
    Channel,
    Guard,
    Reception,
    Transport,
)
from broker_ext.connections.inbox import Inbox
from broker_ext.connections.mqtt5 import Mqtt5, keep_alive_s, valid_payload
from broker_ext.connections.subscribe import subscribe, subscribe_now, unsubscribe
from broker_ext.sessions.allowance import NotVerifiedError
from broker_ext.sessions.peer import DISCONNECTED, End
from broker_ext.sessions.session import Session
from broker_ext.wire import (
    PINGRESP,
    Auth,
    Connack,
    Connect,
    Decoder,
    Disconnect,
    MalformedPacket,
    Packet,
    Pingreq,
    Property,
    ProtocolError,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Reason,
    Subscribe,
    Unsubscribe,
    Words,
    encode,
)

log = logging.getLogger("amqtt_durable.connection")

HELD_BYTES_MAX: Final = 64 << 10
"""Bytes that a client may send behind a CONNECT that is not answered. More stay in the socket."""

FAILED: Final = End("connection lost", reason=Reason.UNSPECIFIED_ERROR)
REFUSED = End("authentication refused", reason=Reason.NOT_AUTHORIZED)

_NEVER_QUEUED: Final = frozenset({Puback, Pubrec, Pubrel, Pubcomp, Pingreq})


class Connection(Channel):
    """Reads the packets of one client."""

    __slots__ = ("_authenticating", "_inbox")

    def __init__(
        self, reception: Reception, transport: Transport, guard: Guard, *, peername: str
    ) -> None:
        super().__init__(reception, transport, guard, peername=peername)
        self._authenticating: asyncio.Task[None] | None = None
        self._inbox = Inbox()
        reception.connections.add(self)

    @property
    def is_behind(self) -> bool:
        return self._inbox.is_full

    def finish(self, end: End) -> None:
        self._inbox.clear()
        super().finish(end)

    def connection_lost(self, exc: Exception | None) -> None:
        self.reception.connections.discard(self)
        self.reception.strangers.forget(self)
        super().connection_lost(exc)

    # ----------------------------------------------------------------------------------- reading

    def data_received(self, data: bytes) -> None:
        self.heard = True
        if self.closed or self.ended is not None:
            return
        session = self.session
        if session is None:
            self._read_stranger(data)
            return
        packets = self.decoder.feed(data)
        if not self.confirmed:
            self._confirm(session, packets)
        self._read(session, packets)

    def _read(self, session: Session, packets: list[Packet]) -> None:
        """Handle packets, then the malformed one behind them, if there is one."""
        try:
            if packets:
                self._handle(session, packets)
        except MalformedPacket as error:
            self._malformed(error)
        if self.decoder.error is not None and self.ended is None and not self._inbox.is_busy:
            self._malformed(self.decoder.error)  # else after the packets in the inbox

    def _confirm(self, session: Session, packets: list[Packet]) -> None:
        """Note that the client knows of its session, because it sent something after the CONNACK.
        A DISCONNECT does not count: a client may send it because no CONNACK came."""
        if packets:
            self.confirmed = type(packets[0]) is not Disconnect
        else:
            self.confirmed = self.decoder.error is not None
        if self.confirmed:
            session.confirm()

    # --------------------------------------------------------------------- before it is accepted

    def _read_stranger(self, data: bytes) -> None:
        """Read the CONNECT of a client that is not accepted yet, and its AUTH packets."""
        self.reception.strangers.received(self, len(data))
        if self.ended is not None:
            return
        decoder = self.decoder
        packets = decoder.feed(data)
        if decoder.error is not None:
            self._malformed(decoder.error)
            return
        for packet in packets:  # one at most
            assert type(packet) is Connect
            self._set_version(packet)
            self._connecting = self._loop.create_task(self._connect(packet))
        if self.mqtt5 is not None and self.mqtt5.authentication.method is not None:
            self._authenticate(decoder)
        if decoder.holds and decoder.pending_bytes > HELD_BYTES_MAX:
            self.pause()

    def _set_version(self, connect: Connect) -> None:
        """Set what depends on the version of MQTT."""
        self.version = connect.version
        self.named = connect.client_id, connect.username or b""
        if connect.version < 5:
            return
        settings = self.settings
        authentication = Authentication(
            self.guard.exchange,
            self.send,
            method=method_of(connect.properties),
            timeout_s=settings.connect_timeout_s,
        )
        self.mqtt5 = Mqtt5(connect, settings, authentication)
        self.receive_maximum = self.mqtt5.terms.receive_maximum
        self.packet_bytes_max = self.mqtt5.terms.packet_bytes_max

    def _authenticate(self, decoder: Decoder) -> None:
        """Handle AUTH and DISCONNECT: a client that named a method sends nothing else until its
        CONNACK [MQTT5-3.1.2-30]."""
        try:
            while self.ended is None and (packet := decoder.next_held()) is not None:
                if type(packet) is Auth:
                    self._auth(packet)
                elif type(packet) is Disconnect:
                    self.finish(LOST)
                else:
                    what = "a packet in the middle of an authentication"
                    raise ProtocolError(what, "MQTT5-3.1.2-30")
        except MalformedPacket as error:
            self._malformed(error)
        if decoder.error is not None:
            self._malformed(decoder.error)

    def give_way(self) -> None:
        """End the connection: clients that are not accepted use too much memory, and this one has
        waited longest."""
        log.warning("client %s gives way: too much waits to be accepted", self.peername)
        if self._connecting is not None:
            self.refuse(Reason.SERVER_BUSY, b"too many clients at once")
        else:
            self.finish(LOST)

    async def _connect(self, packet: Connect) -> None:
        """Handle the CONNECT, then the packets that came right behind it."""
        if self.ended is not None:
            return
        try:
            self.guard.packet_received(packet)
            await self.registry.connect(self, packet)
            self._connecting = None
            if self.session is None or self.closed:
                if self.ended is None:
                    self.finish(LOST)
            elif self.ended is None:
                self._accepted(self.session, packet)
        except Exception:
            # a bug of ours in one CONNECT must not stop the broker; the client may try again
            log.exception("CONNECT of %r failed", packet.client_id)
            if self.session is None:
                self.refuse(Reason.SERVER_UNAVAILABLE)
            else:
                self.finish(FAILED)
        finally:
            self._connecting = None

    def _accepted(self, session: Session, connect: Connect) -> None:
        """Go on after the CONNACK: read the packets that came behind the CONNECT."""
        self.reception.strangers.forget(self)
        seconds = connect.keep_alive_s
        if self.mqtt5 is not None:
            seconds = keep_alive_s(self.settings, seconds)
        if seconds:
            delay = self.settings.timeout_disconnect_delay_s
            self.silent_after_s = (seconds + delay) * 1.5  # [MQTT-3.1.2-24]
        self.heard = True
        self._read(session, self.decoder.accept())
        self.resume_when_room()

    # ----------------------------------------------------------------------------------- packets

    def _handle(self, session: Session, packets: list[Packet]) -> None:
        if self.guard.slow or self._inbox.is_busy:
            self._queue(session, packets)
            return
        committer = self.committer
        before = committer.waiting_bytes
        five = self.mqtt5
        for i, packet in enumerate(packets):
            kind = type(packet)
            if kind is Publish:
                self._publish(session, packet if five is None else five.received(packet))  # type: ignore[arg-type]
            elif kind is Puback:
                session.out.puback(packet[0])  # type: ignore[misc]
            elif kind in _NEVER_QUEUED:
                self.answer(session, packet)
            elif kind is Subscribe and subscribe_now(self, session, packet):  # type: ignore[arg-type]
                pass
            else:
                self._queue(session, packets[i:])
                break
            if self.ended is not None:
                return
        session.send_more()
        if committer.waiting_bytes > before and committer.must_wait():
            self.pause_for_room()  # only publishers: others are served while a disk hangs (P11)

    def _publish(self, session: Session, packet: Publish) -> None:
        """Hand a message to the session, or answer why it is not taken."""
        flags, topic, packet_id, payload, properties = packet
        if topic[:1] == b"$":
            # applications must not use it [MQTT-4.7.2-1], but it is no error: refuse the message
            self._refuse_message(session, packet, Reason.TOPIC_NAME_INVALID)
            return
        expires_ms, forwarded = 0, b""
        if properties is not None:
            if not valid_payload(properties, payload):
                self._refuse_message(session, packet, Reason.PAYLOAD_FORMAT_INVALID)
                return
            interval_s = properties.get(Property.MESSAGE_EXPIRY_INTERVAL)
            if interval_s is not None:
                expires_ms = self.committer.clock.now_ms() + interval_s * 1000
            forwarded = properties.forwarded()
        self.figures.published += 1
        self.published += 1
        session.receive(
            topic,
            payload,
            (flags >> 1) & 3,
            packet_id,
            retain=bool(flags & 1),
            expires_ms=expires_ms,
            properties=forwarded,
        )

    def _refuse_message(self, session: Session, packet: Publish, reason: Reason) -> None:
        """Drop a message, and answer why. MQTT 3.1.1 cannot say no, so there it is acknowledged
        [MQTT-3.3.5-2]."""
        if packet.qos == 1:
            self.acknowledge(encode(Puback(packet.packet_id, reason), self.version), stored=False)
        elif packet.qos == 2:
            if self.mqtt5 is None or packet.packet_id in session.inbound:
                session.inbound.add(packet.packet_id)
                reason = Reason.SUCCESS  # in MQTT 5: an earlier message with this id was taken
            self.acknowledge(encode(Pubrec(packet.packet_id, reason), self.version), stored=False)

    def answer(self, session: Session, packet: Packet) -> None:
        """Handle an acknowledgement of the client, PUBREL or PINGREQ."""
        match packet:
            case Puback():
                session.out.puback(packet.packet_id)
            case Pubrec():
                if packet.reason < Reason.UNSPECIFIED_ERROR:
                    session.pubrec(packet.packet_id)
                else:
                    session.out.refused(packet.packet_id)
            case Pubrel():
                session.pubrel(packet.packet_id)
            case Pubcomp():
                session.out.pubcomp(packet.packet_id)
            case Pingreq():
                self.write(PINGRESP)
            case _:
                raise AssertionError(packet)

    # ------------------------------------------------------------------------------ the inbox

    def _queue(self, session: Session, packets: list[Packet]) -> None:
        """Handle packets in order, behind those that take time."""
        for packet in packets:
            if type(packet) is Auth:
                self._auth(packet)
            elif type(packet) in _NEVER_QUEUED:
                self.guard.packet_received(packet)
                self.answer(session, packet)
            else:
                self._inbox.add(packet)
                if type(packet) is Publish and self.mqtt5 is not None:
                    # count it now, since the PUBREL of an earlier message does not queue
                    self.mqtt5.count(packet)
        session.send_more()
        self._inbox.start(self._handle_queued)
        if self._inbox.is_full:
            self.pause()

    async def _handle_queued(self) -> None:
        """Handle the packets of the inbox, one after the other."""
        inbox = self._inbox
        try:
            while self.ended is None and (packet := inbox.take()) is not None:
                await self._handle_slowly(packet)
        except MalformedPacket as error:
            self._malformed(error)
        except Exception:
            log.exception("client %r: a packet could not be handled", self.peername)
            self.finish(FAILED)
        finally:
            inbox.done()
            self.resume_when_room()
        if self.ended is None:
            if self.session is not None:
                self.session.send_more()
            if self.decoder.error is not None:
                self._malformed(self.decoder.error)

    async def _handle_slowly(self, packet: Packet) -> None:
        """Handle a packet that takes time, or that came behind one."""
        session = self.session
        assert session is not None
        if type(packet) is Publish and self.mqtt5 is not None:
            packet = self.mqtt5.received(packet)
        self.guard.packet_received(packet)
        match packet:
            case Publish():
                await self._publish_if_permitted(session, packet)
            case Subscribe():
                await subscribe(self, session, packet)
            case Unsubscribe():
                await unsubscribe(self, session, packet)
            case Disconnect():
                self._disconnect(session, packet)
            case _:
                self.answer(session, packet)

    async def _publish_if_permitted(self, session: Session, packet: Publish) -> None:
        guard = self.guard
        guard.message_received(packet, permitted=None)
        if packet.topic[:1] != b"$":
            if not await guard.may_publish(packet.topic):
                guard.message_received(packet, permitted=False)
                self._refuse_message(session, packet, Reason.NOT_AUTHORIZED)
                return
            if self.ended is not None or session.sealed:
                return
            guard.message_received(packet, permitted=True)
        committer = self.committer
        before = committer.waiting_bytes
        self._publish(session, packet)
        if committer.waiting_bytes > before and committer.must_wait():
            self.pause_for_room()

    def _disconnect(self, session: Session, packet: Disconnect) -> None:
        if self.mqtt5 is not None:
            self.mqtt5.leave(packet)
            session.expiry_s = self.mqtt5.terms.granted_expiry_s(self.settings)
        if packet.reason >= Reason.UNSPECIFIED_ERROR:
            self.finish(COMPLAINED)
        else:
            self.finish(WITH_WILL if packet.reason else DISCONNECTED)

    # ---------------------------------------------------------------------------- authentication

    async def authenticate(self, connect: Connect) -> bytes | Reason:
        """Return the user of a CONNECT (b"" = anonymous), or why it is refused."""
        failures = self.reception.failures
        if failures.are_too_many(self.address) and not self.guard.remembers(connect):
            return Reason.CONNECTION_RATE_EXCEEDED
        try:
            user = await self._ask_for_user(connect)
        except NotVerifiedError:
            return Reason.CONNECTION_RATE_EXCEEDED
        if user in {Reason.BAD_USER_NAME_OR_PASSWORD, Reason.NOT_AUTHORIZED}:
            failures.count(self.address)
        return user

    async def _ask_for_user(self, connect: Connect) -> bytes | Reason:
        five = self.mqtt5
        if five is not None and method_of(connect.properties) is not None:
            user = await five.authentication.begin(connect)
            if not five.can_accept(connect):
                return Reason.PACKET_TOO_LARGE
            if not isinstance(user, Reason):
                self.guard.accepted(connect, user)
            return user
        known = await self.guard.authenticate(connect)
        if known is None:
            named = connect.username is not None or connect.password is not None
            return Reason.BAD_USER_NAME_OR_PASSWORD if named else Reason.NOT_AUTHORIZED
        return known

    def _auth(self, packet: Auth) -> None:
        """Handle an answer in an authentication that is under way, or begin a new one."""
        assert self.mqtt5 is not None
        authentication = self.mqtt5.authentication
        if authentication.answer(packet):
            return
        if self.session is not None and authentication.begins_again(packet):
            self._authenticating = asyncio.ensure_future(
                self._authenticate_again(self.session, packet)
            )
            return
        raise ProtocolError("an AUTH packet that nothing called for", "MQTT5-4.12.0-6")

    async def _authenticate_again(self, session: Session, packet: Auth) -> None:
        """Authenticate the client again; other packets are handled meanwhile [MQTT5-4.12.1-1]."""
        assert self.mqtt5 is not None
        told = await self.mqtt5.authentication.again(packet, session.client_id, session.user)
        if self.ended is not None:
            return
        if told is None:
            self.finish(REFUSED)
        else:
            self.send(Auth(Reason.SUCCESS, told))

    # -------------------------------------------------------------------------- for the registry

    def refusal(self, connect: Connect) -> Reason | None:
        """Return why a CONNECT of MQTT 5 cannot be accepted from anybody, None = it can."""
        if self.mqtt5 is None:
            return None
        return Reason.USE_ANOTHER_SERVER if self.elsewhere else self.mqtt5.refuses(connect)

    def expiry_s(self, connect: Connect) -> int | None:
        """Return how long the session is kept after its connection, None = for ever. Before MQTT 5,
        Clean Session means both: begin anew, and keep nothing."""
        if self.mqtt5 is not None:
            return self.mqtt5.terms.granted_expiry_s(self.settings)
        return 0 if connect.clean_start else self.settings.session_expiry_interval_s

    async def may_subscribe(self, topic_filter: bytes) -> bool:
        """Whether the topic plugins permit it."""
        return await self.guard.may_subscribe(topic_filter)

    def may_receive(self, topic: bytes) -> bool | Awaitable[bool]:
        """Whether the client may receive a topic. Awaitable if a plugin has to be asked."""
        return self.guard.may_receive(topic)

    def accept(self, connect: Connect, *, session_present: bool, words: Words) -> None:
        """Send the CONNACK that accepts. words: why no session is present, for MQTT 5."""
        session = self.session
        assert session is not None
        self.named = connect.client_id, session.user
        self.since_ms = self.committer.clock.now_ms()
        made = "new" if session.durable else "transient"
        self.note("connected", session="resumed" if session_present else made)
        five = self.mqtt5
        self.send(
            Connack(session_present)
            if five is None
            else five.connack(connect, session_present, words)
        )
        self.guard.connected(session)
