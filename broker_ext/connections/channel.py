"""The socket of a connection: writing, back pressure, and the end.

Rule 1. Acknowledgements leave in the order of the packets that they acknowledge [MQTT-4.6.0-2]. One
        that waits for a commit holds back those behind it.
Rule 2. The broker sends no messages to a client that does not read, and reads nothing from a client
        that sends faster than the store commits (P12).
Rule 3. The broker reads nothing from a client that does not read its answers, and ends its
        connection after UNREAD_S.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import KW_ONLY, dataclass, field
from typing import Final, Protocol

from broker_ext.connections.authentication import Exchange
from broker_ext.connections.mqtt5 import ANY, Mqtt5, with_words
from broker_ext.connections.strangers import Strangers
from broker_ext.delivery.ledger import Flight
from broker_ext.events import Events
from broker_ext.figures import Figures
from broker_ext.sessions.allowance import Failures
from broker_ext.sessions.connect import Registry
from broker_ext.sessions.peer import DISCONNECTED, End
from broker_ext.sessions.session import Session
from broker_ext.settings import Settings
from broker_ext.wire import (
    PACKET_ID,
    Connack,
    Connect,
    Decoder,
    Disconnect,
    MalformedPacket,
    Packet,
    Property,
    Publish,
    Reason,
    TopicNames,
    Words,
    encode,
    publish_head,
    return_code,
    valid_reason,
)
from broker_ext.wire.kinds import CONNACK
from storage.api import Entry
from storage.committer import Committer
from storage.rows.names import NameCache

log = logging.getLogger("amqtt_durable.connection")

WRITE_HIGH_BYTES: Final = 256 << 10
"""A socket with more than this unsent is congested: its session sends nothing more."""
LINGER_S: Final = 5.0
"""Time that a closed connection has to send its last bytes."""
HEADS_MAX: Final = 4096
HEADS_BYTES_MAX: Final = 1 << 20
"""Limits of the cache of PUBLISH headers: their number, and the bytes of their topics."""
ANSWERS_BYTES_MAX: Final = 256 << 10
"""Bytes of answers that wait for a client to read, or for a commit: 60,000 PUBACKs."""
UNREAD_S: Final = 60.0
"""Time that a client may leave so many answers unread."""

LOST = End("connection lost")
SILENT = End("keep alive", reason=Reason.KEEP_ALIVE_TIMEOUT)
WITH_WILL = End("disconnect with will")
COMPLAINED = End("disconnect with an error")
"""The client sent DISCONNECT with a reason code of 0x80 or above."""
LEFT: Final = frozenset({LOST, DISCONNECTED, WITH_WILL, COMPLAINED})
"""Ends after which a client sends nothing more."""
UNREAD = End("answers not read")
TOO_SMALL = End("maximum packet size", reason=Reason.PACKET_TOO_LARGE)

_heads: NameCache[tuple[int, bytes, int], bytes] = NameCache(HEADS_MAX, HEADS_BYTES_MAX)


class Transport(Protocol):
    """The methods of an asyncio transport that a connection uses."""

    def write(self, data: bytes) -> None: ...
    def can_write_eof(self) -> bool: ...
    def write_eof(self) -> None: ...
    def close(self) -> None: ...
    def abort(self) -> None: ...
    def pause_reading(self) -> None: ...
    def resume_reading(self) -> None: ...


class Guard(Protocol):
    """Asks and informs amqtt's plugins, for one connection. ``broker_ext.plugin.guard`` explains
    the methods."""

    slow: bool
    """Whether some plugin gets every packet or filters topics: then all packets use the inbox."""

    async def authenticate(self, connect: Connect) -> bytes | None: ...
    def remembers(self, connect: Connect) -> bool: ...
    def exchange(self, method: bytes, client_id: bytes) -> Exchange | None: ...
    def accepted(self, connect: Connect, user: bytes) -> None: ...

    async def may_publish(self, topic: bytes) -> bool: ...
    async def may_subscribe(self, topic_filter: bytes) -> bool: ...
    async def may_receive(self, topic: bytes) -> bool: ...

    def packet_received(self, packet: Packet) -> None: ...
    def packet_sent(self, data: bytes) -> None: ...
    def message_received(self, packet: Publish, *, permitted: bool | None) -> None: ...
    def subscribed(self, topic_filter: bytes, qos: int) -> None: ...
    def unsubscribed(self, topic_filter: bytes) -> None: ...
    def connected(self, session: Session) -> None: ...
    def disconnected(self, session: Session, end: End) -> None: ...
    def closed(self) -> None: ...


class Reception:
    """The parts of a broker that its connections share.

    connections: all that are open, also before their CONNECT. names: one object for each topic.
    """

    def __init__(self, registry: Registry, events: Events) -> None:
        self.registry = registry
        self.events = events
        self.connections: set[Channel] = set()
        self.strangers = Strangers()
        self.failures = Failures(registry.settings.max_failed_logins, registry.committer.clock)
        self.names = TopicNames()

    def check_deadlines(self, now_s: float) -> None:
        """End the connections that have timed out."""
        for connection in list(self.connections):
            connection.overdue(now_s)


# slots save memory for each client, and time for each message
@dataclass(slots=True, weakref_slot=True, eq=False, repr=False)
class Channel(asyncio.Protocol):
    """One client's socket, from accept to close. Implements ``sessions.peer.Peer``.

    mqtt5: what MQTT 5 adds; None for older versions, and before CONNECT.
    """

    reception: Reception
    transport: Transport
    guard: Guard
    peername: str

    _: KW_ONLY
    version: int = 4
    session: Session | None = None
    mqtt5: Mqtt5 | None = None
    receive_maximum: int = ANY.receive_maximum
    packet_bytes_max: int = ANY.packet_bytes_max
    elsewhere: bytes = b""
    """Server Reference for an MQTT 5 client that has to use another address; b"" = none."""
    named: tuple[bytes, bytes] = b"", b""
    """Client id and user, as in its CONNECT."""
    since_ms: int = 0
    published: int = 0
    delivered: int = 0
    """Numbers of messages, from the client and to it."""

    congested: bool = False
    closed: bool = False
    ended: End | None = None
    confirmed: bool = False
    heard: bool = True
    silent_after_s: float = 0.0
    gone: asyncio.Future[None] | None = None
    """Done when the socket is closed, None = nobody waits for that."""
    _connecting: asyncio.Task[None] | None = None
    _said_why: bool = False
    _had_last_word: bool = False

    _parts: list[bytes] = field(default_factory=list)
    _parts_bytes: int = 0
    _flush_scheduled: bool = False
    _waiting: list[tuple[object, bytearray]] = field(default_factory=list)
    """Acknowledgements that wait for a commit: batch and bytes. There are few batches, and a deque
    takes 760 bytes for each client."""
    _paused: bool = False
    _stopped: bool = False
    _unread_bytes: int = 0

    registry: Registry = field(init=False)
    committer: Committer = field(init=False)
    figures: Figures = field(init=False)
    settings: Settings = field(init=False)
    decoder: Decoder = field(init=False)
    deadline_s: float = field(init=False)
    _loop: asyncio.AbstractEventLoop = field(init=False)

    def __post_init__(self) -> None:
        registry = self.registry = self.reception.registry
        self.committer = registry.committer
        self.figures = registry.figures
        self.settings = registry.settings
        self.decoder = Decoder(
            packet_bytes_max=self.settings.max_packet_bytes,
            connect_bytes_max=self.settings.max_connect_bytes,
            names=self.reception.names,
        )
        self.deadline_s = self.committer.clock.monotonic() + self.settings.connect_timeout_s
        self._loop = asyncio.get_running_loop()
        self.figures.connections += 1

    def __repr__(self) -> str:
        return f"<connection {self.peername}>"

    @property
    def address(self) -> str:
        """Host of the client, without the port."""
        return self.peername.rpartition(":")[0]

    def note(self, kind: str, **about: object) -> None:
        """Record an event of this connection."""
        client_id, user = self.named
        self.reception.events.add(
            kind, client_id, user=user, address=self.peername, version=self.version, **about
        )

    # ----------------------------------------------------------------------------------- writing

    def send(self, packet: Packet) -> None:
        """Send any packet but PUBLISH, within the limits of the client."""
        if self.mqtt5 is None:
            self.write(encode(packet, self.version))
            return
        data = self.mqtt5.encode(packet)
        if data is not None:
            self.write(data)
        elif self.ended is None:
            self.finish(TOO_SMALL)

    def write(self, data: bytes) -> None:
        """Send bytes, together with all others of this turn of the loop."""
        self._parts.append(data)
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self.flush)

    def publish(
        self,
        entry: Entry,
        qos: int,
        packet_id: int,
        *,
        dup: bool,
        retain: bool,
        identifiers: bytes = b"",
        flight: Flight | None = None,  # noqa: ARG002 - a GuardedConnection needs it
    ) -> None:
        """Send a PUBLISH. identifiers: encoded Subscription Identifiers. flight: the delivery, if
        it is of a group."""
        topic = entry.topic
        payload = entry.payload
        if self.mqtt5 is not None:
            now_ms = self.committer.clock.now_ms() if entry.expires_ms else 0
            topic, properties = self.mqtt5.head_and_properties(entry, identifiers, now_ms)
            payload = properties + payload
        self.delivered += 1
        first = 0x30 | (qos << 1) | (8 if dup else 0) | retain
        size = len(payload) + 2 if qos else len(payload)
        key = (first, topic, size)
        head = _heads.get(key)
        if head is None:
            head = publish_head(first, topic, size)
            _heads.keep(key, head, len(topic))
        self._parts += (head, PACKET_ID[packet_id], payload) if qos else (head, payload)
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self.flush)
        self._parts_bytes += size
        if self._parts_bytes > WRITE_HIGH_BYTES:
            self.flush()  # so that the transport can say that it is full

    def unsent(self) -> list[int]:
        """Return nothing: ``publish`` has sent everything."""
        return []

    def acknowledge(self, data: bytes, *, stored: bool) -> None:
        """Send an acknowledgement after all earlier ones. stored: after the commit of the open
        batch (P1)."""
        waiting = self._waiting
        if stored:
            batch = self.committer.open_batch
            if waiting and waiting[-1][0] is batch:
                waiting[-1][1].extend(data)
            else:
                waiting.append((batch, bytearray(data)))
                self.committer.after(self._committed)
        elif waiting:
            waiting[-1][1].extend(data)
            if len(waiting[-1][1]) > ANSWERS_BYTES_MAX:
                self.pause()  # until they are written
        else:
            self.write(data)
            if self.mqtt5 is not None:
                self.mqtt5.in_flight.written(data)

    @property
    def awaiting(self) -> bool:
        """Whether an acknowledgement waits for a commit."""
        return bool(self._waiting)

    def _committed(self) -> None:
        data = bytes(self._waiting.pop(0)[1])
        if self.ended is None:
            self.write(data)
            if self.mqtt5 is not None:
                self.mqtt5.in_flight.written(data)
            if self._paused:
                self.resume_when_room()

    def flush(self) -> None:
        """Hand the collected bytes to the socket."""
        self._flush_scheduled = False
        parts = self._parts
        if not parts:
            return
        self._parts = []
        self._parts_bytes = 0
        if self.closed or self._had_last_word:
            return
        data = b"".join(parts) if len(parts) > 1 else parts[0]
        if self.guard.slow:
            self.guard.packet_sent(data)
        if self.congested:
            self._unread(len(data))
        self.transport.write(data)

    def _unread(self, size: int) -> None:
        """Count answers for a client that does not read. Too many: stop reading from it."""
        before = self._unread_bytes
        self._unread_bytes = before + size
        if before <= ANSWERS_BYTES_MAX < self._unread_bytes:
            self.deadline_s = self.committer.clock.monotonic() + UNREAD_S
            self.pause()

    def pause_writing(self) -> None:
        self.congested = True

    def resume_writing(self) -> None:
        self.congested = False
        self._has_read()
        if self.session is not None and not self.session.sealed:
            self.session.send_more()

    def _has_read(self) -> None:
        """Go on: the client has read its answers."""
        self._unread_bytes = 0
        if self._paused:
            self.resume_when_room()

    # ----------------------------------------------------------------------------- back pressure

    def stop_reading(self) -> None:
        """Read nothing more, because the broker stops."""
        self.pause()
        self._stopped = True

    def pause(self) -> None:
        """Stop reading until ``resume``. Meanwhile the client does not count as silent."""
        if not self._paused and not self.closed:
            self._paused = True
            self.transport.pause_reading()

    @property
    def is_behind(self) -> bool:
        """Whether too many packets wait to be handled."""
        return False

    def pause_for_room(self) -> None:
        """Stop reading until the store has room: the client sends faster than the store commits."""
        self.pause()
        self.committer.when_room(self.resume)

    def resume_when_room(self) -> None:
        """Start reading again as soon as the store has room."""
        if self._paused and self.committer.is_crowded:
            self.committer.when_room(self.resume)
        else:
            self.resume()

    def resume(self) -> None:
        """Start reading again, if nothing else forbids it."""
        if self._paused and not (
            self.closed or self._stopped or self.is_behind or self._unread_bytes > ANSWERS_BYTES_MAX
        ):
            self._paused = False
            self.heard = True
            self.transport.resume_reading()

    def overdue(self, now_s: float) -> None:
        """End the connection if the client was silent for too long. The broker calls this by the
        clock."""
        if self.ended is not None:
            if now_s >= self.deadline_s:
                self.transport.abort()
            return
        if self._unread_bytes > ANSWERS_BYTES_MAX:
            if now_s >= self.deadline_s:
                self.finish(UNREAD)
        elif self._paused or self._connecting is not None:
            self.heard = True  # the broker does not read, so the client cannot be blamed
            if self.session is None:
                self.deadline_s = now_s + self.settings.connect_timeout_s
        elif self.session is None:
            if now_s >= self.deadline_s:  # also if it sends bytes that never become a CONNECT
                log.info("client %s sent no CONNECT in time; closing", self.peername)
                self.finish(LOST)
        elif self.silent_after_s and self.heard:
            self.heard = False
            self.deadline_s = now_s + self.silent_after_s
        elif self.silent_after_s and now_s >= self.deadline_s:
            self.finish(SILENT)

    # ----------------------------------------------------------------------------------- the end

    def refuse(self, reason: Reason, text: bytes = b"") -> None:
        """Answer a CONNECT with a reason why not, and close [MQTT-3.2.2-5]."""
        if not self.closed and self.ended is None:
            self.figures.connects_refused += 1
            self.note("refused", code=int(reason), why=text.decode() or reason.text)
            self._refuse(reason, text)
            self.finish(LOST)

    def _refuse(self, reason: int, text: bytes = b"") -> None:
        self._said_why = True
        if self.version < 5:
            self.write(encode(Connack(False, return_code(reason))))
        elif self.mqtt5 is None:  # nothing is known of what it takes
            self.write(encode(Connack(False, reason), 5))
        else:
            is_elsewhere = reason == Reason.USE_ANOTHER_SERVER
            pairs = ((Property.SERVER_REFERENCE, self.elsewhere),) if is_elsewhere else ()
            data = self.mqtt5.encode(Connack(False, reason, with_words(Words(text), pairs)))
            if data is not None:
                self.write(data)

    def finished(self, end: End) -> asyncio.Future[None]:
        """Call ``finish``. Returns a future that is done when the socket is closed."""
        self.gone = self._loop.create_future()
        self.finish(end)
        return self.gone

    def _malformed(self, error: MalformedPacket) -> None:
        self.figures.malformed += 1
        words = Words(f"{error.what} [{error.clause}]".encode())
        if self.session is None and self.ended is None:
            self.note("refused", code=int(error.reason_code), why=words.text.decode())
            # only a CONNECT is answered, in the form that its client understands
            if self.decoder.level == 5:
                self.version = 5
                if valid_reason(CONNACK, error.reason_code):
                    self._refuse(error.reason_code, words.text)
            elif error.reason_code == Reason.UNSUPPORTED_PROTOCOL_VERSION:
                self._refuse(error.reason_code)
        self.finish(End("malformed packet", reason=error.reason_code, words=words))

    def finish(self, end: End) -> None:
        """End the session for this reason, send what was written, close the socket."""
        if self.ended is not None:
            return
        self.ended = end
        session = self.session
        if session is not None:
            self._note_end(end)
            self.registry.leave(session, end)
            self.guard.disconnected(session, end)
            if self.mqtt5 is not None and end.reason:
                told = self.mqtt5.encode(Disconnect(end.reason, with_words(end.words)))
                if told is not None:
                    self._said_why = True
                    self.write(told)
        if self.mqtt5 is not None:
            self.mqtt5.authentication.stop()
        self.flush()
        if self.closed:
            return
        self.heard = False
        self.deadline_s = self.committer.clock.monotonic() + LINGER_S
        if self.congested or (end is SILENT and self.mqtt5 is None):
            self.transport.abort()
        elif self._may_send_on(end) and self.transport.can_write_eof():
            # If a client sends to a closed socket, TCP resets the connection, and the client may
            # never read its last answers (RFC 1122, 4.2.2.13). So the broker ends its own side
            # only, and drops everything that the client sends until it closes, too.
            self._had_last_word = True
            try:
                self.transport.write_eof()
            except OSError:  # the client has reset it just now
                self.transport.abort()
                return
            if self._paused:
                self.transport.resume_reading()
        else:
            self.transport.close()

    def _note_end(self, end: End) -> None:
        seconds = (self.committer.clock.now_ms() - self.since_ms) / 1000
        counts = {"published": self.published, "delivered": self.delivered}
        why = {"why": end.words.text.decode()} if end.words.text else {}
        self.note("disconnected", reason=end.name, seconds=seconds, **counts, **why)

    def _may_send_on(self, end: End) -> bool:
        """Whether the client may still send, and has a last packet to read."""
        return self._said_why or (self.session is not None and end not in LEFT)

    def eof_received(self) -> bool:
        """Close: the client has closed its side, so nothing can be delivered any more."""
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        del exc
        self.closed = True
        if self.ended is None:
            self.finish(LOST)
        self._parts.clear()
        self.guard.closed()
        if self.gone is not None:
            self.gone.set_result(None)
        self.session = self.mqtt5 = None  # breaks a reference cycle, so that all is freed at once
