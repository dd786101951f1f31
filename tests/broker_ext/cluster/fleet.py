"""Devices of MQTT 3.1.1 over TLS, light enough to run a thousand beside a cluster."""

import asyncio
import time
from contextlib import closing, suppress
from itertools import count, pairwise

from broker_ext.cluster.deployment import MQTT_PORT
from broker_ext.wire import (
    Connect,
    ConnectWill,
    Puback,
    Publish,
    Suback,
    Subscribe,
    SubscribeFilter,
)
from tests.support.link import Link

KEEP_ALIVE_S = 60
QOS_1 = 0x02


class Wire(Link):
    """A device's connection. ``received`` lists the (topic, payload) of each incoming message."""

    def __init__(self, reader, writer):
        super().__init__(reader, writer)
        self.received = []
        self.session_present = False

    @classmethod
    async def open(cls, host, client_id, *, user="device", password="secret", will=False, via=None):  # noqa: S107
        """A session is persistent unless its client id is empty. via: a connected socket.
        Raises PermissionError if the broker refuses, and OSError."""
        where = {"sock": via} if via else {"host": host.name, "port": MQTT_PORT}
        wire = cls(*await asyncio.open_connection(**where, ssl=host.tls, server_hostname=host.name))
        name, login = client_id.encode(), (user.encode(), password.encode())
        its_will = ConnectWill(b"wills", name, 1, False) if will else None
        try:
            connect = Connect(4, name, not name, KEEP_ALIVE_S, *login, its_will)
            wire.session_present = await wire.connect(connect)
        except BaseException:
            wire.close()
            raise
        return wire

    async def expect(self, wanted):
        """Acknowledge the incoming messages up to a packet of a type, and return that packet."""
        while True:
            packet = await self.next()
            if type(packet) is Publish:
                self.received.append((packet.topic.decode(), bytes(packet.payload)))
                if packet.qos:
                    self.send(Puback(packet.packet_id))
            if type(packet) is wanted:
                return packet

    async def subscribe(self, topic):
        self.send(Subscribe(1, (SubscribeFilter(topic.encode(), 1),)))
        assert (await self.expect(Suback)).reasons == b"\1"

    def send_message(self, topic, payload):
        self.send(Publish(QOS_1, topic.encode(), 1, payload))

    async def publish(self, topic, payload):
        self.send_message(topic, payload)
        await self.expect(Puback)

    async def payloads(self, number):
        while len(self.received) < number:
            await self.expect(Publish)
        return [payload for _, payload in self.received]

    async def ended(self):
        with suppress(OSError):
            await self.expect(None)


class Fleet:
    """Each device has a persistent session and a will, and sends QoS 1 to the next one's topic."""

    PERIOD_S = 5
    ANSWER_S = 15

    def __init__(self, hosts, size, chance):
        self.hosts, self.size, self._chance = hosts, size, chance
        self.acknowledged, self.received = [], []
        self.subscribed, self.online = set(), set()
        self.resets = 0
        self._serials = count()

    async def device(self, number):
        await asyncio.sleep(self._chance.random() * self.PERIOD_S)
        while True:
            with suppress(OSError):
                async with asyncio.timeout(self.ANSWER_S):
                    wire = await Wire.open(self._chance.choice(self.hosts), f"d{number}", will=True)
                with closing(wire):
                    await self._talk(number, wire)
            self.online.discard(number)
            await asyncio.sleep(self._chance.uniform(1, 5))

    async def _talk(self, number, wire):
        wire.received = self.received
        if number in self.subscribed and not wire.session_present:
            self.resets += 1
        if number not in self.subscribed:
            await wire.subscribe(f"d/{number}")
            self.subscribed.add(number)
        self.online.add(number)
        receiver = (number + 1) % self.size
        while True:
            pause_s = self._chance.random() * 2 * self.PERIOD_S
            message = f"d/{receiver}", b"%64d" % next(self._serials)
            is_owed = receiver in self.subscribed
            timer = asyncio.get_running_loop().call_later(pause_s, wire.send_message, *message)
            try:
                async with asyncio.timeout(pause_s + self.ANSWER_S):
                    await wire.expect(Puback)
            finally:
                timer.cancel()
            if is_owed:
                self.acknowledged.append(message)


class Probe:
    """Measures a host's availability: four times a second, a new client publishes with QoS 1."""

    GAP_S = 1.0

    def __init__(self, host):
        self._host = host
        self._served = []
        self._is_running = True

    async def run(self):
        """In a thread, so that the fleet's own handshakes in this process are not measured."""
        try:
            await asyncio.to_thread(asyncio.run, self._attempts())
        finally:
            self._is_running = False

    async def _attempts(self):
        async with asyncio.TaskGroup() as attempts:
            while self._is_running:
                attempts.create_task(self._attempt())
                await asyncio.sleep(0.25)

    async def _attempt(self):
        begun = time.time()
        with suppress(OSError):
            async with asyncio.timeout(4):
                with closing(await Wire.open(self._host, "")) as wire:
                    await wire.publish("d/0", b"probe")
            self._served.append((begun, time.time()))

    def serves_since(self, fault):
        """Return since when the host has served without a gap after the fault, or infinity."""
        since, later = float("inf"), time.time()
        for ended in reversed([ended for begun, ended in self._served if begun > fault]):
            if later - ended > self.GAP_S:
                break
            since = later = ended
        return since

    def longest_gap(self, since):
        ends = [since, *(ended for _, ended in self._served if ended > since)]
        return max(later - earlier for earlier, later in pairwise(ends))
