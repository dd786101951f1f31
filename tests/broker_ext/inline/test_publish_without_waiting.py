"""``publish(wait=False)`` shares commits, and loses no output of a handler."""

import asyncio

import pytest

from broker_ext import StoreUnavailable
from broker_ext.inline.publish_checks import encode_output
from broker_ext.inline.publishing import TURN_MESSAGES
from tests.broker_ext.inline.programs import add, crash_and_restart, create, idle, publish
from tests.support.waiting import until


async def send(core, topic, payload):
    await core.publisher.publish(encode_output(topic, payload), wait=False)


@pytest.mark.promise("P11")
async def test_an_input_is_not_acknowledged_without_its_output(durable_broker):
    broker, calls = durable_broker, []

    async def relay(message):
        calls.append(message)
        if len(calls) == 5:
            broker.store.fail_submit(StoreUnavailable("the disk has failed"), times=100)
        await send(broker.core, "out", message.payload)

    await broker.offline_session(b"device", b"out")
    await create(broker)
    await publish(broker, *range(10))
    await add(broker, relay)
    await until(lambda: broker.core.committer.failing_since is not None)
    with pytest.raises(StoreUnavailable):
        await send(broker.core, "out", "refused")
    await crash_and_restart(broker)
    await add(broker, relay)
    await idle(broker)
    device = await broker.connect(b"device")
    assert await device.payloads(10) == [b"%d" % n for n in range(10)]


async def test_messages_share_commits_within_the_limit_of_memory(broker):
    await broker.offline_session(b"device", b"out")
    committer = broker.core.committer
    committer.bytes_max, before = 20_000, committer.batches
    for _ in range(200):
        await send(broker.core, "out", bytes(1000))
        assert committer.waiting_bytes < 22_000
    await broker.settled()
    assert len(await broker.history()) == 200
    assert committer.batches - before < 50


async def test_a_loop_of_messages_gives_the_broker_a_turn(broker):
    turns = []
    asyncio.get_running_loop().call_soon(turns.append, None)
    for _ in range(TURN_MESSAGES):
        await send(broker.core, "nobody", b"")
    assert turns
