"""No call begins with an expired message, also if the handler has taken the message in time."""

import asyncio

import pytest

from broker_ext.handlers import runner
from tests.broker_ext.inline.programs import (
    HOUR_MS,
    Readings,
    add,
    crash_and_restart,
    create,
    idle,
    queue,
)
from tests.support.waiting import until


async def queue_messages(broker, *lifetimes_ms):
    """Queue the numbers from 0. A lifetime of 0 means no expiry."""
    await create(broker)
    for number, lifetime_ms in enumerate(lifetimes_ms):
        expires_ms = broker.clock.now_ms() + lifetime_ms if lifetime_ms else 0
        broker.core.router.publish(b"s/1", b"%d" % number, 1, expires_ms=expires_ms)
    await broker.settled()


@pytest.mark.parametrize("batch", [None, 10])
async def test_a_redelivery_that_has_expired_is_not_handled(broker, monkeypatch, batch):
    monkeypatch.setattr(runner, "STOP_S", 0.001)
    readings = Readings()

    async def hang(message):
        readings.calls.append(message)
        await asyncio.Event().wait()

    await queue_messages(broker, 0, 60_000, 0)
    await add(broker, hang, concurrency=3)
    await until(lambda: len(readings.calls) == 3)
    await broker.restart()
    broker.clock.advance(ms=61_000)
    await add(broker, readings.store_all if batch else readings.store, batch=batch)
    await idle(broker)
    assert (readings.stored, broker.core.metrics.expired_messages) == ([0, 2], 1)


async def test_a_claimed_retry_that_expires_during_another_call_is_not_handled(broker):
    readings = Readings()

    async def take_a_minute(message):
        if message.dup:
            broker.clock.advance(ms=60_000)
        await readings.store(message)

    readings.is_down = True
    await queue_messages(broker, 60_000, 60_000, 60_000)
    await add(broker, take_a_minute, retry=[1])
    await idle(broker)
    readings.is_down = False
    await idle(broker, after_ms=2000)
    assert (len(readings.stored), (await queue(broker)).expired) == (1, 2)
    assert broker.core.metrics.expired_messages == 2


async def test_a_postponed_message_that_expires_before_its_turn_is_not_handled(broker, monkeypatch):
    monkeypatch.setattr(runner, "STOP_S", 0.001)
    readings, hanging = Readings(), []

    async def hang(message):
        hanging.append(message)
        await asyncio.Event().wait()

    async def take_an_hour(message):
        await broker.core.committer.barrier()  # the other worker takes its message meanwhile
        await asyncio.sleep(0.01)
        broker.clock.advance(ms=HOUR_MS)
        await readings.store(message)

    await queue_messages(broker, HOUR_MS, HOUR_MS)
    for calls in (2, 4, 6):
        await add(broker, hang, concurrency=2)
        await until(lambda calls=calls: len(hanging) == calls)
        await crash_and_restart(broker)
    await add(broker, take_an_hour, concurrency=2)
    await idle(broker)
    await idle(broker, after_ms=60_000)
    assert (len(readings.stored), (await queue(broker)).expired) == (1, 1)
