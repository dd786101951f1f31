"""A TCP probe of a TLS port is not a failed handshake."""

import socket
import struct

import pytest

from tests.broker_ext.access.tls import client_hello, handling, listening
from tests.support.ports import HOST


@pytest.mark.linux("the bytes before a reset")
@pytest.mark.usefixtures("ca")
@pytest.mark.parametrize("is_reset", [False, True])
@pytest.mark.parametrize("header", [b"", b"PROXY UNKNOWN\r\n"])
async def test_a_hang_up_is_a_failed_handshake_only_after_the_first_byte(header, is_reset):
    hello = client_hello()
    options = {"proxy_from": [HOST]} if header else {}
    async with listening(allow_anonymous=True, **options) as broker:
        for failures, sent in enumerate([b"", hello[:1], hello[:-1], hello]):
            async with handling(broker, 1):
                with socket.create_connection((HOST, broker.port())) as client:
                    linger = struct.pack("ii", is_reset, 0)
                    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
                    client.sendall(header + sent)
            assert len(broker.core.events.after(kind="handshake_failed")) == failures
