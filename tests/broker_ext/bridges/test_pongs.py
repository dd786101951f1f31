"""A bridge answers the newest WebSocket Ping that arrives during an upload."""

import asyncio

import pytest
from websockets.frames import Opcode
from websockets.server import ServerProtocol

from broker_ext.wire import Connack, Decoder, Publish, Suback, encode
from tests.broker_ext.bridges.steps import IN, OUT, bridge, connected, gateway, publish
from tests.support.waiting import REPLY_TIMEOUT_S, until

pytestmark = pytest.mark.thorough


async def test_only_the_newest_ping_is_answered_when_the_socket_drains(remote):
    protocol = ServerProtocol(subprotocols=["mqtt"], max_size=None)
    address = f"ws://127.0.0.1:{remote.port}"
    async with gateway(remote, OUT, IN, addresses=[address], version=4) as edge:
        end = await asyncio.wait_for(remote._accepted.get(), REPLY_TIMEOUT_S)

        async def events():
            end.send_bytes(b"".join(protocol.data_to_send()))
            while not (received := protocol.events_received()):
                data = await asyncio.wait_for(end._reader.read(1 << 20), REPLY_TIMEOUT_S)
                assert data, "the bridge closed the connection"
                protocol.receive_data(data)
            return received

        protocol.send_response(protocol.accept((await events())[0]))
        await events()  # CONNECT
        protocol.send_binary(encode(Connack(False)))
        (subscribe,) = Decoder(version=4).feed((await events())[0].data)
        protocol.send_binary(encode(Suback(subscribe.packet_id, b"\2")))
        end.send_bytes(b"".join(protocol.data_to_send()))
        await connected(edge)
        device = await edge.subscriber(b"device", (b"in/a", 0))
        await publish(edge, b"out/a", bytes(15 << 20))
        await until(lambda: bridge(edge).link.connection.is_congested)
        protocol.send_ping(b"older")
        protocol.send_ping(b"newest")
        protocol.send_binary(encode(Publish(0, b"in/a", 0, b"after the pings")))
        end.send_bytes(b"".join(protocol.data_to_send()))
        assert await device.payloads(1) == [b"after the pings"]
        pongs = []
        while not pongs:
            pongs = [one.data for one in await events() if one.opcode is Opcode.PONG]
        assert pongs == [b"newest"]
        end.abort()
