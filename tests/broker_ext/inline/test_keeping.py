"""The limit and the order with which a stop keeps a handler's QoS 0 messages."""

import asyncio

import pytest

from broker_ext import StoreUnavailable
from broker_ext.handlers import runner
from broker_ext.handlers.declaration import Handler
from broker_ext.inline import keeping
from broker_ext.metrics.counters import DropReason
from tests.broker_ext.inline.programs import Readings, add, create, idle, look, publish
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def short_stop(monkeypatch):
    monkeypatch.setattr(runner, "STOP_S", 0.001)


async def hang(_message):
    await asyncio.Event().wait()


async def test_a_stop_does_not_wait_for_a_slow_store_beyond_its_limit(broker, monkeypatch, caplog):
    monkeypatch.setattr(keeping, "KEEPING_S", 0.01)
    monkeypatch.setattr(keeping, "STEP", 2)
    await add(broker, hang, wait_on=OSError)
    await publish(broker, *range(5), qos=0)
    await broker.core.handlers.stop()
    await broker.settled()
    gate = broker.store.hang_submit()
    try:
        await asyncio.wait_for(broker.core.inline.keep_qos0(), 10)
    finally:
        gate.release()
    assert "QoS 0 messages at this stop, because they were not stored within 0.01 s" in caplog.text
    await broker.restart()
    readings = Readings()
    await add(broker, readings.store)
    await idle(broker)
    assert readings.stored == [0, 1], "the first step was being committed, and no other began"


@pytest.mark.parametrize("stored", [5, 300])
async def test_stored_qos0_stays_ahead_of_live_qos0_across_a_stop(broker, stored):
    readings = Readings()

    async def hang_at_the_third(message):
        await readings.store(message)
        if message.payload == b"2":
            await hang(message)

    await create(broker)
    await publish(broker, *range(stored), qos=0)
    await add(broker, hang_at_the_third, wait_on=OSError)
    await until(lambda: len(readings.stored) == 3)
    await look(broker)
    await publish(broker, stored, stored + 1, qos=0)
    await broker.restart()
    await publish(broker, stored + 2, qos=0)
    await add(broker, readings.store)
    await idle(broker)
    assert readings.stored == [0, 1, 2, *range(2, stored + 3)]


async def test_a_nearly_full_disk_keeps_nothing_and_the_drops_are_counted(broker, caplog):
    await add(broker, hang, wait_on=OSError)
    await publish(broker, *range(5), qos=0)
    metrics = broker.core.metrics
    broker.core.committer.is_nearly_full = True
    await broker.restart()
    assert "because the store cannot write, or is full" in caplog.text
    assert getattr(metrics, DropReason.SLOW_CLIENT) == 5
    assert await broker.core.store.outbox.backlog() == []


async def test_a_second_stop_keeps_new_messages_behind_the_kept_message(broker):
    readings = Readings()

    async def note_and_hang(message):
        readings.calls.append(message)
        await hang(message)

    await add(broker, hang, wait_on=OSError)
    await publish(broker, 0, qos=0)
    await broker.restart()
    await add(broker, note_and_hang, wait_on=OSError, concurrency=2)
    await until(lambda: readings.calls)
    await look(broker)
    await publish(broker, 1, qos=0)
    await until(lambda: len(readings.calls) == 2)
    await broker.restart()
    await add(broker, readings.store)
    await idle(broker)
    assert readings.stored == [0, 1]


@pytest.mark.promise("P11")
async def test_live_qos0_does_not_wait_for_kept_messages_that_cannot_be_claimed(broker):
    await add(broker, hang, wait_on=OSError)
    await publish(broker, 0, qos=0)
    await broker.restart()
    readings, handlers = Readings(), broker.core.handlers
    handlers.add(Handler("app", ["s/#"], readings.store))
    await handlers.subscribed()
    await broker.settled()
    broker.store.fail_submit(StoreUnavailable("the disk has failed"), times=100)
    handlers.start()
    await until(lambda: broker.core.committer.failing_since is not None)
    broker.core.router.publish(b"s/1", b"1", 0)
    try:
        await until(lambda: readings.stored == [1])
    finally:
        broker.store.heal()
    await broker.restart()
    await add(broker, readings.store)
    await idle(broker)
    assert readings.stored == [1, 0]
