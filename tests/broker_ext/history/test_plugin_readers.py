"""What ``history.subscribe`` offers besides stored messages: QoS 0, times and verification.

With ``history.subscribe``, a program reads the history from a saved position. ``history_filters``
stores the messages although no session needs them. The future ``verified`` completes once the
history up to the head is known to have no gap. If another task iterates over the subscription, the
future waits for that task's reads. Otherwise, awaiting the future checks the history itself.
"""

import asyncio

import pytest

from broker_ext import Position, ResumeRefused
from broker_ext.admin.problems import problems_of
from tests.support.mqtt import running
from tests.support.retention import run_retention
from tests.support.waiting import REPLY_TIMEOUT_S

KEPT = {"history_filters": ("a",), "retain_for_s": 1e6}


async def publish(broker, count=1, *, qos=1, size=0):
    for _ in range(count):
        broker.core.router.publish(b"a", bytes(size), qos)
    await broker.settled()


async def test_qos0_comes_in_order_and_every_message_has_its_time(disk):
    async with running(disk, **KEPT) as broker:
        start, began_s = broker.core.history.position, broker.clock.wall_ms() / 1000
        await publish(broker)
        await broker.restart()
        async with broker.core.history.subscribe(["a"], resume=start, qos0=True) as messages:
            for qos in (0, 1, 0):
                broker.clock.advance(ms=60_000)
                await publish(broker, qos=qos)
            received = [await anext(messages) for _ in range(4)]
    assert [one.time.timestamp() - began_s for one in received] == [0, 60, 120, 180]
    places = [(qos, position.offset) for _, _, qos, position, _ in received]
    assert places == [(1, 1), (0, 1), (1, 2), (0, 2)]


async def test_waiting_qos0_is_limited():
    async with (
        running(max_queued_bytes=100_000, **KEPT) as broker,
        broker.core.history.subscribe(["a"], qos0=True) as messages,
    ):
        await publish(broker, 5, qos=0, size=50_000)
        await publish(broker)
        assert [(await anext(messages)).qos for _ in range(3)] == [0, 0, 1]


@pytest.mark.parametrize("taken", [0, 1])
async def test_verified_checks_the_history_without_consuming_if_no_other_task_iterates(taken):
    async with running(**KEPT) as broker, asyncio.timeout(REPLY_TIMEOUT_S):
        start = broker.core.history.position
        await publish(broker, 1200)  # more than one read returns
        async with broker.core.history.subscribe(["a"], resume=start) as messages:
            for _ in range(taken):
                await anext(messages)
            assert (await messages.verified).offset == 1200
            assert (await anext(messages)).position.offset == taken + 1


async def test_verified_waits_for_a_task_that_iterates():
    async def consume():
        async for _ in messages:
            await asyncio.sleep(0)

    async with running(**KEPT) as broker:
        start = broker.core.history.position
        await publish(broker, 1200)  # more than one read returns
        async with broker.core.history.subscribe(["a"], resume=start) as messages:
            consuming = asyncio.create_task(consume())
            await messages.verified
            assert messages.progress().offset > 1000  # the last read may still be buffered
        await consuming


async def test_refused_positions_are_raised_and_listed_as_a_problem():
    async with running(max_messages=2, **KEPT) as broker:
        start = broker.core.history.position
        await publish(broker, 5)
        await run_retention(broker.core)
        await broker.restart()  # or the messages would still be in memory
        history = broker.core.history
        with pytest.raises(ResumeRefused):
            history.subscribe(["a"], resume=Position("restored", 0))
        async with history.subscribe(["a"], resume=start) as messages:
            with pytest.raises(ResumeRefused):
                await asyncio.wait_for(messages.verified, REPLY_TIMEOUT_S)
        (problem,) = problems_of(broker.core, b"$history/a")
        assert problem["times"] == 2


@pytest.mark.parametrize("retain_for_s", [0, 60])
async def test_history_filters_without_retain_for_get_a_warning(caplog, retain_for_s):
    async with running(history_filters=("a",), retain_for_s=retain_for_s):
        assert ("without retain_for" in caplog.text) == (retain_for_s == 0)
