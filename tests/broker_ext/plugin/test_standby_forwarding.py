"""A standby node of a cluster forwards its clients to the owner through a tunnel."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import paho.mqtt.client as mqtt
import pytest
import websockets
from paho.mqtt.enums import CallbackAPIVersion

from broker_ext.cluster import peers
from broker_ext.cluster.forwarded import serve_tunnel
from broker_ext.cluster.forwarder import Forwarder
from broker_ext.wire import Connack, Connect, encode
from storage.log.heartbeats import VERSION, Heartbeat, Profile
from tests.broker_ext.plugin.transports import TCP, WebSocketClient, there_and_back
from tests.support.amqtt_broker import Running, running
from tests.support.certificates import Certificate
from tests.support.mqtt import Client, open_connection
from tests.support.ports import HOST, free_port

pytestmark = pytest.mark.thorough

KEY = b"k" * 16


@asynccontextmanager
async def standby_port(broker: Running, key: bytes = KEY) -> AsyncIterator[int]:
    """Yield a port that forwards its clients to the broker, as a standby does."""
    listeners: Any = broker.broker._create_server_instance
    peer_listener, port = peers.PeerListener(HOST, 0, Path(broker.core.settings.data)), free_port()
    address, profile = (HOST, peer_listener.port), Profile(peer_listener.certificate)
    heartbeat = Heartbeat(
        "one", b"m", 0, 1, address=address, key=key, version=VERSION, profile=profile
    )
    front = Forwarder(lambda: heartbeat)
    peer_listener.open(KEY, {peers.Purpose.TUNNEL: partial(serve_tunnel, listeners.__self__)})
    await front.listen("default", HOST, port)
    try:
        yield port
    finally:
        await front.close()
        await peer_listener.close()


@pytest.mark.parametrize("is_tls", [False, True])
async def test_a_forwarded_client_is_served_with_its_own_address(
    tmp_path: Path, certificate: Certificate, *, is_tls: bool
) -> None:
    files = {"certfile": certificate.certfile, "keyfile": certificate.keyfile}
    listener = {**TCP, **({"ssl": True, **files} if is_tls else {})}
    async with (
        running(tmp_path, listeners={"default": listener}) as broker,
        standby_port(broker) as port,
    ):
        tls = {"ssl": certificate.client, "server_hostname": "localhost"} if is_tls else {}
        reader, writer = await open_connection(port, **tls)
        client = Client(broker, reader, writer)  # type: ignore[arg-type]
        await there_and_back(client)
        view = broker.context.get_session("device")
        assert view is not None
        own = writer.get_extra_info("sockname")
        assert (view.remote_address, view.remote_port) == own
        assert (view.ssl_object is not None) == is_tls
        await client.disconnect()


async def test_a_forwarded_websocket_client_is_served_with_its_own_address(
    tmp_path: Path,
) -> None:
    listeners = {"default": {"type": "ws", "bind": f"{HOST}:0"}}
    async with running(tmp_path, listeners=listeners) as broker, standby_port(broker) as port:
        mqtt = websockets.Subprotocol("mqtt")
        async with websockets.connect(f"ws://{HOST}:{port}", subprotocols=[mqtt]) as websocket:
            client = WebSocketClient(websocket)
            await client.send(encode(Connect(4, b"device", clean_start=False)), cut=100)
            assert await client.next() == Connack(False)
            view = broker.context.get_session("device")
            assert view is not None
            assert (view.remote_address, view.remote_port) == websocket.local_address


@pytest.mark.parametrize(("reference", "port_told"), [(HOST, None), (f"{HOST}:1", 1)])
async def test_0x9c_an_mqtt_5_client_is_told_where_the_owner_is(
    tmp_path: Path, reference: str, port_told: int | None
) -> None:
    own = {"default": {"type": "tcp", "bind": f"{HOST}:{free_port()}"}}
    async with running(tmp_path, listeners=own) as broker, standby_port(broker) as port:
        listeners: Any = broker.broker._create_server_instance
        listeners.__self__.reference = reference
        device = Paho()
        assert await asyncio.to_thread(device.connect, port, 5) == 0x9C
        assert device.reference == f"{HOST}:{port_told or broker.port()}"
        assert await asyncio.to_thread(device.connect, broker.port(), 5) == 0
        assert await asyncio.to_thread(device.connect, port, 4) == 0


class Paho:
    """A device of Eclipse paho. reference: the Server Reference of its last CONNACK."""

    reference = ""

    def connect(self, port: int, version: int) -> int:
        """Connect, disconnect, and return the reason code of the CONNACK."""
        client = mqtt.Client(CallbackAPIVersion.VERSION2, "device", protocol=version)
        reasons: list[int] = []

        def connected(*told: Any) -> None:
            _, _, _, reason, properties = told
            reasons.append(reason.value)
            self.reference = getattr(properties, "ServerReference", "")

        client.on_connect = connected
        client.connect(HOST, port)
        while not reasons:
            client.loop(0.1)
        client.disconnect()
        return reasons[0]


async def test_a_node_that_does_not_know_the_key_is_refused(tmp_path: Path) -> None:
    async with running(tmp_path) as broker, standby_port(broker, b"x" * 16) as port:
        reader, writer = await open_connection(port)
        assert await reader.read() == b""
        writer.close()
        assert not broker.core.connection_set.connections


async def test_unauthenticated_peers_are_limited(monkeypatch, tmp_path) -> None:
    monkeypatch.setattr(peers, "UNAUTHENTICATED_MAX", 1)
    peer_listener = peers.PeerListener(HOST, 0, tmp_path)
    peer_listener.open(KEY, {})
    silent, first = await open_connection(peer_listener.port)
    reader, second = await open_connection(peer_listener.port)
    assert await reader.read() == b""
    assert not silent.at_eof()
    first.close()
    second.close()
    await peer_listener.close()


async def test_a_client_is_closed_if_no_owner_turns_up() -> None:
    front, port = Forwarder(lambda: None), free_port()
    await front.listen("default", HOST, port)
    reader, writer = await open_connection(port)
    assert await reader.read() == b""
    writer.close()
    await front.close()
