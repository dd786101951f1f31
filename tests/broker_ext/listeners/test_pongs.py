"""The newest Ping that arrives while a WebSocket is congested gets its Pong later."""

import pytest
from websockets.frames import Opcode

from tests.broker_ext.listeners.transports import connection_of
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("kind", ["ws", "wss"])
@pytest.mark.parametrize("size", [10_000, 15 << 20], ids=["between frames", "within a frame"])
async def test_only_the_newest_ping_is_answered_when_the_socket_drains(serving, kind, size):
    async with serving(kind, {"max_queued_bytes": 64 << 20}, clean=True) as (broker, device):
        await device.subscribe((b"a", 0))
        framed, connection, count = device._writer, connection_of(broker), (15 << 20) // size
        framed.transport.pause_reading()
        for _ in range(count):
            await broker.context.broadcast_message("a", bytes(size), 0)
        await until(lambda: connection.congested)
        framed.write(b"older", Opcode.PING)
        framed.write(b"newest", Opcode.PING)
        device.publish(b"after the pings", qos=0)
        await until(lambda: connection.published)
        framed.transport.resume_reading()
        assert await device.payloads(count) == [bytes(size)] * count
        await device.quiet()
        assert framed.pongs == [b"newest"]
