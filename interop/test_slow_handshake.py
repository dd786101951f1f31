"""``AiomqttClient`` outlasts a TLS handshake that takes longer than paho's default of 5 seconds."""

import asyncio
import math
import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from broker_ext.client.aiomqtt import AiomqttClient
from tests.support.certificates import self_signed
from tests.support.ports import HOST
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.campaign

CONNACK = b"\x20\x02\x00\x00"


def accept_slowly(listener, context):
    """Delay one client's handshake, accept its CONNECT, and wait for its DISCONNECT."""
    connection, _ = listener.accept()
    connection.settimeout(TIMEOUT_S)
    time.sleep(6)
    with context.wrap_socket(connection, server_side=True) as tls:
        tls.recv(4096)
        tls.sendall(CONNACK)
        tls.recv(4096)


@pytest.mark.nightly
@pytest.mark.parametrize("timeout_s", [60, math.inf])
def test_the_timeout_of_aiomqtt_covers_the_handshake(tmp_path, timeout_s):
    certificate, key = self_signed(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    trusting = ssl.create_default_context(cafile=certificate)
    trusting.check_hostname = False

    async def connect(port):
        async with AiomqttClient(HOST, port, tls_context=trusting, timeout=timeout_s) as client:
            return str(client.session_status)

    with socket.create_server((HOST, 0)) as listener, ThreadPoolExecutor() as pool:
        listener.settimeout(TIMEOUT_S)
        pool.submit(accept_slowly, listener, context)
        assert asyncio.run(connect(listener.getsockname()[1])) == "new"
