"""A socket that is reset with unread bytes, at both ends of a tunnel and in a shard's relay.

uvloop stops watching such a socket after one more call. Each test sends and resets without an
``await`` in between, so the event loop finds the bytes and the reset together.
"""

import asyncio
import socket
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from broker_ext.cluster import tunnel
from broker_ext.shards.clients import relay
from broker_ext.wire import Publish, encode
from tests.support.ports import HOST
from tests.support.waiting import until

pytestmark = pytest.mark.linux("other systems discard unread bytes at a reset")

LAST_BYTES = b"".join(encode(Publish(0, b"t", 0, b"%95d" % number)) for number in range(100))


@pytest.fixture(autouse=True)
def short_reads(monkeypatch):
    monkeypatch.setattr(tunnel, "READ_BYTES", 1000)
    monkeypatch.setattr(relay, "READ_BYTES", 1000)


@pytest.fixture
async def ends():
    """Both ends of a tunnel. ``connect`` returns the sockets of a new device and of its broker."""
    accepted, sockets = asyncio.Queue(), []

    def accept(_origin):
        ours, theirs = socket.socketpair()
        accepted.put_nowait(theirs)
        return ours, lambda: None

    async def connect():
        with socket.create_server((HOST, 0)) as server:
            device = socket.create_connection(server.getsockname())
            standby.forward(server.accept()[0], tunnel.Origin("default", HOST, 1))
        pair = device, await accepted.get()
        for one in pair:
            one.setblocking(False)
            sockets.append(one)
        return pair

    near, far = socket.socketpair()
    standby = tunnel.Tunnel(*await asyncio.open_connection(sock=near))
    owner = tunnel.Tunnel(*await asyncio.open_connection(sock=far), accept)
    running = asyncio.gather(standby.run(), owner.run())
    yield SimpleNamespace(standby=standby, owner=owner, connect=connect)
    standby.close()
    await running
    for one in sockets:
        one.close()


async def receive(sock, size):
    async with asyncio.timeout(10):
        return await asyncio.get_running_loop().sock_recv(sock, size)


@pytest.mark.parametrize("pause", [None, "WINDOW_BYTES", "QUEUED_BYTES_MAX"])
@pytest.mark.parametrize("who", ["device", "broker"])
async def test_a_reset_ends_only_its_own_stream_after_the_last_bytes(ends, monkeypatch, who, pause):
    if pause:
        monkeypatch.setattr(tunnel, pause, 3000)
    neighbour, neighbours_broker = await ends.connect()
    device, broker = await ends.connect()
    leaving, staying = (device, broker) if who == "device" else (broker, device)
    staying.send(b"unread")
    await receive(leaving, 1)

    leaving.sendall(LAST_BYTES)
    leaving.close()

    received = b""
    while part := await receive(staying, 1 << 16):
        received += part
    assert received == LAST_BYTES
    staying.close()
    await until(lambda: len(ends.standby.streams) == len(ends.owner.streams) == 1)
    neighbour.send(b"x")
    assert await receive(neighbours_broker, 1) == b"x"


async def test_a_reset_frees_a_socket_that_the_broker_has_left(ends):
    device, broker = await ends.connect()
    broker.send(b"unread")
    broker.close()
    (stream,) = ends.standby.streams.values()
    await until(lambda: stream._state is tunnel._StreamState.DRAINING)

    device.sendall(LAST_BYTES)
    device.close()

    await until(lambda: not ends.standby.streams, timeout_s=tunnel.LINGER_S / 3)


@pytest.mark.parametrize("is_slow", [False, True])
async def test_a_relay_passes_on_the_last_bytes_and_the_end_of_a_crashed_home(is_slow):
    loop, received = asyncio.get_running_loop(), bytearray()

    def write(data):
        assert not relaying.congested
        received.extend(data)
        if is_slow:
            relaying.pause_writing()
            loop.call_soon(relaying.resume_writing)

    ours, home = socket.socketpair()
    ours.setblocking(False)
    client = Mock(write=write)
    relaying = relay.Relay(Mock(loop=loop), client, "device", ours, lambda _: None)
    relaying.data_received(b"unread")

    connack = b"\x20\x02\0\0"
    home.sendall(connack + LAST_BYTES)
    home.close()

    await until(lambda: client.write_eof.called, timeout_s=10)
    assert received == connack + LAST_BYTES
    relaying.connection_lost(None)
