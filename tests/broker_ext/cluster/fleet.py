"""Devices of MQTT 3.1.1 over TLS, light enough to run a thousand beside a cluster."""

from __future__ import annotations

import asyncio
import time
from contextlib import closing, suppress
from itertools import count, pairwise

from broker_ext.cluster.deployment import MQTT_PORT

CONNACK, PUBLISH, PUBACK, SUBACK = 2, 3, 4, 9
KEEP_ALIVE_S = 60


def _text(value):
    return len(value).to_bytes(2, "big") + value.encode()


class Wire:
    """One MQTT connection. ``received`` lists the (topic, payload) of each incoming message."""

    def __init__(self, reader, writer):
        self._reader, self._writer = reader, writer
        self.received = []
        self.session_present = False

    @classmethod
    async def open(cls, host, client_id, *, user="device", password="secret", will=False, via=None):  # noqa: S107
        """A session is persistent unless its client id is empty. via: a connected socket.
        Raises PermissionError if the broker refuses, OSError, EOFError."""
        where = {"sock": via} if via else {"host": host.name, "port": MQTT_PORT}
        wire = cls(*await asyncio.open_connection(**where, ssl=host.tls, server_hostname=host.name))
        flags = 0xC0 | (0x0C if will else 0) | (0 if client_id else 0x02)
        fields = [client_id, *(["wills", client_id] if will else []), user, password]
        head = _text("MQTT") + bytes((4, flags, 0, KEEP_ALIVE_S))
        try:
            wire._send(0x10, head + b"".join(map(_text, fields)))
            present, code = await wire.expect(CONNACK)
            if code:
                raise PermissionError(code)  # noqa: TRY301
        except BaseException:
            wire.close()
            raise
        wire.session_present = bool(present)
        return wire

    def _send(self, first, body):
        if self._writer.is_closing():
            raise ConnectionError
        head, size = [first], len(body)
        while size > 127:
            head.append(size & 127 | 128)
            size >>= 7
        self._writer.write(bytes([*head, size]) + body)

    async def expect(self, wanted):
        """Read up to a packet of a type. May be cancelled only to close the connection."""
        while True:
            first, byte = await self._reader.readexactly(2)
            size, shift = byte & 127, 7
            while byte & 128:
                (byte,) = await self._reader.readexactly(1)
                size, shift = size | (byte & 127) << shift, shift + 7
            body = await self._reader.readexactly(size)
            if first >> 4 == PUBLISH:
                end = 2 + int.from_bytes(body[:2], "big")
                self.received.append((body[2:end].decode(), body[end + 2 :]))
                self._send(0x40, body[end : end + 2])
            if first >> 4 == wanted:
                return body

    async def subscribe(self, topic):
        self._send(0x82, b"\0\1" + _text(topic) + b"\1")
        assert await self.expect(SUBACK) == b"\0\1\1"

    def send(self, topic, payload):
        self._send(0x32, _text(topic) + b"\0\1" + payload)

    async def publish(self, topic, payload):
        self.send(topic, payload)
        await self.expect(PUBACK)

    async def payloads(self, number):
        while len(self.received) < number:
            await self.expect(PUBLISH)
        return [payload for _, payload in self.received]

    async def ended(self):
        with suppress(OSError, EOFError):
            await self.expect(None)

    def close(self):
        self._writer.transport.abort()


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
            with suppress(OSError, EOFError):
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
            timer = asyncio.get_running_loop().call_later(pause_s, self._send, wire, message)
            try:
                async with asyncio.timeout(pause_s + self.ANSWER_S):
                    await wire.expect(PUBACK)
            finally:
                timer.cancel()
            if is_owed:
                self.acknowledged.append(message)

    @staticmethod
    def _send(wire, message):
        with suppress(ConnectionError):
            wire.send(*message)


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
        with suppress(OSError, EOFError):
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
