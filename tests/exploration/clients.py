"""Scripted MQTT clients that talk to a real ``Connection`` over a fake transport.

An ``Identity`` is a client's session state, which outlives its connections. A ``Link`` is one
connection. It runs a script of steps, and completes QoS 1 and 2 handshakes automatically.
"""

from collections import deque
from typing import TYPE_CHECKING, Any, NamedTuple

from broker_ext.connections.connection import Connection
from broker_ext.connections.mqtt5 import FOR_EVER
from broker_ext.routing.topics import plain_filter
from broker_ext.sessions.session import Session
from broker_ext.wire import (
    DISCONNECT,
    Connack,
    Connect,
    ConnectWill,
    Decoder,
    Properties,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Suback,
    Subscribe,
    SubscribeFilter,
    Unsuback,
    Unsubscribe,
    encode,
)
from broker_ext.wire.properties import Property
from tests.exploration.choices import Option
from tests.support.hooks import SilentHooks

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from broker_ext.wire import Packet
    from storage.api import Entry
    from tests.exploration.world import World

__all__ = [
    "Identity",
    "Link",
    "Step",
    "disconnect",
    "drop",
    "publish",
    "settled",
    "subscribe",
    "unsubscribe",
    "wait_step",
]


class Outgoing(NamedTuple):
    """A published message whose handshake is incomplete. An ``expires_s`` of 0 means no expiry."""

    topic: bytes
    payload: bytes
    qos: int
    expires_s: int = 0
    released: bool = False

    def packet(self, packet_id: int, *, retain: bool = False, dup: bool = False) -> Publish:
        pairs = ((Property.MESSAGE_EXPIRY_INTERVAL, self.expires_s),) if self.expires_s else ()
        flags = dup << 3 | self.qos << 1 | retain
        return Publish(
            flags, self.topic, packet_id, self.payload, Properties(pairs) if pairs else None
        )


class Identity:
    """A client id, and what its owner keeps across connections.

    outgoing: packet id -> message. incoming: QoS 2 packet ids received and not released.
    """

    def __init__(self, client_id: bytes) -> None:
        self.client_id = client_id
        self.outgoing: dict[int, Outgoing] = {}
        self.incoming: dict[int, bytes] = {}
        self._next_id = 0
        self._published = 0

    def packet_id(self) -> int:
        self._next_id += 1
        return self._next_id

    def payload(self) -> bytes:
        self._published += 1
        return b"%s-%d" % (self.client_id, self._published)


class Step(NamedTuple):
    """One step of a client's script.

    ready: returns whether the step can run now.
    do: runs the step.
    leaves: whether the step ends the connection. The chooser decides when such a step runs.
    """

    name: str
    ready: Callable[[Link], bool]
    do: Callable[[Link], None]
    leaves: bool = False


def _accepted(link: Link) -> bool:
    return link.accepted or link.pipelines


def subscribe(*filters: tuple[bytes, int]) -> Step:
    def do(link: Link) -> None:
        packet = Subscribe(
            link.identity.packet_id(), tuple(SubscribeFilter(f, qos) for f, qos in filters)
        )
        link.asks(packet)

    return Step(f"SUBSCRIBE {filters}", _accepted, do)


def unsubscribe(*filters: bytes) -> Step:
    def do(link: Link) -> None:
        link.asks(Unsubscribe(link.identity.packet_id(), filters))

    return Step(f"UNSUBSCRIBE {filters}", _accepted, do)


def publish(topic: bytes, qos: int = 1, *, retain: bool = False, expires_s: int = 0) -> Step:
    """Publish a unique payload. ``expires_s`` is the Message Expiry Interval, and needs MQTT 5."""

    def do(link: Link) -> None:
        identity = link.identity
        message = Outgoing(topic, identity.payload(), qos, expires_s)
        packet_id = identity.packet_id() if qos else 0
        if qos:
            identity.outgoing[packet_id] = message
        link.world.ledger.sent(link, message, retain=retain)
        link.send(message.packet(packet_id, retain=retain))

    return Step(f"PUBLISH {topic.decode()} QoS {qos}", _accepted, do)


def settled() -> Step:
    """Wait until the broker has acknowledged all of the client's requests and messages."""
    return Step(
        "settled",
        lambda link: link.accepted and not link.asked and not link.identity.outgoing,
        _nothing,
    )


def wait_step(name: str, condition: Callable[[World], bool]) -> Step:
    """Wait for a condition. At the start of a script, this step delays the connection itself."""
    return Step(name, lambda link: condition(link.world), _nothing)


