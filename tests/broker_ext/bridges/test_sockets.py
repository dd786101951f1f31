"""A bridge suits a slow link, and a fast remote broker does not hold up the clients."""

import asyncio
import ssl

import pytest
from websockets.client import ClientProtocol

from broker_ext.bridges.connection import BridgeConnection
from broker_ext.bridges.dialler import Dialler
from broker_ext.connections.reading import FAIR_BYTES_MAX
from broker_ext.listeners.tls import RECORD_BYTES
from broker_ext.wire import Publish, encode, packet_ends
from tests.broker_ext.access.deployment import TLS, Authority, deployed
from tests.broker_ext.bridges.steps import (
    IN,
    OUT,
    Scripted,
    bridge,
    connected,
    events,
    gateway,
    publish,
)
from tests.support.records import SMALL_BYTES, sent_records
from tests.support.turns import end_turns_at_once, per_iteration
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


@pytest.fixture(autouse=True)
def certificates(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Authority("ca").issue("server")


@pytest.mark.parametrize(("scheme", "kind"), [("mqtts", "tcp"), ("wss", "ws")])
async def test_a_backlog_leaves_in_small_records_and_messages(scheme, kind, monkeypatch):
    messages, send = [], ClientProtocol.send_binary
    monkeypatch.setattr(
        ClientProtocol, "send_binary", lambda self, data: messages.append(data) or send(self, data)
    )
    async with deployed({"default": TLS | {"type": kind}}, {"allow_anonymous": True}) as hub:
        addresses = [f"{scheme}://localhost:{hub.plugin.port()}"]
        async with gateway(Scripted(), OUT, addresses=addresses, tls={"ca_file": "ca.crt"}) as edge:
            await connected(edge)
            transport = bridge(edge).link.connection._transport
            records = sent_records((transport._socket if kind == "ws" else transport).socket)
            await publish(edge, b"out/a", *[bytes(600)] * 100)
            await until(lambda: hub.core.metrics.published >= 100)
    assert max(records) <= SMALL_BYTES
    assert all(packet_ends(one)[-1] == len(one) <= 1400 for one in messages)


@pytest.mark.parametrize("version", [None, ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_a_burst_of_the_remote_broker_is_read_in_turns(version, monkeypatch):
    end_turns_at_once(monkeypatch)
    sizes = per_iteration(monkeypatch, BridgeConnection, "data_received")
    remote, context, more = Scripted(), None, {}
    if version:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.maximum_version = version
        context.load_cert_chain("server.crt", "server.key")
        more = {"addresses": [f"mqtts://localhost:{remote.port}"], "tls": {"ca_file": "ca.crt"}}
    await remote.listen(context)
    async with gateway(remote, IN, **more) as edge:
        end = await remote.accept(subscribes=True)
        device = await edge.subscriber(b"device", (b"in/last", 0))
        end.send_bytes(encode(Publish(0, b"in/a", 0, bytes(500)), 5) * 2000)
        end.send(Publish(0, b"in/last", 0, b"done"))
        assert await device.payloads(1) == [b"done"]
        remote.close()
    assert max(sizes) <= FAIR_BYTES_MAX + RECORD_BYTES


async def test_the_connection_and_the_connack_each_have_the_connect_timeout(remote, monkeypatch):
    loop, dial, skipped_s = asyncio.get_running_loop(), Dialler._dial, []
    now = loop.time
    monkeypatch.setattr(loop, "time", lambda: now() + sum(skipped_s))

    async def dial_slowly(*arguments):
        skipped_s.append(4)
        return await dial(*arguments)

    monkeypatch.setattr(Dialler, "_dial", dial_slowly)
    async with gateway(remote, connect_timeout=7.9) as edge:
        await until(remote._accepted.qsize)
        await asyncio.sleep(0.01)
        skipped_s.append(4)
        await remote.accept()
        await connected(edge)
        assert not events(edge, "bridge_disconnected")
