"""A handler's delays and cancels commit with its acknowledgement, or not at all."""

import pytest

from broker_ext import StoreUnavailable
from broker_ext.handlers import runner
from broker_ext.inline.publish_checks import encode_output
from tests.broker_ext.inline.programs import add, crash_and_restart, create, idle, publish, queue
from tests.support.mqtt import running
from tests.support.waiting import until


def pending(broker):
    return {one.key: one.message.payload for one in broker.core.delayed.pending()}


async def rearm(message):
    message.cancel("alarm")
    message.publish("lamp", message.payload, delay="1h", key="lamp")
    int(message.payload)


@pytest.mark.promise("P22g")
async def test_only_a_successful_call_delays_and_cancels(broker):
    await broker.core.publisher.publish(encode_output("siren", "on", delay=60, key="alarm"))
    await add(broker, rearm, reject_on=ValueError)
    await publish(broker, "bad")
    await idle(broker)
    assert pending(broker) == {"alarm": b"on"}
    await publish(broker, 1, 2)
    await idle(broker)
    assert pending(broker) == {"lamp": b"2"}


@pytest.mark.promise("P22g")
async def test_a_crash_neither_loses_nor_repeats_a_delay(durable_broker, monkeypatch):
    monkeypatch.setattr(runner, "STOP_S", 0.001)
    broker, calls = durable_broker, []

    async def postpone(message):
        calls.append(message)
        message.publish("out", message.payload, delay="1h")
        await broker.core.committer.barrier()
        if len(calls) == 3:
            broker.store.fail_submit(StoreUnavailable("the disk has failed"), times=100)

    await create(broker)
    await publish(broker, *range(5))
    await add(broker, postpone)
    await until(lambda: broker.core.committer.failing_since is not None)
    await crash_and_restart(broker)
    await add(broker, postpone)
    await idle(broker)
    assert [int(one.message.payload) for one in broker.core.delayed.pending()] == list(range(5))


async def test_a_call_that_finds_no_room_is_retried():
    async with running(max_delayed_messages=0) as broker:
        await add(broker, rearm)
        await publish(broker, 1)
        await idle(broker)
        assert (pending(broker), (await queue(broker)).waiting) == ({}, 1)
