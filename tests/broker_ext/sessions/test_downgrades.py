"""A downgrade, which is a repeated SUBSCRIBE with QoS 0, keeps the backlog [MQTT-3.8.4-3]."""

import pytest

from broker_ext.wire import Suback
from tests.resume.steps import prune
from tests.support.mqtt import running

COUNT = 40


async def downgraded(broker):
    """Return a downgraded device with a backlog and two messages in flight, and its publisher."""
    await broker.offline_session(b"device", b"t")
    publisher = await broker.connect(b"publisher", clean=True)
    await publisher.deliver(b"t", *(b"%d" % number for number in range(COUNT)))
    device = await broker.connect(b"device")
    await device.publishes(2, ack=False)
    device.send_subscribe((b"t", 0))
    assert (await device.next(Suback)).reasons == b"\0"
    return device, publisher


@pytest.mark.thorough
@pytest.mark.parametrize("queue_qos0", [True, False])
@pytest.mark.parametrize("then", ["reconnect", "restart", "crash"])
async def test_the_backlog_arrives_with_qos1_and_later_messages_with_qos0(disk, then, queue_qos0):
    options = {"max_inflight": 2, "queue_qos0": queue_qos0}
    async with running(disk, **options) as broker:
        device, publisher = await downgraded(broker)
        await publisher.deliver(b"t", b"later")
        await prune(broker)
        if then == "crash":
            await broker.crash_and_restart(**options)
        else:
            await device.cut()
            if then == "restart":
                await broker.restart(**options)
        device = await broker.connect(b"device")
        got = await device.publishes(COUNT)
        assert [(one.payload, one.qos) for one in got] == [(b"%d" % n, 1) for n in range(COUNT)]
        assert [(one.payload, one.qos) for one in await device.publishes(1)] == [(b"later", 0)]
        publisher = await broker.connect(b"publisher", clean=True)
        await publisher.deliver(b"t", b"live")
        assert [(one.payload, one.qos) for one in await device.publishes(1)] == [(b"live", 0)]
        await device.disconnect()
        (stored,) = (await broker.snapshot(b"device")).subscriptions
        assert (stored.qos, stored.downgraded_at) == (0, None)
        await publisher.deliver(b"t", b"not queued")
        assert (await broker.store.backlog(b"device")).messages == 0


async def test_subscribing_with_qos1_again_loses_and_repeats_nothing(disk):
    async with running(disk, max_inflight=2) as broker:
        device, publisher = await downgraded(broker)
        await publisher.deliver(b"t", b"between")
        assert await device.subscribe((b"t", 1)) == b"\1"
        await publisher.deliver(b"t", b"after")
        await device.cut()
        device = await broker.connect(b"device")
        expected = [*(b"%d" % n for n in range(COUNT)), b"between", b"after"]
        assert await device.payloads(COUNT + 2) == expected
        await device.quiet()


async def test_an_unsubscribe_ends_a_downgrade(disk):
    async with running(disk, max_inflight=2) as broker:
        device, _ = await downgraded(broker)
        await device.unsubscribe(b"t")
        await device.disconnect()
        assert (await broker.snapshot(b"device")).subscriptions == ()


@pytest.mark.parametrize("then", ["upgrade", "crash"])
async def test_a_message_sent_with_qos0_is_not_resent(disk, then):
    async with running(disk, max_inflight=2) as broker:
        device, publisher = await downgraded(broker)
        await publisher.deliver(b"t", b"once")
        await device.cut()
        device = await broker.connect(b"device")
        assert (await device.publishes(COUNT + 1))[-1].qos == 0
        if then == "crash":
            await broker.crash_and_restart()
        else:
            await device.subscribe((b"t", 1))
            await device.cut()
        device = await broker.connect(b"device")
        await (await broker.connect(b"publisher", clean=True)).deliver(b"t", b"last")
        while (payloads := await device.payloads(1)) != [b"last"]:
            assert payloads != [b"once"]


async def test_a_downgraded_filter_stops_reading_the_history_after_its_backlog(disk):
    """Otherwise the session would be reset when a message of that filter is deleted."""
    async with running(disk, max_inflight=2) as broker:
        device, publisher = await downgraded(broker)
        await device.subscribe(b"other")
        await device.cut()
        device = await broker.connect(b"device")
        await device.publishes(COUNT)
        await device.quiet()
        await broker.core.committer.drain()
        subscriber = broker.session(b"device").subscriber
        assert subscriber.cursor.reader.accepts(b"t")
        broker.core.registry.checkpoint()
        assert not subscriber.cursor.reader.accepts(b"t")
        await publisher.deliver(b"t", b"live")
        assert [(one.payload, one.qos) for one in await device.until_ping()] == [(b"live", 0)]


async def test_a_subscription_without_a_backlog_has_qos0_at_once(disk):
    async with running(disk, max_inflight=2) as broker:
        device, publisher = await downgraded(broker)
        await device.subscribe((b"other", 1))
        await device.subscribe((b"other", 0))
        await publisher.deliver(b"other", b"not queued")
        assert (await broker.store.backlog(b"device")).messages == COUNT
