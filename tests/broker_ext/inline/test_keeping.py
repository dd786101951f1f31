"""The limit and the order with which a stop keeps a handler's QoS 0 messages."""

import asyncio

import pytest

from broker_ext.handlers import runner
from broker_ext.inline import keeping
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
    await add(broker, hang)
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
    await add(broker, hang_at_the_third)
    await until(lambda: len(readings.stored) == 3)
    await look(broker)
    await publish(broker, stored, stored + 1, qos=0)
    await broker.restart()
    await publish(broker, stored + 2, qos=0)
    await add(broker, readings.store)
    await idle(broker)
    assert readings.stored == [0, 1, 2, *range(2, stored + 3)]
