"""A relayed client gets its backlog in small pieces, as a client at its home shard does."""

import pytest

from broker_ext.wire import packet_ends
from tests.broker_ext.listeners.framed import Framed
from tests.broker_ext.shards.client_routing import DEVICE, ca
from tests.broker_ext.shards.neighbours import neighbour, sockets_of
from tests.support.mqtt import Client, open_connection

pytestmark = pytest.mark.thorough

__all__ = ["ca"]


async def test_a_relay_cuts_websocket_messages_between_packets(monkeypatch):
    sizes = [*[100] * 1000, 200_000, *[100] * 100]
    async with (
        neighbour(monkeypatch, sockets_of(1)) as home,
        neighbour(monkeypatch, sockets_of(0)) as other,
    ):
        framed = Framed(*await open_connection(other.plugin.port("ws")))
        await framed.open()
        client = Client(other, framed, framed)
        await client.connect(DEVICE, clean=True)
        await client.subscribe((b"a", 0))
        for size in sizes:
            home.core.router.publish(b"a", bytes(size), 0)
        assert list(map(len, await client.payloads(len(sizes)))) == sizes
        client.abort()
    messages = framed.messages
    assert all(packet_ends(message)[-1] == len(message) for message in messages)
    assert [len(packet_ends(message)) for message in messages if len(message) > 1400] == [1]
