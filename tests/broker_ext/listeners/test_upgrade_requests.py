"""WebSocket upgrade requests as devices and proxies send them."""

import asyncio

import pytest
from websockets.frames import Frame, Opcode

from broker_ext.wire import Connack, Connect, encode
from tests.broker_ext.access.deployment import TCP, deployed

pytestmark = pytest.mark.thorough

REQUEST = (
    b"GET /mqtt HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n%s"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Protocol: mqtt\r\n\r\n"
)


def listening():
    return deployed({"default": TCP | {"type": "ws"}}, {"allow_anonymous": True})


@pytest.mark.parametrize("step", [1, 7, 1000])
@pytest.mark.parametrize("header", [b"", b"Content-Length: 0\r\n", b"content-length:00 \r\n"])
async def test_a_request_without_a_body_is_upgraded_however_it_is_split(header, step):
    request = REQUEST % header
    like_a_header = b"\nContent-Length: 0\r\n"
    connect = encode(Connect(4, b"id", username=b"u", password=like_a_header))
    unmasked = Frame(Opcode.BINARY, connect).serialize(mask=False)
    frame = bytes((unmasked[0], unmasked[1] | 0x80)) + bytes(4) + connect  # the mask is zero
    async with listening() as broker:
        reader, writer = await asyncio.open_connection("127.0.0.1", broker.port())
        for at in range(0, len(request), step):
            writer.write(request[at : at + step])
            await asyncio.sleep(0)
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 101 ")
        writer.write(frame)
        assert await reader.readexactly(6) == b"\x82\x04" + encode(Connack(False))
        writer.transport.abort()


@pytest.mark.parametrize(
    "request_bytes", [REQUEST % b"Content-Length: 05\r\n", b"GET /" + b"a" * 9000]
)
async def test_a_request_with_a_body_or_an_endless_line_is_refused(request_bytes):
    async with listening() as broker:
        reader, writer = await asyncio.open_connection("127.0.0.1", broker.port())
        writer.write(request_bytes)
        async with asyncio.timeout(5):
            assert b" 101 " not in await reader.read()
        writer.transport.abort()
