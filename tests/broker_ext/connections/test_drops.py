"""Drop counters for refused publishes and rejected deliveries."""

import pytest

from broker_ext.wire import Puback, Pubrec
from tests.support.mqtt import running


@pytest.mark.parametrize("topic", [b"forbidden", b"$SYS/reserved"])
@pytest.mark.parametrize(
    ("version", "qos", "counted"),
    [(4, 0, 1), (4, 1, 1), (4, 2, 1), (5, 0, 1), (5, 1, 0), (5, 2, 0)],
)
async def test_a_refused_publish_is_counted_unless_its_sender_gets_a_reason_code(
    topic, version, qos, counted
):
    async with running() as broker:
        broker.slow = True
        client = await broker.connect(version=version)
        client.publish(topic, b"x", qos)
        await client.disconnect()
        assert broker.core.metrics.dropped_publish_denied == counted


@pytest.mark.parametrize(("qos", "answer"), [(1, Puback), (2, Pubrec)])
async def test_a_delivery_that_the_subscriber_rejects_is_counted_once(qos, answer):
    async with running() as broker:
        subscriber = await broker.subscriber(b"s", (b"a", 2), version=5)
        await (await broker.connect()).deliver(b"a", b"x", qos=qos)
        (message,) = await subscriber.publishes(1, ack=False)
        subscriber.send(answer(message.packet_id, 0x83), answer(message.packet_id, 0x83))
        await subscriber.quiet()
        assert broker.core.metrics.dropped_rejected == 1
        assert await broker.unsettled(b"s") == []
