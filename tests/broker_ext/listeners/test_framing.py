"""A backlog leaves in small TLS records and small WebSocket messages."""

import asyncio
import random
from functools import partial

import pytest
from websockets.asyncio.server import serve

from broker_ext.connections.framing import PacketStream
from broker_ext.wire import Puback, Publish, encode, packet_ends
from tests.broker_ext.listeners.framed import Framed
from tests.broker_ext.listeners.transports import TCP, connection_of
from tests.support.amqtt_broker import running
from tests.support.mqtt import Client, open_connection
from tests.support.records import SMALL_BYTES, sent_records

pytestmark = pytest.mark.thorough


def assert_small_or_single(messages):
    for message in messages:
        ends = packet_ends(message)
        assert ends[-1] == len(message)
        assert len(message) <= 1400 or len(ends) == 1


async def receive_burst(broker, device, sizes):
    await device.subscribe((b"a", 0))
    for size in sizes:
        broker.core.router.publish(b"a", bytes(size), 0)
    assert list(map(len, await device.payloads(len(sizes)))) == sizes


@pytest.mark.main_path
@pytest.mark.parametrize("kind", ["tls", "wss"])
async def test_only_a_packet_above_16_kib_has_large_records(serving, kind):
    async with serving(kind, clean=True) as (broker, device):
        records = sent_records(connection_of(broker).socket)
        await receive_burst(broker, device, [100] * 300 + [16_000, 3000] + [100] * 300)
        assert max(records) <= SMALL_BYTES
        assert len(records) < 80
        records.clear()
        await receive_burst(broker, device, [100, 30_000, *[100] * 300])
        assert sum(size for size in records if size > SMALL_BYTES) in range(30_000, 30_100)
        records.clear()
        await receive_burst(broker, device, [200_000])
        assert len(records) < 20


@pytest.mark.parametrize("kind", ["ws", "wss"])
@pytest.mark.parametrize("version", [4, 5])
async def test_websocket_messages_are_cut_between_packets(serving, kind, version):
    async with serving(kind, clean=True, version=version) as (broker, device):
        small = [100] * 100
        await receive_burst(broker, device, [*small, 5000, *small, 300_000, *small])
        assert_small_or_single(device._writer.messages)


@pytest.mark.parametrize("behind_bytes", [1, 20_000_000], ids=["alone", "behind_a_large_packet"])
async def test_the_acknowledgements_of_a_large_commit_are_cut_too(serving, behind_bytes):
    async with serving("ws") as (broker, device):
        device._decoder._bytes_max = 1 << 30
        channel, packet = (
            connection_of(broker).channel,
            encode(Publish(0, b"a", 0, bytes(behind_bytes))),
        )
        channel.write_message((packet,), len(packet))
        channel.write(encode(Puback(1)) * 1000)
        await asyncio.sleep(0)
        await device.next(Publish)
        for _ in range(1000):
            await device.next(Puback)
        assert_small_or_single(device._writer.messages)


async def test_the_websocket_of_another_server_gets_small_messages(tmp_path):
    async with running(tmp_path, listeners={"default": TCP}) as broker:
        handler = partial(broker.broker.ws_connected, listener_name="default")
        async with serve(handler, "127.0.0.1", 0, subprotocols=["mqtt"]) as server:
            framed = Framed(*await open_connection(server.sockets[0].getsockname()[1]))
            await framed.open()
            device = Client(broker, framed, framed)
            await device.connect(b"device", clean=True)
            await receive_burst(broker, device, [*[100] * 100, 300_000, *[100] * 100])
            device.abort()
    assert_small_or_single(framed.messages)


class Messages(list):
    """A transport that collects WebSocket messages."""

    missing_bytes = 0

    def begin_message(self, size):
        self.append(b"")
        self.missing_bytes = size

    def write(self, data):
        if self.missing_bytes:
            self[-1] += data
            self.missing_bytes -= len(data)
        else:
            self.append(data)

    write_pieces = list.extend


def test_a_relayed_stream_is_cut_between_packets_wherever_its_reads_end(seed):
    chance = random.Random(seed)  # noqa: S311
    sizes = chance.choices([0, 100, 1390, 20_000, 65_530, 150_000], [30, 60, 5, 2, 1, 1], k=1000)
    data = b"".join(encode(Publish(0, b"a", 0, chance.randbytes(size))) for size in sizes)
    stream, messages, at = PacketStream(), Messages(), 0
    while at < len(data):
        size = chance.choices([1, 50, 3000, 65_536], [200, 50, 5, 1])[0]
        stream.write(messages, data[at : at + size])
        at += size
    assert b"".join(messages) == data
    assert_small_or_single(messages)
