"""Persistent MQTT 3.1.1 clients over TLS that keep their side of QoS 1 and 2 across connections."""

import asyncio
from contextlib import suppress
from itertools import count, cycle

from broker_ext.cluster.deployment import MQTT_PORT
from broker_ext.wire import (
    Connack,
    Connect,
    Pingreq,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Suback,
    Subscribe,
    SubscribeFilter,
)
from broker_ext.wire.home import home_of
from tests.simulation.recording import RecordedLink

VERSION = 4
DUP = 0x08
KEEP_ALIVE_S = 60
SILENCE_S = 15
"""After this much silence a client sends PINGREQ, and after twice as much it reconnects."""
RETRY_S = (0.5, 4)


def id_on(shard, shards, prefix):
    """A client id whose home is that shard."""
    names = (f"{prefix}-{shard}-{number}" for number in count())
    return next(name for name in names if home_of(name.encode(), shards) == shard)


class Client:
    """A session that subscribes once with QoS 2, and returns to any host when its connection ends.

    facts: the ``Recording`` in which it notes its packets.
    received: the serials that have come.
    acknowledged: the serials of its own messages that got a PUBACK or PUBREC.
    unfinished: packet id -> the PUBLISH or PUBREL that waits for its answer.
    unreleased: the packet ids that it has sent a PUBREC for on this connection, and no PUBCOMP.
    resets: how often the broker has answered Session Present 0 after the SUBACK.
    """

    def __init__(self, facts, name, topic_filter):
        self.facts = facts
        self.name = name
        self.topic_filter = topic_filter
        self.received = set()
        self.acknowledged = []
        self.unfinished = {}
        self.unreleased = set()
        self.resets = 0
        self.is_subscribed = False
        self.is_online = False
        self._packet_ids = cycle(range(1, 65_536))
        self._link = None

    def publish(self, topic, serial, qos):
        """Send a message now, or with the next connection."""
        packet = Publish(qos << 1, topic.encode(), next(self._packet_ids), b"%-64d" % serial)
        self.unfinished[packet.packet_id] = packet
        if self.is_online:
            self._link.send(packet)

    async def run(self, hosts, chance):
        while True:
            await asyncio.sleep(chance.uniform(*RETRY_S))
            with suppress(OSError):  # TimeoutError is one, too
                await self._connection(chance.choice(hosts))

    async def _connection(self, host):
        async with asyncio.timeout(SILENCE_S):
            streams = await asyncio.open_connection(host.name, MQTT_PORT, ssl=host.tls)
        self._link = RecordedLink(self.facts, *streams)
        try:
            name = self.name.encode()
            self._link.send(Connect(VERSION, name, False, KEEP_ALIVE_S, b"device", b"secret"))
            while (packet := await self._next()) is not None:
                self._handle(packet)
        finally:
            self.is_online = False
            self._link.close()

    async def _next(self):
        """Return the next packet, or None if the broker does not even answer a ping."""
        if (packet := await self._link.next(SILENCE_S)) is not None:
            return packet
        if self.is_online:
            self._link.send(Pingreq())
        return await self._link.next(SILENCE_S)

    def _handle(self, packet):
        match packet:
            case Connack():
                self._connected(packet)
            case Suback():
                if packet.reasons != b"\x02":
                    raise ConnectionError  # the store cannot write now
                self.is_subscribed = True
            case Publish():
                self._receive(packet)
            case Pubrel():
                self.unreleased.discard(packet.packet_id)
                self._link.send(Pubcomp(packet.packet_id))
            case Puback() | Pubrec() | Pubcomp():
                self._answered(packet)

    def _connected(self, connack):
        if connack.reason:
            raise ConnectionRefusedError(connack.reason)
        if self.is_subscribed and not connack.session_present:
            self.resets += 1
            self.is_subscribed = False
        self.is_online = True
        self.unreleased.clear()
        if not self.is_subscribed:
            wanted = SubscribeFilter(self.topic_filter.encode(), 2)
            self._link.send(Subscribe(next(self._packet_ids), (wanted,)))
        for packet in self.unfinished.values():
            is_publish = isinstance(packet, Publish)
            self._link.send(packet._replace(flags=packet.flags | DUP) if is_publish else packet)

    def _receive(self, packet):
        self.received.add(int(packet.payload))
        if packet.qos == 2:
            self.unreleased.add(packet.packet_id)
            self._link.send(Pubrec(packet.packet_id))
        elif packet.qos == 1:
            self._link.send(Puback(packet.packet_id))

    def _answered(self, answer):
        sent = self.unfinished.pop(answer.packet_id)
        if isinstance(sent, Publish):
            self.acknowledged.append(int(sent.payload))
        if isinstance(answer, Pubrec):
            self.unfinished[answer.packet_id] = Pubrel(answer.packet_id)
            self._link.send(Pubrel(answer.packet_id))