def disconnect() -> Step:
    return Step("DISCONNECT", _accepted, lambda link: link.out.append(DISCONNECT))


def drop() -> Step:
    """Break the connection without a DISCONNECT."""
    return Step("is lost", lambda link: not link.out, Link.lose, leaves=True)


def _nothing(link: Link) -> None:
    del link


class Hooks(SilentHooks):
    """Stands in for amqtt's plugins (``PluginHooks``). The world can delay each answer."""

    def __init__(self, world: World, link: Link) -> None:
        self.world = world
        self.link = link
        self.slow = world.checks_acl

    async def authenticate(self, connect: Connect) -> bytes | None:
        del connect
        await self.world.ask("authenticate", self.link)
        self.link.arrived = self.world.ledger.arrival()
        return self.link.user

    async def may_publish(self, topic: bytes) -> bool:
        return await self._may("may_publish", topic)

    async def may_subscribe(self, topic_filter: bytes) -> bool:
        return await self._may("may_subscribe", plain_filter(topic_filter))

    async def may_receive(self, topic: bytes) -> bool:
        return await self._may("may_receive", topic)

    async def _may(self, question: str, name: bytes) -> bool:
        await self.world.ask(question, self.link)
        return question == "may_publish" or name not in self.world.forbidden

    def connected(self, session: Session) -> None:
        self.link.session = session
        if session.durable:
            window = session.subscriber.window
            window.ahead = window.limit  # as for a fast client
            window.limit = self.link.claims_max or window.limit


class _Watched(Connection):
    """A broker connection that reports each outgoing message to the ledger."""

    __slots__ = ()

    def publish(self, entry: Entry, qos: int, packet_id: int, **how: Any) -> None:
        assert isinstance(self.transport, Link)
        self.transport.world.ledger.begins(self.transport, entry.payload)
        super().publish(entry, qos, packet_id, **how)


