"""A small MQTT broker that stands in for third-party brokers at the far end of a bridge.

``HABITS`` lists the quirks of real brokers that a plan can turn on. They apply only to the bridge.
"""

import asyncio
import itertools
from collections import deque
from dataclasses import dataclass, field

from broker_ext.wire import (
    Connack,
    Decoder,
    Disconnect,
    Pingresp,
    Properties,
    Property,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Suback,
    Unsuback,
    encode,
)
from tests.simulation.oracle.timeline import matches

ADDRESS = "hub", 1883
BRIDGE = b"site"
"""The client id of the bridge."""
LARGE_BYTES = 1000
WINDOW = 20
LAG_S = 0.003
NO_LOCAL, AS_PUBLISHED = 0x04, 0x08

HABITS = {
    "version_max": 5,  # of MQTT
    "knows_bridges": True,  # it takes Mosquitto's mark of a bridge, and then echoes nothing
    "names_refusal": True,  # else it hangs up at a protocol level that it lacks, as RabbitMQ does
    "has_retain": True,
    "downloads": "all",  # "exact": a filter with a wildcard gets no retained messages (RabbitMQ)
    "dislikes": "",  # a "topic", a "control" character or a "size": see ``is_disliked``
    "answer": "hang_up",  # to a disliked message; or "disconnect", or an MQTT 5 reason code
    "ack_delay_s": 0,  # acknowledgements that wait are lost with their connection
    "releases_late": False,  # it passes a QoS 2 message on at its PUBREL, as Mosquitto does
    "lags_with_qos1": False,  # a later message with another QoS may overtake, as with aedes
    "says_in_use": False,  # 0x91 for a repeated QoS 2 message, as EMQX does
    "sets_dup": True,  # aedes does not
    "sends_copies": False,  # one for each subscription that matches
    "refused_subscribes": 0,
    "refuses_wide": False,  # its ACL refuses the filter that covers overlapping patterns
    "passes_invalid": False,  # a message on .../invalid has an empty Response Topic
}


def is_disliked(habits, topic, size):
    return {
        "topic": topic.endswith("/odd"),
        "control": not topic.isprintable(),
        "size": size > LARGE_BYTES,
    }.get(habits["dislikes"], False)


@dataclass
class _Session:
    """The state of one session.

    unreleased: packet id -> the message that waits for its PUBREL, None = it was passed on.
    """

    subscriptions: dict = field(default_factory=dict)
    queue: deque = field(default_factory=deque)
    in_flight: dict = field(default_factory=dict)
    unreleased: dict = field(default_factory=dict)
    packet_ids: itertools.count = field(default_factory=lambda: itertools.count(1))
    peer: _Peer | None = None
    is_clean: bool = False


class Remote:
    """The remote broker.

    habits: overrides of ``HABITS``.
    new_sessions: the times at which it created a session for the bridge.
    """

    def __init__(self, world, habits):
        self.world = world
        self.habits = HABITS | habits
        self.sessions = {}
        self.new_sessions = []
        self.retained = {}
        self.refusals_left = self.habits["refused_subscribes"]
        world.network.listen(ADDRESS, lambda endpoint: endpoint.open(_Peer(self, endpoint)))

    def forget(self):
        """Lose the session of the bridge."""
        session = self.sessions.pop(BRIDGE, None)
        if session is not None and session.peer is not None:
            session.peer.hang_up()

    def crash(self):
        """Lose what is in flight to the bridge, and use those packet ids again, as Mosquitto."""
        if (session := self.sessions.get(BRIDGE)) is not None and session.in_flight:
            if session.peer is not None:
                session.peer.hang_up()
            session.packet_ids = itertools.count(min(session.in_flight))
            session.in_flight.clear()
            self.world.reached["remote: it uses packet ids again"] += 1

    def route(self, message, origin):
        if message.retain:
            self.retained[message.topic] = message
            if not message.payload:
                del self.retained[message.topic]
        for name, session in self.sessions.items():
            found = [
                options
                for topic_filter, options in session.subscriptions.items()
                if matches(topic_filter, message.topic.decode())
                and not (options & NO_LOCAL and name == origin)
            ]
            if len(found) > 1 and not (name == BRIDGE and self.habits["sends_copies"]):
                found = [max(found, key=lambda options: options & 3)]
            self.world.reached["remote: a copy for each filter"] += len(found) > 1
            for options in found:
                retain = message.retain and bool(options & AS_PUBLISHED)
                self.deliver(session, message, options & 3, retain=retain)

    def deliver(self, session, message, qos, *, retain):
        qos = min(qos, message.qos)
        if qos or session.peer is not None:
            session.queue.append(Publish(qos << 1 | retain, message.topic, 0, message.payload))
        if session.peer is not None:
            session.peer.send_more()


