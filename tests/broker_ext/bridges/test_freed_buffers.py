"""The buffers of a bridge's failed connection are freed without the garbage collector."""

import asyncio
import socket
import ssl
from types import SimpleNamespace

import pytest

from broker_ext.bridges.sending import _Outbound
from broker_ext.wire import Publish, encode
from tests.broker_ext.bridges.steps import IN, OUT, bridge, connected, gateway, publish
from tests.support.certificates import make_certificate
from tests.support.garbage import collector_off, count_new, count_new_buffers
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

PART_BYTES = 2_000_000


async def cut(edge, remote, end):
    """End a connection, and return the next connection."""
    end.abort()
    end = await remote.accept(present=True)
    await until(lambda: bridge(edge).metrics.connects == 2)
    return end


@pytest.mark.main_path
async def test_the_part_of_a_download_that_was_cut(remote):
    packet = encode(Publish(2, b"in/firmware", 1, bytes(2 * PART_BYTES)), 5)
    with collector_off():
        async with gateway(remote, IN) as edge:
            end = await remote.accept(subscribes=True)
            await connected(edge)
            end.send_bytes(packet[:PART_BYTES])
            await until(lambda: bridge(edge).link.connection._reader.downloaded_bytes == PART_BYTES)
            assert count_new_buffers(PART_BYTES) == 1
            await cut(edge, remote, end)
            assert count_new_buffers(PART_BYTES) == 0


async def test_the_messages_in_flight_at_a_cut(remote):
    with collector_off():
        async with gateway(remote, OUT | {"qos": 1}) as edge:
            end = await remote.accept()
            await connected(edge)
            await publish(edge, b"out/picture", b"large")
            await end.next(Publish)
            assert count_new(_Outbound) == 1
            end = await cut(edge, remote, end)
            assert (await end.next(Publish)).payload == b"large"
            assert count_new(_Outbound) == 1


async def test_the_state_of_a_failed_tls_handshake(tmp_path):
    certificate = make_certificate(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate.certfile, certificate.keyfile)

    def refused_handshake():
        with listening.accept()[0] as dialled, pytest.raises(OSError):  # noqa: PT011
            context.wrap_socket(dialled, server_side=True)

    with socket.create_server(("127.0.0.1", 0)) as listening, collector_off():
        hub = SimpleNamespace(port=listening.getsockname()[1])
        slowly = {"reconnect_delay": 600, "max_reconnect_delay": 600}
        async with gateway(hub, addresses=[f"mqtts://127.0.0.1:{hub.port}"], **slowly) as edge:
            await asyncio.to_thread(refused_handshake)
            await until(lambda: "signed certificate" in bridge(edge).trouble)
            await until(lambda: count_new(ssl.SSLObject) == 0, timeout_s=5)
