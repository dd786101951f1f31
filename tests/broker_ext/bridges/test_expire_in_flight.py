"""``expire_in_flight`` also applies to a bridge, which has a send queue of its own."""

import pytest

from broker_ext.wire import Suback, Subscribe
from tests.broker_ext.bridges.steps import IN, OUT, bridge, bridged, dead_letters, publish
from tests.support.mqtt import running
from tests.support.waiting import until


@pytest.mark.promise("P6")
@pytest.mark.parametrize("expires", ["offline", "before the SUBACK"])
@pytest.mark.parametrize(
    ("is_on", "qos", "expected"),
    [(True, 1, [b"last"]), (True, 2, [b"open", b"last"]), (False, 1, [b"open", b"last"])],
)
async def test_a_bridge_does_not_resend_an_expired_message(remote, expires, is_on, qos, expected):
    async with running(bridges=bridged(remote.port, IN, OUT), expire_in_flight=is_on) as edge:
        end = await remote.accept(subscribes=True)
        await publish(edge, b"out/a", b"open", qos=qos, expires_ms=edge.clock.now_ms() + 2000)
        await publish(edge, b"out/a", b"last", qos=qos)
        await end.publishes(2, ack=False)
        end.abort()
        if expires == "offline":
            edge.clock.advance(ms=2000)
        end = await remote.accept()
        subscribe = await end.next(Subscribe)
        await until(lambda: bridge(edge).link.sender._queue)
        edge.clock.advance(ms=2000)
        end.send(Suback(subscribe.packet_id, bytes(one.qos for one in subscribe.filters)))
        for payload in expected:
            assert await end.payloads(1) == [payload]
        await until(lambda: not bridge(edge).link.session.subscriber.window.inflights)
        assert await dead_letters(edge) == []