class _Peer(asyncio.Protocol):
    """One connection. Each packet is handled by the method that is named after its type."""

    def __init__(self, remote, endpoint):
        self._remote = remote
        self._endpoint = endpoint
        self._decoder = Decoder(packet_bytes_max=1 << 20)
        self._habits = HABITS
        self._hello = self._session = None
        self._window = WINDOW

    def data_received(self, data):
        for packet in self._decoder.feed(data):
            self._handle(packet)
        if self._decoder.error is not None:
            self._remote.world.fail("malformed-packet", f"{self._decoder.error}")

    def _handle(self, packet):
        if not self._endpoint.is_closing():
            getattr(self, f"_{type(packet).__name__.lower()}")(packet)

    def _send(self, packet):
        data = encode(packet, self._hello.version)
        if type(packet) is Publish and self._is_invalid(packet):
            self._shows("an invalid packet")
            given = Properties(((Property.USER_PROPERTY, (b"", b"")),))
            data = encode(packet._replace(properties=given), 5)
            data = data.replace(b"\x05\x26\0\0\0\0", b"\x05\x08\0\0\x01\0", 1)
        self._endpoint.write(data)

    def _is_invalid(self, packet):
        has_properties = self._hello.version == 5
        return has_properties and self._habits["passes_invalid"] and b"/invalid" in packet.topic

    def _shows(self, habit):
        self._remote.world.reached[f"remote: {habit}"] += 1

    def hang_up(self):
        self._endpoint.close()
        self.connection_lost(None)

    def connection_lost(self, _error):
        session, self._session = self._session, None
        if session is not None:
            session.peer = None
            if session.is_clean:
                self._remote.sessions.pop(self._hello.client_id, None)

    def _connect(self, hello):
        self._hello, remote = hello, self._remote
        if hello.client_id in (BRIDGE, b""):  # a probe has no client id
            self._habits = remote.habits
        if reason := self._refusal():
            self._shows("a refused CONNECT")
            version = min(hello.version, self._habits["version_max"])
            if reason != 1 or self._habits["names_refusal"]:
                self._endpoint.write(encode(Connack(session_present=False, reason=reason), version))
            self.hang_up()
            return
        if (old := remote.sessions.get(hello.client_id)) is not None and old.peer is not None:
            old.peer.hang_up()
        is_present = hello.client_id in remote.sessions and not hello.clean_start
        if not is_present:
            remote.sessions[hello.client_id] = _Session()
            if hello.client_id == BRIDGE:
                remote.new_sessions.append(remote.world.facts.tick())
        session = self._session = remote.sessions[hello.client_id]
        asked = hello.properties or Properties(())
        session.peer, session.is_clean = self, hello.clean_start
        self._window = min(asked.get(Property.RECEIVE_MAXIMUM, WINDOW), WINDOW)
        limits = Properties(((Property.RETAIN_AVAILABLE, int(self._habits["has_retain"])),))
        self._send(Connack(is_present and hello.version > 3, 0, limits if self._is_5 else None))
        for packet in session.in_flight.values():
            if type(packet) is Publish and not self._habits["sets_dup"]:
                self._shows("a repetition without DUP")
            is_marked = type(packet) is Publish and self._habits["sets_dup"]
            self._send(packet._replace(flags=packet.flags | 8) if is_marked else packet)
        self.send_more()
        for packet in self._decoder.accept():
            self._handle(packet)

    @property
    def _is_5(self):
        return self._hello.version == 5

    def _refusal(self):
        hello, habits = self._hello, self._habits
        if hello.version > habits["version_max"] or hello.is_bridge > habits["knows_bridges"]:
            return 1
        if not hello.client_id:
            return 0x8C if self._is_5 else 2
        wants_retain = self._is_5 and hello.will is not None and hello.will.retain
        return 0x9A if wants_retain and not habits["has_retain"] else 0

    def _disconnect(self, _packet):
        self.hang_up()

    def _pingreq(self, _packet):
        self._answer(Pingresp())

    def _subscribe(self, packet):
        remote, session = self._remote, self._session
        if self._hello.client_id == BRIDGE and remote.refusals_left and self._hello.version > 3:
            remote.refusals_left -= 1
            self._shows("a refused subscription")
            self._send(Suback(packet.packet_id, b"\x80" * len(packet.filters)))
            return
        is_strict = self._habits["refuses_wide"] and self._hello.version > 3
        codes = [0x80 if is_strict and one.filter == b"+/#" else one.qos for one in packet.filters]
        self._send(Suback(packet.packet_id, bytes(codes)))
        for one in itertools.compress(packet.filters, (code < 0x80 for code in codes)):
            name, handling = one.filter.decode(), one.options >> 4
            gets_retained = not handling or (handling == 1 and name not in session.subscriptions)
            if self._habits["downloads"] == "exact" and set(name) & set("+#"):
                gets_retained = False
            of_bridge = NO_LOCAL | AS_PUBLISHED if self._hello.is_bridge else 0
            session.subscriptions[name] = one.options | of_bridge
            for topic, message in remote.retained.items() if gets_retained else ():
                if matches(name, topic.decode()):
                    remote.deliver(session, message, one.qos, retain=True)

    def _unsubscribe(self, packet):
        for name in packet.filters:
            self._session.subscriptions.pop(name.decode(), None)
        self._send(Unsuback(packet.packet_id, bytes(len(packet.filters) * self._is_5)))

    # ----------------------------------------------------------------------------------- inbound

    def _answer(self, packet):
        if delay_s := self._habits["ack_delay_s"]:
            self._remote.world.loop.later(delay_s, self._send, packet)
        else:
            self._send(packet)

    def _publish(self, packet):
        is_state = not packet.topic.startswith(b"up/")
        if self._habits["lags_with_qos1"] and packet.qos == 1 and is_state:
            self._remote.world.loop.later(LAG_S, self._take_late, packet)
        else:
            self._take(packet)

    def _take_late(self, packet):
        if self._session is not None:
            self._take(packet)

    def _take(self, packet):
        habits, unreleased, reason = self._habits, self._session.unreleased, 0
        if is_disliked(habits, packet.topic.decode(), len(packet.payload)):
            self._shows(f"it dislikes a {habits['dislikes']}")
            self._refuse(packet, habits["answer"])
            return
        if packet.retain and not habits["has_retain"]:
            self._refuse(packet, "disconnect")
            return
        if packet.qos == 2 and packet.packet_id in unreleased:
            self._shows("a packet id in use")
            reason = 0x91 if habits["says_in_use"] and self._is_5 else 0
        elif packet.qos == 2 and habits["releases_late"]:
            unreleased[packet.packet_id] = packet
        else:
            if packet.qos == 2:
                unreleased[packet.packet_id] = None
            self._remote.route(packet, self._hello.client_id)
        self._acknowledge(packet, reason)

    def _acknowledge(self, packet, reason):
        if packet.qos:
            self._answer((Puback if packet.qos == 1 else Pubrec)(packet.packet_id, reason))

    def _refuse(self, packet, answer):
        answer = answer if self._is_5 else "hang_up"
        self._shows("it hangs up" if answer == "hang_up" else "it names a reason")
        if type(answer) is int:
            self._acknowledge(packet, answer)
            return
        if answer == "disconnect":
            self._send(Disconnect(0x90))
        self.hang_up()

    def _pubrel(self, packet):
        if (message := self._session.unreleased.pop(packet.packet_id, None)) is not None:
            self._remote.route(message, self._hello.client_id)
        self._answer(Pubcomp(packet.packet_id))

    # ---------------------------------------------------------------------------------- outbound

    def send_more(self):
        session = self._session
        while session.queue and len(session.in_flight) < self._window:
            packet = session.queue.popleft()
            if packet.qos:
                packet = packet._replace(packet_id=next(session.packet_ids))
                session.in_flight[packet.packet_id] = packet
            self._send(packet)

    def _puback(self, packet):
        self._session.in_flight.pop(packet.packet_id, None)
        self.send_more()

    _pubcomp = _puback

    def _pubrec(self, packet):
        if packet.reason >= 0x80:
            self._puback(packet)
        else:
            self._session.in_flight[packet.packet_id] = Pubrel(packet.packet_id)
            self._send(Pubrel(packet.packet_id))
