"""A coroutine runs in its worker's task. No cancellation of that task ends the handler."""

import asyncio

import pytest

from tests.broker_ext.inline.programs import Readings, add, dead_letters, idle, look, publish


async def fail_soon():
    await asyncio.sleep(0)
    raise KeyError


async def fails_in_a_task_group():
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(fail_soon())


async def awaits_a_cancelled_future():
    future = asyncio.get_running_loop().create_future()
    future.cancel()
    await future


async def cancels_its_own_task():
    asyncio.current_task().cancel()
    await asyncio.Event().wait()


@pytest.mark.parametrize(
    "options", [{}, {"timeout": 60}, {"concurrency": 2, "by_topic": True}], ids=str
)
@pytest.mark.parametrize(
    ("mishap", "said"),
    [
        (fails_in_a_task_group, "ExceptionGroup"),
        (awaits_a_cancelled_future, "CancelledError"),
        (cancels_its_own_task, "CancelledError"),
    ],
)
async def test_a_cancellation_fails_only_its_own_message(broker, mishap, said, options):
    readings = Readings()

    async def store(message):
        await (mishap() if message.payload == b"bad" else asyncio.sleep(0))
        await readings.store(message)

    await add(broker, store, retry=[], **options)
    await publish(broker, "bad", 0, "bad", "bad", 1)
    await idle(broker)
    assert readings.stored == [0, 1]
    assert [one.said.decode().partition(":")[0] for one in await dead_letters(broker)] == [said] * 3


async def test_a_cancellation_after_a_failed_task_group_needs_no_periodic_check(broker):
    mishaps, is_done = [awaits_a_cancelled_future, fails_in_a_task_group], asyncio.Event()

    async def store(_message):
        if mishaps:
            await mishaps.pop()()
        is_done.set()

    await add(broker, store)
    await publish(broker, 1, 2, 3)
    await asyncio.wait_for(is_done.wait(), 10)
    await idle(broker)
    assert (await look(broker)).retrying == 2


async def test_a_worker_that_is_cancelled_between_calls_is_replaced(broker):
    readings, tasks = Readings(), []

    async def store(message):
        tasks.append(asyncio.current_task())
        await readings.store(message)

    await add(broker, store)
    await publish(broker, 0)
    await idle(broker)
    tasks[0].cancel()
    await publish(broker, 1)
    await idle(broker)
    assert (readings.stored, await broker.core.store.outbox.backlog()) == ([0, 1], [])
