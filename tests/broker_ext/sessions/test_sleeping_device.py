"""A device that sleeps right after its SUBACK has received its commands and retained messages."""

import asyncio

import pytest

from broker_ext.sessions import first_messages
from broker_ext.wire import (
    Properties,
    Property,
    Puback,
    Publish,
    Suback,
    Subscribe,
    SubscribeFilter,
)
from storage.api.errors import StoreUnavailable
from tests.support.mqtt import Variant, publisher, running

SYNC_S = 0.01


@pytest.fixture(autouse=True)
def _no_time_limit(monkeypatch):
    """A wait that ends only by its limit fails the test."""
    monkeypatch.setattr(first_messages, "WAIT_MAX_S", 3600)


async def before_suback(device, *filters):
    """Subscribe, and return the payloads that precede the SUBACK, without acknowledging them."""
    device.send_subscribe(*filters)
    payloads = []
    while type(packet := await device.any()) is not Suback:
        payloads.append(packet.payload)
    return payloads


async def queue_commands(broker, *payloads, qos=1):
    await broker.offline_session(b"device", (b"cmd", 2))
    backend = await broker.connect(clean=True)
    await backend.deliver(b"cmd", *payloads, qos=qos)
    await backend.quiet()
    await broker.settled()
    return backend


async def retain(broker, topic):
    backend = await publisher(broker)
    backend.publish(topic, b"stay awake", retain=True)
    await backend.next(Puback)
    await broker.settled()


@pytest.mark.parametrize("qos", [0, 1, 2])
@pytest.mark.parametrize("topic", [b"cmd", b"new/filter"])
@pytest.mark.parametrize("is_cached", [True, False])
async def test_queued_commands_precede_the_suback(qos, topic, is_cached):
    async with running() as broker:
        await queue_commands(broker, b"1", b"2", qos=qos)
        if not is_cached:
            await broker.restart()
        broker.store.delay_s = SYNC_S
        device = await broker.connect(b"device")
        assert await before_suback(device, (topic, 2)) == [b"1", b"2"]


async def test_a_retransmission_and_a_new_command_precede_the_suback():
    async with running() as broker:
        backend = await queue_commands(broker, b"1")
        device = await broker.connect(b"device")
        await device.next(Publish)
        await device.cut()
        await backend.deliver(b"cmd", b"2")
        broker.store.delay_s = SYNC_S
        device = await broker.connect(b"device")
        assert await before_suback(device, (b"cmd", 2)) == [b"1", b"2"]


@pytest.mark.parametrize("receipts", [(), ("cmd",)])
async def test_a_command_behind_an_expired_command_precedes_the_suback(receipts):
    async with running(receipts=receipts) as broker:
        await queue_commands(broker)
        backend = await publisher(broker)
        backend.publish(b"cmd", properties=Properties(((Property.MESSAGE_EXPIRY_INTERVAL, 1),)))
        await backend.next(Puback)
        await backend.deliver(b"cmd", b"fresh")
        broker.clock.advance(ms=2000)
        broker.store.delay_s = SYNC_S
        device = await broker.connect(b"device")
        assert await before_suback(device, (b"cmd", 2)) == [b"fresh"]


@pytest.mark.parametrize("qos", [0, 1])
async def test_a_large_backlog_delays_the_suback_by_one_read_and_one_commit(qos):
    async with running(max_inflight=20) as broker:
        await queue_commands(broker, *[b"x"] * 1200, qos=qos)
        await broker.restart()
        broker.store.delay_s = SYNC_S
        device = await broker.connect(b"device")
        assert 0 < len(await before_suback(device, (b"cmd", 2))) <= (20 if qos else 512)


async def test_a_wake_without_messages_waits_for_no_commit():
    async with running() as broker:
        backend = await queue_commands(broker)
        device = await broker.connect(b"device")
        gate = broker.store.hang_submit()
        backend.publish(b"other", b"x", retain=True)
        await gate.reached.wait()
        assert await before_suback(device, (b"cmd", 2)) == []


@pytest.mark.parametrize("fault", ["stalls", "fails"])
async def test_the_suback_comes_although_the_backlog_cannot_be_claimed(fault, monkeypatch):
    monkeypatch.setattr(first_messages, "WAIT_MAX_S", 0.05)
    async with running() as broker:
        await queue_commands(broker, b"1")
        if fault == "stalls":
            broker.store.hang_submit(nth=2)
        else:
            broker.store.fail_submit(StoreUnavailable("I/O error"), nth=2, times=1000)
        device = await broker.connect(b"device")
        assert await before_suback(device, (b"cmd", 2)) == []
        broker.store.heal()
        assert await device.payloads(1) == [b"1"]


@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize("commands", [[], [b"1"]])
async def test_a_retained_message_directly_follows_the_suback(qos, commands):
    async with running() as broker:
        await queue_commands(broker, *commands)
        await retain(broker, b"ota")
        broker.store.delay_s = SYNC_S
        device = await broker.connect(b"device")
        assert await before_suback(device, (b"ota", qos)) == commands
        assert [one.payload for one in await device.until_ping()] == [b"stay awake"]


@pytest.mark.promise("P2")
async def test_the_suback_waits_with_the_retained_message_for_its_commit():
    async with running() as broker:
        await retain(broker, b"ota")
        device = await broker.connect(b"device")
        gate = broker.store.hang_submit(nth=2)
        device.send_subscribe(b"ota")
        await gate.reached.wait()
        await device.quiet()
        gate.release()
        await device.next(Suback)
        assert await device.payloads(1) == [b"stay awake"]


async def test_a_connection_that_ends_while_its_suback_waits_leaves_no_task():
    async with running() as broker:
        await retain(broker, b"ota")
        device = await broker.connect(b"device")
        gate = broker.store.hang_submit(nth=2)
        device.send_subscribe(b"ota")
        await gate.reached.wait()
        task = broker.session(b"device").peer.inbound.inbox.task
        await device.cut()
        await asyncio.wait_for(task, 5)


async def test_subscribe_packets_in_a_row_share_commits_with_their_retained_messages():
    async with running() as broker:
        topics = [b"state/%d" % number for number in range(10)]
        for topic in topics:
            await retain(broker, topic)
        device = await broker.connect(b"device")
        batches = broker.core.committer.batches
        device.send(*(Subscribe(1, (SubscribeFilter(topic, 1),), None) for topic in topics))
        kinds = [type(await device.any()) for _ in range(20)]
        assert kinds[0] is Suback
        assert kinds.count(Suback) == 10
        assert Variant.has_plugin or broker.core.committer.batches - batches <= 12
