"""A large payload reaches a WebSocket client in one frame."""

import asyncio
import functools
import os

import websockets

from broker_ext.wire import Connect, Subscribe, SubscribeFilter, encode
from tests.broker_ext.access.deployment import TCP, deployed

OPEN = {"allow_anonymous": True}


async def check_pictures(broker, port, sizes):
    pictures = [os.urandom(size) for size in sizes]
    options = {"subprotocols": ["mqtt"], "proxy": None, "max_size": None, "compression": None}
    async with asyncio.timeout(60), websockets.connect(f"ws://127.0.0.1:{port}", **options) as page:
        for packet in Connect(4, b"page", True), Subscribe(1, (SubscribeFilter(b"a", 0),)):
            await page.send(encode(packet, 4))
            await page.recv()
        for picture in pictures:
            await broker.plugin.context.broadcast_message("a", picture, 0)
            await page.ping()  # a Pong must not interrupt the frame
            (frame,) = [one async for one in page.recv_streaming()]
            assert frame.endswith(b"\0\1a" + picture)


async def test_a_websocket_listener_sends_each_payload_in_one_frame():
    async with deployed({"default": TCP | {"type": "ws"}}, OPEN) as broker:
        await check_pictures(broker, broker.port(), [65_537, 8 << 20, 10])


async def test_a_websocket_server_of_the_host_program_sends_each_payload_in_one_frame():
    async with deployed(access=OPEN) as broker:
        serve = functools.partial(broker.broker.ws_connected, listener_name="default")
        async with websockets.serve(serve, "127.0.0.1", 0) as server:
            await check_pictures(broker, server.sockets[0].getsockname()[1], [65_537, 900_000, 10])