class Link:
    """One connection of a client, which also acts as the transport of the broker's ``Connection``.

    answers: the number of SUBACKs and UNSUBACKs received.
    arrived: the position of its CONNECT in the order of authentication, or 0 before that.
    pipelines: whether the client sends its script without waiting for CONNACK.
    droppable: whether the connection may break at any time.
    claims_max: the limit of claimed deliveries, or 0 for the default.
    version: 4 for MQTT 3.1.1, or 5.
    will_delay_s: the Will Delay Interval.
    ended_ms: when the broker noticed the end of the connection.
    """

    def __init__(
        self,
        world: World,
        name: str,
        identity: Identity,
        steps: tuple[Step, ...],
        *,
        clean: bool = False,
        will: ConnectWill | None = None,
        user: bytes = b"",
        pipelines: bool = False,
        droppable: bool = False,
        claims_max: int = 0,
        version: int = 4,
        will_delay_s: int = 0,
    ) -> None:
        self.world = world
        self.name = name
        self.identity = identity
        self.steps = deque(steps)
        self.clean = clean
        self.will = will
        self.user = user
        self.pipelines = pipelines
        self.droppable = droppable
        self.claims_max = claims_max
        self.version = version
        self.will_delay_s = will_delay_s
        self.ended_ms = 0
        self.connection: Connection | None = None
        self.session: Session | None = None
        self.decoder = Decoder(server=False, version=version)
        self.out: deque[bytes] = deque()
        self.asked: deque[Subscribe | Unsubscribe] = deque()
        self.received: list[Publish] = []
        self.answers = 0
        self.arrived = 0
        self.accepted = False
        self.refused: int | None = None
        self.present: bool | None = None
        self.closing = False
        self.gone = False
        self.reading = True

    def __repr__(self) -> str:
        return self.name

    @property
    def up(self) -> bool:
        """Whether both sides consider the connection open."""
        return self.connection is not None and not (self.closing or self.gone)

    # ----------------------------------------------------------------- what may happen

    def options(self) -> Iterator[Option]:
        """Yield the events that can happen next on this link, which must not have ended."""
        if self.connection is None:
            if self._may_dial():
                yield Option(self.name, f"{self} dials", self.dial)
            return
        if self.closing:
            yield Option(self.name, f"{self}: the socket is closed", self.lose)
            return
        if self.out and self.reading:
            yield Option(self.name, f"{self}: {len(self.out)} packets arrive", self._deliver_all)
            if len(self.out) > 1:
                yield Option(self.name, f"{self}: one packet arrives", self._deliver_one, 1)
            if len(self.out[0]) > 3:
                yield Option(self.name, f"{self}: half a packet arrives", self._deliver_half, 1)
        if self.steps and self.steps[0].leaves and self.steps[0].ready(self):
            yield Option(self.name, f"{self} {self.steps[0].name}", self._do_step)
        elif self.droppable:
            yield Option(self.name, f"{self} is lost", self.lose, 1)

    def _may_dial(self) -> bool:
        while self.steps and self.steps[0].do is _nothing and self.steps[0].ready(self):
            self.steps.popleft()
        return not (self.steps and self.steps[0].do is _nothing)

    def follow(self) -> None:
        """Run the steps that are ready, up to a step that ends the connection."""
        while self.up and self.steps and not self.steps[0].leaves and self.steps[0].ready(self):
            self._do_step()

    def _do_step(self) -> None:
        self.steps.popleft().do(self)

    def _deliver_all(self) -> None:
        data = b"".join(self.out)
        self.out.clear()
        self._deliver(data)

    def _deliver_one(self) -> None:
        self._deliver(self.out.popleft())

    def _deliver_half(self) -> None:
        first = self.out.popleft()
        self.out.appendleft(first[len(first) // 2 :])
        self._deliver(first[: len(first) // 2])

    def _deliver(self, data: bytes) -> None:
        assert self.connection is not None
        self.connection.data_received(data)

    def dial(self) -> None:
        self.connection = _Watched(
            self.world.core.connection_set, self, Hooks(self.world, self), peername=self.name
        )
        properties = None
        if self.version == 5 and not self.clean:
            properties = Properties(((Property.SESSION_EXPIRY_INTERVAL, FOR_EVER),))
        connect = Connect(
            self.version,
            self.identity.client_id,
            clean_start=self.clean,
            will=self.will,
            properties=properties,
        )
        self.world.ledger.dialled(self)
        self.send(connect)

    def lose(self) -> None:
        """Break the connection, and notify the broker."""
        assert self.connection is not None
        self.gone = True
        self.out.clear()
        self.steps.clear()
        self.connection.connection_lost(None)

    # ---------------------------------------------------------------------- the transport

    def write(self, data: bytes) -> None:
        for packet in self.decoder.feed(data):
            self.world.ledger.written(self, packet)
            if self.up:
                self._receive(packet)

    def can_write_eof(self) -> bool:
        return False

    def write_eof(self) -> None:
        raise NotImplementedError

    def close(self) -> None:
        self.closing = True

    def abort(self) -> None:
        self.closing = True

    def pause_reading(self) -> None:
        self.reading = False

    def resume_reading(self) -> None:
        self.reading = True

    # ------------------------------------------------------------------------- the client

    def send(self, packet: Packet) -> None:
        self.out.append(encode(packet, self.version))

    def asks(self, packet: Subscribe | Unsubscribe) -> None:
        self.asked.append(packet)
        self.world.ledger.asked(self, packet)
        self.send(packet)

    def _receive(self, packet: Packet) -> None:
        identity = self.identity
        match packet:
            case Connack():
                self._answered(packet)
            case Suback() | Unsuback():
                self.asked.popleft()
                self.answers += 1
            case Publish():
                self._receive_publish(packet)
            case Pubrel(packet_id):
                identity.incoming.pop(packet_id, None)
                self.send(Pubcomp(packet_id))
            case Puback(packet_id) | Pubcomp(packet_id):
                identity.outgoing.pop(packet_id, None)
            case Pubrec(packet_id):
                message = identity.outgoing.get(packet_id)
                if message is not None:
                    identity.outgoing[packet_id] = message._replace(released=True)
                self.send(Pubrel(packet_id))

    def _answered(self, packet: Connack) -> None:
        if packet.reason:
            self.refused = packet.reason
            return
        self.accepted = True
        self.present = packet.session_present
        identity = self.identity
        if not packet.session_present:
            identity.outgoing.clear()
            identity.incoming.clear()
        for packet_id, message in identity.outgoing.items():
            if message.released:
                self.send(Pubrel(packet_id))
            else:
                self.send(message.packet(packet_id, dup=True))

    def _receive_publish(self, packet: Publish) -> None:
        self.received.append(packet)
        if packet.qos == 1:
            self.send(Puback(packet.packet_id))
        elif packet.qos == 2:
            self.identity.incoming[packet.packet_id] = packet.payload
            self.send(Pubrec(packet.packet_id))
