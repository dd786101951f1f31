"""Simulated MQTT clients, which may be slow or unreliable but never violate the protocol.

A plan's steps call the public methods of ``Client``. Every packet is recorded for the oracle.
"""

import asyncio
import itertools
from collections import deque

from broker_ext.wire import (
    Connack,
    Connect,
    ConnectWill,
    Decoder,
    Disconnect,
    Pingreq,
    Pingresp,
    Properties,
    Property,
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
from tests.simulation.facts import Closed, Got, Pace, Sent

SECRET = b"confidential"
"""A word in every payload, which must not appear in a log or in an encrypted store."""

TRAITS = {
    "version": 5,
    "expiry_s": 3600,  # Session Expiry Interval; 0 means a clean session
    "window": 0,  # its Receive Maximum
    "packet_max": 0,
    "keep_alive_s": 0,
    "will": None,  # topic, qos, retain and delay_s
    "reuses_ids": False,  # it takes the lowest free packet id, not the next one
    "pace": "prompt",
    "is_hasty": False,  # it sends one packet, and its DISCONNECT, before it has read the CONNACK
    "token_s": 0,  # it logs in with a token that is valid for so long, and not with its password
}


def _properties(**values):
    pairs = tuple((Property[name.upper()], value) for name, value in values.items() if value)
    return Properties(pairs) if pairs else None


class Link(asyncio.Protocol):
    """One connection of a client.

    limits: the properties of the CONNACK, None = it has not come.
    early: the packets that the client has sent before that.
    withheld: the acknowledgements that the client has not sent yet.
    """

    def __init__(self, client, endpoint, traits):
        self.client = client
        self.endpoint = endpoint
        self.number = endpoint.address[1]
        self.traits = traits
        self.version = traits["version"]
        self.pace = "prompt"
        self.limits = None
        self.early = []
        self.withheld = deque()
        self.is_open = True
        self.busy_s = client.world.loop.time()
        """When the client last had something to do."""
        self._facts = client.world.facts
        self._decoder = Decoder(server=False, version=self.version)
        endpoint.open(self)

    def send(self, packet):
        if self.is_open:
            self._facts.add(Sent, self.number, packet)
            self.endpoint.write(encode(packet, self.version))
            self.client.count_packet()

    def data_received(self, data):
        for packet in self._decoder.feed(data):
            if self.is_open:
                self._facts.add(Got, self.number, packet)
                if type(packet) is not Pingresp:
                    self.busy_s = self.client.world.loop.time()
                self.client.count_packet()
                self.client.handle(self, packet)
        if self._decoder.error is not None:
            self.client.world.fail("malformed-packet", f"{self._decoder.error}")

    def set_pace(self, pace):
        if pace == self.pace:
            return
        self.pace, self.busy_s = pace, self.client.world.loop.time()
        self._facts.add(Pace, self.number, pace)
        if pace == "deaf":
            self.endpoint.pause_reading()
        else:
            self.endpoint.resume_reading()
        while pace == "prompt" and self.withheld:
            self.send(self.withheld.popleft())

    def answer(self, packet):
        if self.pace == "prompt":
            self.send(packet)
        else:
            self.withheld.append(packet)

    def keep_alive(self, seconds):
        if self.is_open:
            self.client.world.loop.later(seconds, self.keep_alive, seconds)
            self.send(Pingreq())

    def end(self, how):
        if not self.is_open:
            return
        self.is_open = False
        self._facts.add(Closed, self.number, how)
        if how == "reset":
            self.endpoint.reset()
        elif how == "vanished":
            self.endpoint.vanish()
        self.endpoint.close()

    def eof_received(self):
        self.end("dropped")

    def connection_lost(self, _error):
        self.end("dropped")


class Client:
    """A device or a backend. A step that needs a connection makes one first."""

    def __init__(self, world, name, traits):
        self.world = world
        self.name = name
        self.traits = TRAITS | traits
        self.link = None
        self._unsent = deque()
        self._in_flight = {}
        """Packet id -> the packet that waits for its answer."""
        self._repeats = deque()
        """The in-flight packets that still have to be resent on this connection."""
        self._last_id = 0
        self._last_packets = None
        self._rejects = 0

    @property
    def is_connecting(self):
        return self.link is not None and self.link.is_open

    @property
    def is_online(self):
        return self.is_connecting and self.link.limits is not None

    @property
    def is_done(self):
        return not self.unfinished

    @property
    def unfinished(self):
        """How many of its own messages are not sent, or not acknowledged."""
        return len(self._unsent) + len(self._in_flight)

    # ------------------------------------------------------------------------------------- steps

    def connect(self, *, clean=False, **traits):
        """Connect. An older connection vanishes, so the broker sees a takeover."""
        if self.is_connecting:
            self.link.end("vanished")
        endpoint = self.world.deployment.dial(self.name)
        if endpoint is None:
            return
        traits = self.traits | traits
        link = self.link = Link(self, endpoint, traits)
        is_5 = link.version == 5
        properties = _properties(
            session_expiry_interval=traits["expiry_s"],
            receive_maximum=traits["window"],
            maximum_packet_size=traits["packet_max"],
        )
        clean = clean or not traits["expiry_s"]
        if clean:
            self._in_flight.clear()
        name = self.name.encode()
        link.send(
            Connect(
                link.version,
                name,
                clean,
                traits["keep_alive_s"],
                username=name,
                password=self.world.deployment.password(self.name, traits["token_s"], link),
                will=traits["will"] and self._will(link, **traits["will"]),
                properties=properties if is_5 else None,
            )
        )

    def miss_connack(self):
        """Connect, and read nothing."""
        self.connect()
        if self.is_connecting:
            self.link.set_pace("deaf")

    def subscribe(self, filters):
        """Subscribe. ``filters`` has pairs of a topic filter and its Subscription Options."""
        self._queue(lambda link: self._subscribe(link, filters))

    def unsubscribe(self, filters):
        names = tuple(name.encode() for name in filters)
        self._queue(lambda _: Unsubscribe(self._new_id(), names))

    def publish(
        self, topic, qos=1, count=1, size=0, expiry_s=0, *, retain=False, empty=False, flaw=""
    ):
        """Publish. ``flaw`` is a word in the payload that troubles a handler."""
        for _ in range(count):
            message = topic, qos, size, expiry_s, retain, empty, flaw
            self._queue(lambda link, message=message: self._publish(link, *message))

    def pace(self, pace):
        if self.is_online:
            self.link.set_pace(pace)

    def acknowledge(self, count=1):
        """Send some of the acknowledgements that were withheld."""
        for _ in range(min(count, len(self.link.withheld)) if self.is_online else 0):
            self.link.send(self.link.withheld.popleft())

    def reject(self, count=1):
        """Answer the next messages with an error."""
        self._rejects = count

    def disconnect(self, *, with_will=False, ends_session=False):
        if self.is_online or (self.is_connecting and self.link.traits["is_hasty"]):
            link, packet = self.link, Disconnect()
            if link.version == 5:
                no_expiry = Properties(((Property.SESSION_EXPIRY_INTERVAL, 0),))
                packet = Disconnect(4 if with_will else 0, no_expiry if ends_session else None)
            link.send(packet)
        self.hang_up()

    def hang_up(self, how="closed", packets=0):
        """End the connection now, or after ``packets`` more packets in either direction."""
        self._last_packets = (packets, how) if packets else None
        if self.is_connecting and not packets:
            self._unsent.clear()
            self.link.end(how)

    def behave(self):
        """Connect if necessary, and acknowledge every message promptly from now on."""
        self._last_packets, self._rejects = None, 0
        self.traits |= {"pace": "prompt"}
        if self.is_connecting:
            self.link.traits["pace"] = "prompt"
            self.link.set_pace("prompt")
        else:
            self.connect(
                expiry_s=self.traits["expiry_s"] and TRAITS["expiry_s"], will=None, token_s=0
            )

    def close(self):
        """Release the client's resources at the end of the world."""

    # ----------------------------------------------------------------------------------- sending

    def count_packet(self):
        if self._last_packets is not None:
            packets, how = self._last_packets
            self.hang_up(how, packets - 1)

    def _will(self, link, topic, qos, delay_s=0, *, retain=False):
        payload = b"will%d %s" % (link.number, SECRET)
        properties = _properties(will_delay_interval=delay_s) if link.version == 5 else None
        return ConnectWill(topic.encode(), payload, qos, retain, properties)

    def _new_id(self):
        first = 1 if self.traits["reuses_ids"] else self._last_id + 1
        self._last_id = next(n for n in itertools.count(first) if n not in self._in_flight)
        return self._last_id

    def _subscribe(self, link, filters):
        mask = 0xFF if link.version == 5 else 3
        entries = (SubscribeFilter(name.encode(), options & mask) for name, options in filters)
        return Subscribe(self._new_id(), tuple(entries))

    def _publish(self, link, topic, qos, size, expiry_s, retain, empty, flaw):
        key = b"m%d" % next(self.world.serials)
        limits = link.limits or Properties(())
        qos = min(qos, limits.get(Property.MAXIMUM_QOS, 2))
        retain = retain and bool(limits.get(Property.RETAIN_AVAILABLE, 1))
        payload = b"" if empty else b" ".join([key, SECRET, *flaw.encode().split()]).ljust(size)
        properties = _properties(correlation_data=key, message_expiry_interval=expiry_s)
        if expiry_s == "zero":  # 0 means that the message does not expire
            properties = Properties((properties.pairs[0], (Property.MESSAGE_EXPIRY_INTERVAL, 0)))
        return Publish(
            qos << 1 | retain,
            topic.encode(),
            self._new_id() if qos else 0,
            payload,
            properties if link.version == 5 else None,
        )

    def _queue(self, make):
        if not self.is_connecting:
            self.connect()
        if self.is_connecting:
            self._unsent.append(make)
            self._send_more()

    def _send_more(self):
        link = self.link
        if link.traits["is_hasty"] and not (self.is_online or link.early or self._in_flight):
            link.early.append(self._take_unsent(link))
            link.send(link.early[0])
        while (self._repeats or self._unsent) and self.is_online:
            sent = len(self._in_flight) - len(self._repeats)
            if sent >= link.limits.get(Property.RECEIVE_MAXIMUM, 65_535):
                return
            link.send(self._repeats.popleft() if self._repeats else self._take_unsent(link))

    def _take_unsent(self, link):
        packet = self._unsent.popleft()(link)
        if packet.packet_id:
            self._in_flight[packet.packet_id] = packet
        return packet

    # --------------------------------------------------------------------------------- receiving

    def handle(self, link, packet):
        kind = type(packet)
        if not link.is_open:
            return
        if kind is Connack:
            self._connected(link, packet)
        elif kind is Publish and packet.qos:
            reason = 0x80 if self._rejects and link.version == 5 else 0
            self._rejects = max(self._rejects - 1, 0)
            link.answer((Puback if packet.qos == 1 else Pubrec)(packet.packet_id, reason))
        elif kind is Pubrel:
            link.answer(Pubcomp(packet.packet_id))
        elif kind is Pubrec and packet.reason < 0x80:
            self._in_flight[packet.packet_id] = Pubrel(packet.packet_id)
            link.send(Pubrel(packet.packet_id))
        elif kind in (Puback, Pubrec, Pubcomp, Suback, Unsuback):
            self._in_flight.pop(packet.packet_id, None)
            self._send_more()

    def _connected(self, link, connack):
        if connack.reason:
            self._unsent.clear()
            return
        link.limits = connack.properties or Properties(())
        if not (connack.session_present or link.early):
            self._in_flight.clear()
        self._repeats.clear()
        for packet_id, packet in [] if link.early else list(self._in_flight.items()):
            if type(packet) is Publish:
                properties = packet.properties if link.version == 5 else None
                self._repeats.append(packet._replace(flags=packet.flags | 8, properties=properties))
            elif type(packet) is Pubrel:
                link.send(packet)
            else:
                del self._in_flight[packet_id]
        if seconds := link.limits.get(Property.SERVER_KEEP_ALIVE, link.traits["keep_alive_s"]):
            self.world.loop.later(seconds, link.keep_alive, seconds)
        if link.is_open:
            link.set_pace(link.traits["pace"])
        self._send_more()
