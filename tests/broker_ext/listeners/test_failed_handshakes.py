"""The TLS state of a failed handshake is freed without the garbage collector."""

import asyncio
import logging
import socket
import ssl
from contextlib import suppress

import pytest

from broker_ext.cluster.peers import PeerListener
from broker_ext.wire import Connect, encode
from tests.support.amqtt_broker import running
from tests.support.garbage import collector_off, count_new
from tests.support.ports import free_port
from tests.support.waiting import REPLY_TIMEOUT_S, until

pytestmark = pytest.mark.thorough

UPGRADE = b"GET / HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
UPGRADE_WITH_BAD_KEY = UPGRADE + b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: !\r\n\r\n"


def dial(port):
    return socket.create_connection(("127.0.0.1", port), REPLY_TIMEOUT_S)


def read_to_end(client):
    with suppress(ConnectionError):
        while client.recv(4096):
            pass


def without_tls(port):
    with dial(port) as client:
        client.sendall(encode(Connect(4, b"old-device")))
        read_to_end(client)


def distrusting(port):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with dial(port) as client, pytest.raises(ssl.SSLCertVerificationError):
        context.wrap_socket(client, server_hostname="localhost")


def silent(port):
    with dial(port) as client:
        read_to_end(client)


async def leaves_no_tls_state(client, *arguments):
    with collector_off():
        await asyncio.to_thread(client, *arguments)
        await until(lambda: count_new(ssl.SSLObject) == 0, timeout_s=5)


def listeners(certificate, kind="tcp"):
    files = {"certfile": certificate.certfile, "keyfile": certificate.keyfile}
    return {"default": {"type": kind, "bind": "127.0.0.1:0", "ssl": True, **files}}


@pytest.mark.parametrize(
    ("client", "reason"),
    [
        pytest.param(without_tls, "the client does not use TLS", marks=pytest.mark.main_path),
        (distrusting, "tlsv1 alert unknown ca"),
        (silent, "no TLS handshake within connect_timeout"),
    ],
)
async def test_on_a_listener(tmp_path, certificate, client, reason):
    options = {"connect_timeout": 1} if client is silent else {}
    async with running(tmp_path, listeners=listeners(certificate), options=options) as broker:
        await leaves_no_tls_state(client, broker.port())
        (event,) = broker.core.events.after(kind="handshake_failed")
        assert event.about["reason"] == reason


@pytest.mark.parametrize(
    ("sent", "reason"),
    [
        (b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n", "InvalidUpgrade"),
        (UPGRADE_WITH_BAD_KEY, "InvalidHeaderValue"),
        (UPGRADE + b"\r\n", "InvalidHeader"),
    ],
    ids=["load balancer", "error with a cause", "error with a context"],
)
async def test_on_a_wss_listener(tmp_path, certificate, caplog, sent, reason):
    def client(port):
        with certificate.client.wrap_socket(dial(port), server_hostname="localhost") as secured:
            secured.sendall(sent)
            read_to_end(secured)

    caplog.set_level(logging.INFO, "amqtt_durable.connection")
    async with running(tmp_path, listeners=listeners(certificate, "ws")) as broker:
        await leaves_no_tls_state(client, broker.port())
    assert f"no WebSocket handshake ({reason})" in caplog.text


@pytest.mark.parametrize("client", [without_tls, distrusting])
async def test_on_the_dashboard(tmp_path, certificate, client):
    port = free_port()
    files = {"cert_file": certificate.certfile, "key_file": certificate.keyfile}
    async with running(tmp_path, options={"admin": {"bind": f"127.0.0.1:{port}", **files}}):
        await leaves_no_tls_state(client, port)


@pytest.mark.parametrize("client", [without_tls, distrusting])
async def test_on_the_peer_listener_of_a_cluster(tmp_path, client):
    listener = PeerListener("127.0.0.1", 0, tmp_path)
    listener.open(b"key", {})
    try:
        await leaves_no_tls_state(client, listener.port)
    finally:
        await listener.close()
