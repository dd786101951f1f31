"""Raw MQTT 3.1.1 and 5 clients that acknowledge late, drop connections and record their packets.

Most clients choose the MQTT version anew for each connection. Each client has its own random
generator, so its decisions do not depend on the order in which the others' packets arrive.
"""

import asyncio
import itertools
import random
from dataclasses import dataclass
from typing import Final, NamedTuple

from broker_ext.wire import (
    Connack,
    Connect,
    ConnectWill,
    Decoder,
    Disconnect,
    Packet,
    Pingreq,
    Properties,
    PropertyValue,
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
from tests.simulation.facts import Closed, Down, Got, Sent, Up
from tests.simulation.oracle.evidence import key_of
from tests.simulation.recording import Recording
from tests.support.mqtt import REFUSES
from tests.support.ports import HOST

ANSWER_S: Final = 20.0
"""How long an answer may take on a busy machine before it counts as missing."""
END: Final = "end"
"""Topic of the marker that is published when everything else is accepted."""
WINDOW: Final = 40
"""Messages a publisher has in flight."""
PACKET_IDS: Final = 60
"""A publisher has only this many packet ids, so it reuses them soon."""
FOR_EVER: Final = 0xFFFF_FFFF
TAKEN_OVER: Final = 0x8E
SHUTTING_DOWN: Final = 0x8B
UNAVAILABLE: Final = (3, 0x88)
"""The CONNACK codes for "server unavailable" in MQTT 3.1.1 and MQTT 5."""
REFUSED: Final = 0x80
QUOTA_EXCEEDED: Final = 0x97
QUIET_S: Final = 1.5
"""After this much silence, a group member assumes that it has received everything."""
SHARED: Final = "$share/crew/t/#"
"""The shared subscription of the group's members."""
VERSED: Final = "versed"
"""The publisher whose messages have properties."""
ALIASES: Final = 3
"""The maximum number of topic aliases on a connection."""


class Message(NamedTuple):
    """key: the first word of its payload. expiry_s: its Message Expiry Interval, 0 = none."""

    key: str
    topic: str
    qos: int
    retain: bool = False
    expiry_s: int = 0


class World:
    """The state that all clients share.

    is_wild: whether the clients misbehave. They stop doing so at the end of the campaign.
    is_stopping: the broker is shutting down, and may refuse a CONNECT.
    may_refuse: the disk is sometimes full, so the broker may refuse what it cannot store.
    accepted: the number of messages that the broker has acknowledged.
    """

    def __init__(self, seed: int, port: int, *, may_refuse: bool = False) -> None:
        self.may_refuse = may_refuse
        self.seed = seed
        self.port = port
        self.facts = Recording()
        self.accepted = 0
        self.is_wild = True
        self.is_stopping = False
        self._is_up = False

    def note_answer(self) -> None:
        """Record that the broker is up, at the first CONNACK of each process."""
        if not self._is_up:
            self._is_up = True
            self.facts.add(Up, REFUSES)

    def note_death(self, how: str) -> None:
        """The process is gone. how: a crash point, or "random"."""
        self._is_up = False
        self.facts.add(Down, "killed")
        self.facts.reached[f"died at {how}"] += 1


class Link:
    """One connection of a client.

    number: identifies the connection in the recording.
    answered: the CONNACK, or None if the connection ended without a CONNACK.
    expiry_s: the Session Expiry Interval, or None for no expiry.
    window: the Receive Maximum, or 0 for no limit.
    told: the reason code of the broker's DISCONNECT, or -1 if there was none.
    """

    def __init__(
        self, client: Client, *, clean: bool, version: int, expiry_s: int | None, window: int = 0
    ) -> None:
        self.client = client
        self.clean = clean
        self.version = version
        self.expiry_s = expiry_s
        self.window = window
        self.told = -1
        self.aliases_max = 0
        self.aliases: dict[bytes, int] = {}
        self._facts = client.world.facts
        self.number = self._facts.new_link()
        self.decoder = Decoder(server=False, version=version)
        self._topics: dict[int, bytes] = {}
        self.answered: asyncio.Future[Connack | None]
        self.answered = asyncio.get_running_loop().create_future()
        self.gone = asyncio.Event()
        self.may_read = asyncio.Event()
        self.may_read.set()
        self._writer: asyncio.StreamWriter | None = None
        self._reading: asyncio.Task[None] | None = None

    async def open(self) -> bool:
        """Connect the socket. False: nobody listens."""
        try:
            reader, self._writer = await asyncio.open_connection(HOST, self.client.world.port)
        except OSError:
            return False
        self._reading = asyncio.ensure_future(self._read(reader))
        return True

    async def _read(self, reader: asyncio.StreamReader) -> None:
        try:
            while data := await reader.read(65_536):
                for packet in self.decoder.feed(data):
                    self._arrived(packet)
                if self.decoder.error is not None:
                    text = f"{self.client.name}: {self.decoder.error}"
                    self._facts.fail("down", text)
                    return
                await self.may_read.wait()
        except OSError:
            pass  # the client aborted the connection, or the broker died
        finally:
            self._end("dropped")
            if not self.answered.done():
                self.answered.set_result(None)
            if self._writer is not None:
                self._writer.close()

    def _arrived(self, packet: Packet) -> None:
        if isinstance(packet, Disconnect):
            self.told = packet.reason
        is_taken_over = self.answered.done() and self is not self.client.link
        if self.gone.is_set() or is_taken_over:
            return  # the client no longer listens
        if isinstance(packet, Connack):
            if not packet.reason:
                self.client.world.note_answer()
            if not self.answered.done():
                self.answered.set_result(packet)
            if packet.properties is not None:
                self.aliases_max = min(
                    packet.properties.get(Property.TOPIC_ALIAS_MAXIMUM, 0), ALIASES
                )
        elif isinstance(packet, Publish) and packet.properties is not None:
            alias = packet.properties.get(Property.TOPIC_ALIAS, 0)
            if packet.topic and alias:
                self._topics[alias] = packet.topic
            elif alias:
                packet = packet._replace(topic=self._topics[alias])
        self._facts.packet(Got, self.number, packet)
        self.client.handle(self, packet)

    def send(self, packet: Packet) -> None:
        """Send and record a packet. Do nothing if the connection has closed."""
        if self._writer is None or self.gone.is_set():
            return
        self._facts.packet(Sent, self.number, packet)
        if isinstance(packet, Publish):
            packet = self._with_alias(packet)
        if not self._writer.is_closing():
            self._writer.write(encode(packet, self.version))

    def _with_alias(self, packet: Publish) -> Publish:
        topic = packet.topic
        if topic in self.aliases:
            packet = packet._replace(topic=b"")
        elif len(self.aliases) < self.aliases_max:
            self.aliases[topic] = len(self.aliases) + 1
        else:
            return packet
        pairs = packet.properties.pairs if packet.properties else ()
        alias = Property.TOPIC_ALIAS, self.aliases[topic]
        return packet._replace(properties=Properties((*pairs, alias)))

    def disconnect(self) -> None:
        """DISCONNECT, and close."""
        self.send(Disconnect())
        self.close(politely=True)

    def _end(self, how: str) -> None:
        if not self.gone.is_set():
            self.gone.set()
            self._facts.add(Closed, self.number, how)

    def close(self, *, politely: bool) -> None:
        """Close the socket: after sending buffered data if ``politely``, otherwise at once."""
        self._end("closed" if politely else "reset")
        if self._writer is not None:
            if politely:
                self._writer.close()
            else:
                self._writer.transport.abort()

    async def end(self) -> None:
        """Abort the connection, and wait for the reading task."""
        self.close(politely=False)
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.gather(self._reading, return_exceptions=True)


class Client:
    """A client with a fixed client id, which reconnects whenever its connection ends."""

    clean = False

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.rng = random.Random(f"{world.seed}/{name}")  # noqa: S311 - no secret
        self.link: Link | None = None
        self.back_at = 0.0
        self._links: list[Link] = []

    # ----------------------------------------------------------------------- connecting

    def version(self) -> int:
        """Choose the version of the next connection."""
        return self.rng.choice((4, 5))

    def new_link(self, *, clean: bool) -> Link:
        """Choose the parameters of the next connection."""
        return Link(
            self,
            clean=clean,
            version=self.version(),
            expiry_s=0 if clean else None,
            window=self.rng.choice((0, 5, 30)),
        )

    def _connect_packet(self, link: Link) -> Connect:
        properties = None
        if link.version == 5:
            pairs: list[tuple[int, PropertyValue]] = []
            if link.expiry_s != 0:
                pairs.append((Property.SESSION_EXPIRY_INTERVAL, link.expiry_s or FOR_EVER))
            if link.window:
                pairs.append((Property.RECEIVE_MAXIMUM, link.window))
            pairs.append((Property.TOPIC_ALIAS_MAXIMUM, self.rng.choice((0, ALIASES))))
            properties = Properties(tuple(pairs))
        name = self.name.encode()
        return Connect(
            link.version, name, link.clean, 0, will=self.will(link), properties=properties
        )

    async def connect(self, *, clean: bool | None = None) -> bool:
        """Connect and wait for the CONNACK. If the client is online, this is a takeover."""
        link = self.new_link(clean=self.clean if clean is None else clean)
        if not await link.open():
            await asyncio.sleep(0.01)
            return False
        self._links.append(link)
        link.send(self._connect_packet(link))
        answered, _ = await asyncio.wait([link.answered], timeout=ANSWER_S)
        answer = link.answered.result() if answered else None
        is_refused = answer is not None and answer.reason in UNAVAILABLE
        if is_refused and (self.world.is_stopping or self.world.may_refuse):
            link.close(politely=False)
        elif not answered or (answer is not None and answer.reason):
            self.world.facts.fail("down", f"{self.name}: CONNACK {answer}")
            link.close(politely=False)
        return self.link is link and not link.gone.is_set()

    def will(self, link: Link) -> ConnectWill | None:
        """Give the will of a connection."""
        del link
        return None

    def handle(self, link: Link, packet: Packet) -> None:
        """A packet arrived."""
        if isinstance(packet, Connack):
            if packet.reason:
                return
            older, self.link = self.link, link
            clean, present = link.clean, packet.session_present
            if older is not None and older is not link and not older.gone.is_set():
                older.may_read.set()
            self.connected(link, present=present, clean=clean)
        else:
            self.arrived(link, packet)

    def connected(self, link: Link, *, present: bool, clean: bool) -> None:
        """Resume the client's work after a successful CONNACK."""
        raise NotImplementedError

    def arrived(self, link: Link, packet: Packet) -> None:
        """Handle a packet of the current connection."""
        raise NotImplementedError

    @property
    def is_connected(self) -> bool:
        """Whether there is a connection that was accepted."""
        return self.link is not None and not self.link.gone.is_set()

    async def leave(self) -> None:
        """End every connection, as the end of the broker does."""
        links, self._links = self._links, []
        for link in links:
            await link.end()
        self.link = None

    async def must_be_taken_over(self, older: Link) -> None:
        """The broker has to close the older connection (P7)."""
        older.may_read.set()
        try:
            async with asyncio.timeout(ANSWER_S):
                await older.gone.wait()
        except TimeoutError:
            self.world.facts.fail("two-owners", f"{self.name}: link {older.number} lives on")
        may_be_told = [-1, TAKEN_OVER, SHUTTING_DOWN]  # -1: 3.1.1, or the broker died
        if older.told not in may_be_told + [REFUSED] * self.world.may_refuse:
            text = f"{self.name}: link {older.number} was told {older.told:#x}"
            self.world.facts.fail("two-owners", text)

    # -------------------------------------------------------------------- random actions

    async def live(self) -> None:
        """Misbehave until cancelled."""
        while True:
            offline_s = self.back_at - asyncio.get_running_loop().time()
            if offline_s > 0:
                await asyncio.sleep(offline_s)
            if not self.is_connected and not await self.connect():
                continue
            await self.act()

    async def act(self) -> None:
        """Take one random action."""
        raise NotImplementedError

    async def change_connection(self) -> None:
        """Disconnect, drop the connection or cause a takeover. Then perhaps stay offline."""
        link = self.link
        if link is None:
            return
        how = self.rng.random()
        if how < 0.35:
            link.disconnect()
        elif how < 0.7:
            link.close(politely=self.rng.random() < 0.5)
        else:
            if await self.connect():
                await self.must_be_taken_over(link)
            return
        self.stay_offline()

    def stay_offline(self) -> None:
        """Choose when to reconnect."""
        self.back_at = asyncio.get_running_loop().time() + self.rng.choice((0.0, 0.0, 0.02, 0.2))


@dataclass(slots=True)
class _Pending:
    message: Message
    payload: bytes
    step: str = "sent"


class Publisher(Client):
    """Publishes mostly with QoS 1 and 2, and finishes some handshakes late or after a reconnect.

    clean: use a clean session, and forget the in-flight messages when the connection ends.
    versed: use only MQTT 5. Some messages expire, and each has its id in a User Property.
    """

    def __init__(
        self, world: World, name: str, *, clean: bool = False, versed: bool = False
    ) -> None:
        super().__init__(world, name)
        self.clean = clean
        self.versed = versed
        self.pending: dict[int, _Pending] = {}
        self._numbers = itertools.count(1)
        self._next_id = 1
        self._late: list[int] = []

    def version(self) -> int:
        return 5 if self.versed else super().version()

    def will(self, link: Link) -> ConnectWill | None:
        topic = f"t/will/{self.name}".encode()
        return ConnectWill(topic, b"will-%d" % link.number, 1, retain=False)

    def connected(self, link: Link, *, present: bool, clean: bool) -> None:
        self._late.clear()
        if clean or not present:
            self.pending.clear()
        for packet_id, pending in list(self.pending.items()):
            if pending.step == "sent":
                self._send(link, packet_id, pending, dup=True)
            else:
                self._release(link, packet_id, pending)

    def arrived(self, link: Link, packet: Packet) -> None:
        if not isinstance(packet, (Puback, Pubrec, Pubcomp)):
            return
        packet_id = packet.packet_id
        pending = self.pending.get(packet_id)
        if pending is None:
            self._unexpected(packet)
        elif packet.reason == QUOTA_EXCEEDED and self.world.may_refuse:
            del self.pending[packet_id]  # refused, so no subscriber receives it
        elif packet.reason >= 0x80:
            text = f"{self.name}: {type(packet).__name__} {packet.reason:#x}"
            self.world.facts.fail("down", text)
        elif isinstance(packet, Pubrec):
            self._received(link, packet_id, pending)
        else:
            del self.pending[packet_id]
            self.world.accepted += 1
        if self.world.is_wild and self.rng.random() < 0.002:
            link.close(politely=False)

    def _unexpected(self, packet: Puback | Pubrec | Pubcomp) -> None:
        text = f"{self.name}: {type(packet).__name__} {packet.packet_id} of nothing"
        self.world.facts.fail("twice", text)

    def _received(self, link: Link, packet_id: int, pending: _Pending) -> None:
        if pending.step == "sent":
            pending.step = "accepted"
        if self.world.is_wild and self.rng.random() < 0.3:
            self._late.append(packet_id)
        else:
            self._release(link, packet_id, pending)

    def _release(self, link: Link, packet_id: int, pending: _Pending) -> None:
        pending.step = "released"
        link.send(Pubrel(packet_id))

    def _send(self, link: Link, packet_id: int, pending: _Pending, *, dup: bool) -> None:
        message = pending.message
        flags = message.qos << 1 | message.retain | dup << 3
        pairs: list[tuple[int, PropertyValue]] = []
        if self.versed:
            pairs.append((Property.USER_PROPERTY, (b"id", message.key.encode())))
        if message.expiry_s:
            pairs.append((Property.MESSAGE_EXPIRY_INTERVAL, message.expiry_s))
        properties = Properties(tuple(pairs)) if pairs else None
        link.send(Publish(flags, message.topic.encode(), packet_id, pending.payload, properties))

    def publish(self, message: Message, payload: bytes) -> None:
        """Send a message for the first time."""
        assert self.link is not None
        while self._next_id in self.pending:
            self._next_id = self._next_id % PACKET_IDS + 1
        packet_id, self._next_id = self._next_id, self._next_id % PACKET_IDS + 1
        pending = self.pending[packet_id] = _Pending(message, payload)
        self._send(self.link, packet_id, pending, dup=False)

    def publish_some(self) -> None:
        """Send one message, of a random kind."""
        rng = self.rng
        key = f"{self.name}-{next(self._numbers)}"
        qos = rng.choice((1, 1, 2))
        topic, retain, empty = f"{rng.choice('tttu')}/{rng.randrange(4)}", False, False
        kind = rng.random()
        if kind < 0.1:
            # Only this client publishes to the topic, so the last retained message is known.
            topic, retain = f"{rng.choice('tu')}/kept/{self.name}/{rng.randrange(3)}", True
            empty = rng.random() < 0.2
        elif kind < 0.15:
            topic, empty = f"t/empty/{key}", True
        expiry_s = rng.choice((1, 2)) if self.versed and rng.random() < 0.3 else 0
        if rng.random() < 0.15 and not (retain or empty):
            qos = 0
        message = Message(key, topic, qos, retain, expiry_s)
        size = rng.choice((0, 0, 20, 100, 500, 2000, 65_536 if rng.random() < 0.2 else 100))
        payload = b"" if empty else key.encode() + b" " + b"\xff\x00" * (size // 2)
        if qos:
            self.publish(message, payload[:65_536])
        elif self.link is not None:
            self._send(self.link, 0, _Pending(message, payload[:65_536]), dup=False)

    def publish_end(self) -> None:
        """Send the marker."""
        message = Message(END, END, 1)
        self.publish(message, message.key.encode())

    async def act(self) -> None:
        rng = self.rng
        for _ in range(rng.randrange(1, 12)):
            if len(self.pending) < WINDOW:
                self.publish_some()
        await asyncio.sleep(rng.choice((0.0, 0.005, 0.01, 0.03)))
        link = self.link
        if link is None or link.gone.is_set():
            return
        if self._late and rng.random() < 0.5:
            late, self._late = self._late, []
            for packet_id in late:
                if packet_id in self.pending:
                    self._release(link, packet_id, self.pending[packet_id])
        if rng.random() < 0.03:
            await self.change_connection()

    async def finish(self) -> bool:
        """Wait until all in-flight messages are acknowledged. Return False on a timeout."""
        end = asyncio.get_running_loop().time() + 3 * ANSWER_S
        while asyncio.get_running_loop().time() < end:
            if self.is_connected or await self.connect():
                if not self.pending:
                    return True
                await asyncio.sleep(0.01)
        return False


class Subscriber(Client):
    """A persistent session that acknowledges late, out of order, or only after a reconnect.

    stable: the permanent subscriptions, as filter -> QoS.
    churn: filters that the client subscribes to and unsubscribes from at random.
    offline: the probability of ending the connection after each action.
    forgetful: whether the client sometimes discards its session.
    expiry_s: a Session Expiry Interval. The client then uses only MQTT 5, and sometimes stays
        offline for longer than the interval.
    """

    def __init__(
        self,
        world: World,
        name: str,
        stable: dict[str, int],
        churn: tuple[str, ...] = (),
        *,
        offline: float = 0.01,
        forgetful: bool = False,
        expiry_s: int | None = None,
    ) -> None:
        super().__init__(world, name)
        self.expiry_s = expiry_s
        self.stable = stable
        self.churn = churn
        self.offline = offline
        self.forgetful = forgetful
        self.saw_end = asyncio.Event()
        self._granted: set[str] = set()
        self._late: list[Puback | Pubrec | Pubcomp] = []
        self._requests: dict[int, dict[str, int]] = {}
        self._next_id = 1
        self._handshakes: set[int] = set()
        self._may_be_told_again = False
        """Whether the next CONNACK may report an expiry again. The oracle would accept that as the
        reason for a loss, so the client uses Clean Start instead."""

    def new_link(self, *, clean: bool) -> Link:
        link = super().new_link(clean=clean)
        if self.expiry_s is None:
            return link
        clean = clean or self._may_be_told_again
        return Link(self, clean=clean, version=5, expiry_s=self.expiry_s, window=link.window)

    def stay_offline(self) -> None:
        super().stay_offline()
        if self.expiry_s is not None and self.world.is_wild:
            self.back_at += self.rng.choice((0, 0, 0.2, 0.5, self.expiry_s + 1.2))

    # ------------------------------------------------------------------------- packets

    def connected(self, link: Link, *, present: bool, clean: bool) -> None:
        self._late.clear()
        self._requests.clear()
        if not present:
            self._granted.clear()
            self._handshakes.clear()
        self._may_be_told_again = not (present or clean)
        missing = {f: q for f, q in self.stable.items() if f not in self._granted}
        if missing and link.expiry_s != 0:
            self._subscribe(link, missing)

    def arrived(self, link: Link, packet: Packet) -> None:
        if isinstance(packet, Publish):
            self._delivered(link, packet)
        elif isinstance(packet, Pubrel):
            self._handshakes.discard(packet.packet_id)
            self._answer(link, Pubcomp(packet.packet_id))
        elif isinstance(packet, (Suback, Unsuback)):
            asked, reasons = self._requests.pop(packet.packet_id), [*(packet.reasons or ())]
            if REFUSED in reasons and self.world.may_refuse:
                self.world.facts.reached["refused"] += 1
                link.close(politely=False)  # and asks again when it is back
            elif REFUSED in reasons or (asked and reasons != [*asked.values()]):
                self.world.facts.fail("wrong-qos", f"{self.name}: {packet} for {asked}")
            else:
                self._granted.update(asked)

    def _delivered(self, link: Link, packet: Publish) -> None:
        topic = packet.topic.decode()
        if link.version == 5:
            self._check_properties(packet)
        if topic == END:
            self.saw_end.set()
        if packet.qos == 1:
            self._answer(link, Puback(packet.packet_id))
        elif packet.qos == 2:
            self._handshakes.add(packet.packet_id)
            self._answer(link, Pubrec(packet.packet_id))

    def _check_properties(self, packet: Publish) -> None:
        key = key_of(packet)
        named = packet.properties.get(Property.USER_PROPERTY) if packet.properties else None
        wanted = (b"id", key.encode()) if key.startswith(VERSED) else None
        if key and named != wanted:
            self.world.facts.fail("altered", f"{self.name}: {key} came as {named}")

    def _answer(self, link: Link, packet: Puback | Pubrec | Pubcomp) -> None:
        if self.world.is_wild:
            chance = self.rng.random()
            if chance < 0.3:
                self._late.append(packet)
                return
            if chance < 0.303:
                link.close(politely=False)
                return
        link.send(packet)

    def _subscribe(self, link: Link, filters: dict[str, int]) -> None:
        wanted = tuple(SubscribeFilter(f.encode(), q) for f, q in filters.items())
        link.send(Subscribe(self._request(filters), wanted))

    def _unsubscribe(self, link: Link, filters: tuple[str, ...]) -> None:
        link.send(Unsubscribe(self._request({}), tuple(f.encode() for f in filters)))

    def _request(self, subscribes: dict[str, int]) -> int:
        packet_id, self._next_id = self._next_id, self._next_id % 65_535 + 1
        self._requests[packet_id] = subscribes
        return packet_id

    # ------------------------------------------------------------------ random actions

    async def act(self) -> None:
        rng = self.rng
        await asyncio.sleep(rng.choice((0.002, 0.01, 0.03)))
        link = self.link
        if link is None or link.gone.is_set():
            return
        chance = rng.random()
        if chance < 0.5:
            self._catch_up(link)
        elif chance < 0.65:
            link.send(Pingreq())
        elif chance < 0.72 and self.churn:
            self._change_subscriptions(link)
        elif chance < 0.75:
            await self._stall(link)
        if rng.random() < self.offline:
            await self.change_connection()
        elif self.forgetful and rng.random() < 0.01:
            await self._forget()

    def _catch_up(self, link: Link) -> None:
        """Send some of the delayed acknowledgements, in any order.

        This violates [MQTT-4.6.0-2], but clients with worker threads do the same.
        """
        late, self._late = self._late, []
        if self.rng.random() < 0.5:
            self.rng.shuffle(late)
        keep = self.rng.randrange(len(late) + 1) if self.rng.random() < 0.3 else 0
        for packet in late[keep:]:
            link.send(packet)
        self._late = late[:keep] + self._late

    def _change_subscriptions(self, link: Link) -> None:
        names = tuple(self.rng.sample(self.churn, self.rng.randrange(1, len(self.churn) + 1)))
        chance = self.rng.random()
        if chance < 0.4:
            self._unsubscribe(link, names)
        elif chance < 0.5:
            self._subscribe(link, dict(self.stable))  # must neither lose nor repeat messages
        else:
            self._subscribe(link, {name: self.rng.randrange(3) for name in names})

    async def _stall(self, link: Link) -> None:
        link.may_read.clear()
        try:
            await asyncio.sleep(self.rng.choice((0.05, 0.2)))
        finally:
            link.may_read.set()

    async def _forget(self) -> None:
        """Throw the session away, and begin a fresh one."""
        self._granted.clear()  # kills may lose this CONNACK, and that of the new session too
        if self.link is not None:
            self.link.close(politely=True)
        if await self.connect(clean=True) and self.link is not None:
            self.link.disconnect()

    @property
    def is_ready(self) -> bool:
        """Whether it is connected and has the subscriptions that it never gives up."""
        return self.is_connected and self.stable.keys() <= self._granted

    async def drain(self) -> bool:
        """Receive and acknowledge everything up to the marker. False: it did not come in time."""
        end = asyncio.get_running_loop().time() + 6 * ANSWER_S
        while asyncio.get_running_loop().time() < end:
            if not (self.is_connected or await self.connect()):
                continue
            link = self.link
            assert link is not None
            self._catch_up(link)
            if self.saw_end.is_set() and not self._handshakes:
                # A takeover must close this connection, and must not repeat any message.
                link.send(Pingreq())
                await asyncio.sleep(0.1)
                if await self.connect():
                    await self.must_be_taken_over(link)
                    await asyncio.sleep(0.3)
                    return True
            await asyncio.sleep(0.02)
        return False


class Member(Subscriber):
    """A member of the shared subscription. It subscribes to the end marker separately."""

    def __init__(self, world: World, name: str, *, offline: float) -> None:
        super().__init__(world, name, {SHARED: 2, END: 1}, offline=offline)
        self._heard_at = 0.0

    def arrived(self, link: Link, packet: Packet) -> None:
        self._heard_at = asyncio.get_running_loop().time()
        super().arrived(link, packet)

    async def drain(self) -> bool:
        """Receive and acknowledge what the group has for it, until nothing more comes."""
        loop = asyncio.get_running_loop()
        end = loop.time() + 6 * ANSWER_S
        while loop.time() < end:
            if not (self.is_connected or await self.connect()):
                continue
            assert self.link is not None
            self._catch_up(self.link)
            is_quiet = loop.time() > self._heard_at + QUIET_S
            if self.saw_end.is_set() and is_quiet and not self._handshakes:
                return True
            await asyncio.sleep(0.02)
        return False
