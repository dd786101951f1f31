"""The tunnel through which a standby forwards clients to the owner, over real sockets."""

import asyncio
import socket
import ssl
from contextlib import suppress
from random import Random

import pytest
from msgspec.structs import replace

from broker_ext.cluster import tunnel
from broker_ext.cluster.forwarder import Forwarder
from broker_ext.cluster.peers import PeerListener, Purpose, dial
from storage.log.heartbeats import VERSION, Heartbeat, Profile
from tests.support.bugs import FailingOnce
from tests.support.ports import HOST, free_port
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


class Pair:
    """An owner's peer listener, and a standby's forwarder that finds it through ``heartbeat``."""

    def __init__(self, folder):
        self.listener = PeerListener(HOST, 0, folder)
        self.heartbeat = Heartbeat(
            "owner",
            b"mark",
            1,
            address=(HOST, self.listener.port),
            key=b"k" * 16,
            version=VERSION,
            profile=Profile(self.listener.certificate),
        )
        self.arrived = asyncio.Queue()
        self.lost = []
        self.listener.open(self.heartbeat.key, {Purpose.TUNNEL: self._serve})
        self.front = Forwarder(lambda: self.heartbeat)
        self.port = free_port()
        self.writers = []

    async def _serve(self, reader, writer):
        self.tunnel = tunnel.Tunnel(reader, writer, self._accept)
        await self.tunnel.run()

    def _accept(self, origin):
        ours, theirs = socket.socketpair()
        self.arrived.put_nowait(theirs)
        return ours, lambda: self.lost.append(origin)

    async def client(self):
        """Reader and writer at the device, and at the broker."""
        device = await asyncio.open_connection(HOST, self.port)
        broker = await asyncio.open_connection(sock=await self.arrived.get())
        self.writers += [device[1], broker[1]]
        return device, broker


@pytest.fixture
async def pair(tmp_path):
    found = Pair(tmp_path)
    await found.front.listen("default", HOST, found.port)
    await until(lambda: not found.front.trouble, timeout_s=60)
    yield found
    for writer in found.writers:
        writer.close()
    await found.front.close()
    await found.listener.close()


@pytest.mark.parametrize(
    ("change", "told"),
    [
        ({"key": b"x" * 16}, "refused|reset"),
        ({"profile": Profile(bytes(32))}, "something else listens"),
        ({"version": 1}, "speaks cluster protocol 1"),
    ],
)
async def test_a_peer_link_fails_with_a_wrong_key_certificate_or_protocol_version(
    pair, change, told
):
    with pytest.raises(ConnectionError, match=told):
        await dial(replace(pair.heartbeat, **change), Purpose.TUNNEL)


@pytest.mark.parametrize(("version", "purpose"), [(VERSION + 1, Purpose.TUNNEL), (VERSION, 99)])
async def test_an_unknown_greeting_is_refused(pair, version, purpose):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    reader, writer = await asyncio.open_connection(*pair.heartbeat.address, ssl=tls)
    writer.write(bytes((version, purpose)) + pair.heartbeat.key)
    assert await reader.read(1) == b""
    writer.close()


async def test_every_byte_arrives_before_the_end_in_both_directions(pair):
    chance = Random(1)  # noqa: S311

    async def carry(ends):
        (_, writer), (reader, other) = chance.sample(ends, 2)
        data = chance.randbytes(chance.choice([0, 1, tunnel.WINDOW_BYTES, 1 << 20]))
        writer.write(data)
        writer.close()
        assert await reader.read() == data
        other.close()

    await asyncio.gather(*[carry(await pair.client()) for _ in range(30)])
    await until(lambda: not (pair.tunnel.streams or pair.front._tunnel.streams), timeout_s=10)
    assert not pair.lost


async def test_a_device_that_does_not_read_stops_only_its_own_sender(pair):
    _, (_, to_slow) = await pair.client()
    (fast, _), (_, to_fast) = await pair.client()
    to_slow.write(bytes(32 << 20))
    for _ in range(32):
        to_fast.write(bytes(1 << 20))
        await fast.readexactly(1 << 20)
    assert to_slow.transport.get_write_buffer_size() > 16 << 20
    held = sum(len(stream._unwritten) for stream in pair.front._tunnel.streams.values())
    assert 0 < held <= tunnel.WINDOW_BYTES + tunnel.READ_BYTES


async def test_forwarded_clients_survive_missing_heartbeats_but_not_a_change_of_owner(pair):
    heartbeat, pair.heartbeat = pair.heartbeat, None
    await asyncio.sleep(0.1)
    (reader, writer), (_, broker) = await pair.client()
    broker.write(b"x")
    assert await reader.read(1) == b"x"
    pair.heartbeat = replace(heartbeat, mark=b"next", address=(HOST, free_port()))
    with suppress(ConnectionError):
        assert await reader.read() == b""
    await until(lambda: "cannot be forwarded to node owner at" in pair.front.trouble, timeout_s=60)
    assert await until(lambda: pair.lost, timeout_s=60) == [
        ("default", *writer.get_extra_info("sockname"))
    ]


async def test_a_silent_tunnel_ends(pair, monkeypatch):
    await pair.client()
    monkeypatch.setattr(pair.front._tunnel, "send", lambda *_: None)
    monkeypatch.setattr(tunnel, "PING_S", 0.01)
    await until(lambda: pair.lost, timeout_s=10)


async def test_a_bug_while_following_the_owner_disconnects_nobody(pair, monkeypatch):
    (reader, _), (_, broker) = await pair.client()
    bug = FailingOnce(monkeypatch, pair.front, "_owner")
    await until(lambda: bug.calls > 2)
    broker.write(b"x")
    assert await reader.read(1) == b"x"


@pytest.mark.parametrize("task", ["_keep_tunnel", "_ping", "owner"])
async def test_clients_are_forwarded_again_after_a_bug_in_the_tunnel(pair, monkeypatch, task):
    await pair.client()
    old = pair.front._tunnel
    if task == "owner":
        FailingOnce(monkeypatch, pair.tunnel, "_receive")
    else:
        FailingOnce(monkeypatch, old, "send" if task == "_ping" else "_receive", task)
    await until(lambda: pair.lost and pair.front._tunnel not in (None, old))
    assert not pair.front.trouble
    (reader, _), (_, broker) = await pair.client()
    broker.write(b"x")
    assert await reader.read(1) == b"x"
