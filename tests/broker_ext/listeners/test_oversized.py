"""The event for an oversized packet names the option that has set the limit."""

import pytest

from tests.broker_ext.access.deployment import TCP, deployed
from tests.broker_ext.listeners.framed import Framed
from tests.support.mqtt import Client, open_connection

LENGTH_8192 = b"\x80\x40"


@pytest.mark.parametrize("kind", ["tcp", "ws"])
@pytest.mark.parametrize(
    ("event", "connect_bytes", "limit"),
    [
        ("refused", 1024, "1024 bytes (max_connect_bytes)"),
        ("refused", 100_000, "4096 bytes (max_packet_bytes)"),
        ("disconnected", 1024, "4096 bytes (max_packet_bytes)"),
    ],
)
async def test_the_event_names_the_option(event, connect_bytes, limit, kind):
    listeners = {"default": TCP | {"type": kind}}
    limits = {"max_packet_bytes": 4096, "max_connect_bytes": connect_bytes}
    async with deployed(listeners, {"allow_anonymous": True}, **limits) as broker:
        reader, writer = await open_connection(broker.port())
        if kind == "ws":
            reader = writer = Framed(reader, writer)
            await writer.open()
        broker.clients.append(client := Client(broker, reader, writer))
        first_byte = b"\x10"
        if event == "disconnected":
            await client.connect(b"camera")
            first_byte = b"\x30"
        client.send_bytes(first_byte + LENGTH_8192 + bytes(8192))
        assert limit in str((await broker.event(event)).about)
