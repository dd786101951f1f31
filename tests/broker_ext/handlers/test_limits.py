"""What a handler takes and reserves while its calls fail or wait."""

import asyncio

from broker_ext.handlers import policy
from tests.broker_ext.inline.programs import Readings, add, create, idle, publish
from tests.support.waiting import until


async def test_a_waiting_handler_with_concurrency_takes_no_new_messages(broker, monkeypatch):
    monkeypatch.setattr(policy, "WAIT_S_MIN", 0.001)
    monkeypatch.setattr(policy, "WAIT_S_MAX", 0.001)
    readings, is_repaired = Readings(), asyncio.Event()

    async def store(message):
        if message.payload == b"0" and not is_repaired.is_set():
            readings.calls.append(message)
            raise ConnectionError
        readings.stored.append(int(message.payload))

    await create(broker)
    await publish(broker, *range(20))
    await add(broker, store, concurrency=4, wait_on=ConnectionError)
    await until(lambda: len(readings.calls) > 5)
    assert len(readings.stored) < 4, "only the calls that had begun before the outage"
    is_repaired.set()
    await idle(broker)
    assert sorted(readings.stored) == list(range(20))


async def test_retries_and_dead_letters_release_their_reserved_bytes(broker):
    readings, reserved = Readings(), []

    async def store(message):
        reserved.append(broker.core.committer.reserved_bytes)
        await readings.store(message)

    await create(broker)
    await publish(broker, "bad", "worse", 1)
    await add(broker, store, retry=[1])
    await idle(broker)
    assert (max(reserved) > 0, broker.core.committer.reserved_bytes) == (True, 0)
    await idle(broker, after_ms=2000)
    assert (len(readings.calls), broker.core.committer.reserved_bytes) == (5, 0)


async def test_by_topic_takes_messages_again_as_soon_as_it_has_room(broker):
    readings = Readings()

    async def store(message):
        for _ in range(5):  # the other worker sets messages aside meanwhile
            await asyncio.sleep(0)
        await readings.store(message)

    await add(broker, store, concurrency=2, by_topic=True)
    await publish(broker, *range(200), qos=0)
    await until(lambda: len(readings.stored) == 200)  # ``idle`` would wake the workers
    assert readings.stored == list(range(200))
