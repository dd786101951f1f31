"""Clients with persistent sessions that reconnect and resume, as MQTT 3.1.1 says."""

import asyncio
import re
from contextlib import suppress

from broker_ext.wire import (
    Connect,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Suback,
    Subscribe,
    SubscribeFilter,
)
from tests.gateway.uplink import HOST
from tests.support.link import Link

WINDOW = 20
PAYLOAD_BYTES = 100


class ResumingClient:
    """Stays connected while ``run`` runs. resets: how often the broker had lost the session."""

    def __init__(self, port, client_id):
        self.resets = 0
        self.port = port
        self._client_id = re.sub(rb"\W", b"-", client_id)  # NATS refuses other characters
        self._link = None
        self._has_session = False

    async def run(self):
        while True:
            with suppress(OSError):
                await self._connection()
            await asyncio.sleep(0.05)

    async def _connection(self):
        link = Link(*await asyncio.open_connection(HOST, self.port))
        try:
            is_present = await link.connect(Connect(4, self._client_id, clean_start=False))
            self.resets += self._has_session and not is_present
            self._has_session, self._link = True, link
            link.send(*self.resume())
            while packets := await link.arrived():
                link.send(*[answer for packet in packets for answer in self.handle(packet)])
        finally:
            self._link = None
            link.close()

    def resume(self):
        """Return the packets that follow a CONNACK."""
        raise NotImplementedError

    def handle(self, packet):
        """Return the answers to a packet."""
        raise NotImplementedError


class Meter(ResumingClient):
    """Publishes the numbers 0, 1, 2, ... up to the count that ``allow`` sets."""

    def __init__(self, port, topic, qos):
        super().__init__(port, b"meter-" + topic)
        self.acknowledged = 0
        self.topic = topic
        self._qos = qos
        self._next = 0
        self._allowed = 0
        self._in_flight = {}

    def allow(self, count):
        self._allowed = count
        if self._link is not None:
            self._link.send(*self._more())

    def message(self, number):
        """Return the topic, the payload and RETAIN."""
        return self.topic, b"%*d" % (PAYLOAD_BYTES, number), False

    def _more(self):
        packets = []
        while self._next < self._allowed and len(self._in_flight) < WINDOW:
            topic, payload, retain = self.message(self._next)
            packet_id, flags = self._next % 65_535 + 1, self._qos << 1 | retain
            packets.append(Publish(flags, topic, packet_id, payload))
            self._in_flight[packet_id] = packets[-1]._replace(flags=8 | flags)
            self._next += 1
        return packets

    def resume(self):
        return [*self._in_flight.values(), *self._more()]

    def handle(self, packet):
        if packet.packet_id not in self._in_flight:
            return []
        if type(packet) is Pubrec:
            release = self._in_flight[packet.packet_id] = Pubrel(packet.packet_id)
            return [release]
        del self._in_flight[packet.packet_id]
        self.acknowledged += 1
        return self._more()


class Logger(ResumingClient):
    """Subscribes to one topic.

    numbers: all that came, in their order, with the duplicates that QoS 1 allows.
    distinct: the same as a set.
    times_s: when the first and the newest number came.
    """

    def __init__(self, port, topic):
        super().__init__(port, b"logger-" + topic)
        self.is_subscribed = False
        self.numbers = []
        self.distinct = set()
        self.times_s = []
        self._topic = topic
        self._received = set()

    def resume(self):
        return [] if self.is_subscribed else [Subscribe(1, (SubscribeFilter(self._topic, 2),))]

    def handle(self, packet):
        if type(packet) is Suback:
            self.is_subscribed = True
            return []
        if type(packet) is Pubrel:
            self._received.discard(packet.packet_id)
            return [Pubcomp(packet.packet_id)]
        if packet.qos == 1 or packet.packet_id not in self._received:
            self.numbers.append(int(packet.payload))
            self.distinct.add(self.numbers[-1])
            self.times_s[1:] = [asyncio.get_running_loop().time()]
        if packet.qos == 1:
            return [Puback(packet.packet_id)]
        self._received.add(packet.packet_id)
        return [Pubrec(packet.packet_id)]


async def until_or_stalled(condition, progress=lambda: None, timeout_s=60):
    """Wait for a condition. Returns False if ``progress`` stands still for too long."""
    loop = asyncio.get_running_loop()
    seen, since_s = progress(), loop.time()
    while not condition():
        if (now := progress()) != seen:
            seen, since_s = now, loop.time()
        elif loop.time() - since_s > timeout_s:
            return False
        await asyncio.sleep(0.02)
    return True
