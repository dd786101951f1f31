"""A message that keeps ending the process becomes a dead letter, and no other message does."""

import asyncio
from unittest.mock import patch

import pytest

from broker_ext.admin.outbox import outbox_reissue
from broker_ext.handlers import runner
from tests.broker_ext.inline.programs import (
    HOUR_MS,
    Readings,
    add,
    crash_and_restart,
    create,
    dead_letters,
    idle,
    look,
    problems,
    publish,
)
from tests.support.waiting import until


class Fatal(Readings):
    """Stands still at one payload, so that the test can kill the broker during that call."""

    payload = b"20"
    is_reached = False

    async def store(self, message):
        if message.payload == self.payload and not self.is_down:
            self.is_reached = True
            await asyncio.Event().wait()
        await super().store(message)

    async def run_until_reached(self, broker, **options):
        self.is_reached = False
        await add(broker, self.store, **options)
        await look(broker)
        await until(lambda: self.is_reached)


@pytest.fixture
def program(monkeypatch):
    monkeypatch.setattr(runner, "STOP_S", 0.001)
    return Fatal()


@pytest.fixture
async def broker(durable_broker):
    await durable_broker.restart(max_delivery_attempts=1)
    await create(durable_broker)
    await publish(durable_broker, *range(30))
    return durable_broker


async def fail_all(broker, program, monkeypatch):
    """Make each message due for its only retry."""
    monkeypatch.setattr("broker_ext.handlers.pause.FAILURES_BEFORE_PAUSE", 100)
    program.is_down = True
    await add(broker, program.store, retry=[1])
    await idle(broker)
    await broker.restart()
    broker.clock.advance(ms=HOUR_MS)
    program.is_down = False


@pytest.mark.promise("P17")
@pytest.mark.parametrize("concurrency", [1, 5])
@pytest.mark.parametrize("are_retries", [False, True])
async def test_three_crashes_make_one_dead_letter(
    broker, program, monkeypatch, concurrency, are_retries
):
    if are_retries:
        await fail_all(broker, program, monkeypatch)
    for _ in range(3):
        await program.run_until_reached(broker, concurrency=concurrency)
        await broker.settled()
        await crash_and_restart(broker)
    await add(broker, program.store, concurrency=concurrency)
    await idle(broker)
    (letter,) = await dead_letters(broker)
    assert (letter.message.payload, letter.said[:12]) == (b"20", b"ProcessEnded")
    assert set(program.stored) == set(range(30)) - {20}
    assert "The process has ended" in problems(broker)["handler_fails"]
    program.payload = None
    await outbox_reissue(broker.core, message_id=letter.id, actor="operator")
    await idle(broker)
    assert program.stored[-1] == 20


async def test_kills_during_different_slow_calls_make_no_dead_letter(broker, program, monkeypatch):
    monkeypatch.setattr("broker_ext.inline.crashes.GROUP_S", 0)
    for number in range(3, 18, 3):
        program.payload = b"%d" % number
        await program.run_until_reached(broker)
        await crash_and_restart(broker)
    program.payload = None
    await add(broker, program.store)
    await idle(broker)
    assert (set(program.stored), await dead_letters(broker)) == (set(range(30)), [])


async def test_normal_stops_during_a_call_make_no_dead_letter(broker, program):
    for _ in range(4):
        await program.run_until_reached(broker)
        await broker.restart()
    program.payload = None
    await add(broker, program.store)
    await idle(broker)
    assert program.stored == list(range(30))


async def test_fast_redeliveries_share_their_commits(broker, program):
    await publish(broker, *range(30, 100))
    program.payload = b"0"
    await program.run_until_reached(broker)
    await crash_and_restart(broker)
    program.payload = None
    committer = broker.core.committer
    with patch.object(committer, "barrier", wraps=committer.barrier) as waits:
        await add(broker, program.store)
        await until(lambda: len(program.stored) == 100)
    assert 0 < waits.call_count < 10


async def test_kills_during_an_outage_do_not_count_against_a_retry(broker, program, monkeypatch):
    await fail_all(broker, program, monkeypatch)
    program.is_down, program.payload = True, None
    for _ in range(4):
        program.calls.clear()
        await add(broker, program.store, wait_on=ConnectionError)
        await look(broker)
        await until(lambda: program.calls)
        await broker.settled()
        await crash_and_restart(broker)
    program.is_down = False
    await add(broker, program.store)
    await idle(broker)
    assert sorted(program.stored) == list(range(30))


async def test_retries_beside_the_culprit_are_not_blamed(broker, program, monkeypatch):
    await fail_all(broker, program, monkeypatch)
    running = []

    async def hang(message):
        running.append(message)
        await asyncio.Event().wait()

    for calls in (3, 6, 7):
        await add(broker, hang, concurrency=3)
        await look(broker)
        await until(lambda calls=calls: len(running) == calls)
        for _ in range(3):
            await broker.settled()
        await crash_and_restart(broker)
    program.payload = None
    await add(broker, program.store)
    await idle(broker)
    assert [one.message.payload for one in await dead_letters(broker)] == [running[-1].payload]
