"""Crashes postpone a message. Only a message that also ends a long run becomes a dead letter."""

import asyncio
import json

import pytest

from broker_ext.admin.outbox import outbox_reissue
from broker_ext.admin.trace_outbox import TracedOutcome, handler_outcome
from broker_ext.handlers import crashes, pause, runner
from broker_ext.handlers.crashes import COUNTS_FILE
from tests.broker_ext.inline.programs import (
    CLIENT_ID,
    HOUR_MS,
    Readings,
    add,
    between_calls,
    crash_and_restart,
    create,
    dead_letters,
    idle,
    look,
    problems,
    publish,
    queue,
)
from tests.support.waiting import until

MINUTE_MS = 60_000
OTHERS = set(range(30)) - {20}


class Fatal(Readings):
    """Stands still at one payload, so that the test can kill the broker during that call."""

    payload = b"20"
    is_reached = False

    async def store(self, argument):
        messages = argument if isinstance(argument, list) else [argument]
        if not self.is_down and any(self.payload in (one.payload, b"any") for one in messages):
            self.is_reached = True
            await asyncio.Event().wait()
        for message in messages:
            await super().store(message)

    async def run_until_reached(self, broker, after_ms=0, **options):
        self.is_reached = False
        await add(broker, self.store, **options)
        if after_ms:
            await idle(broker)
            await idle(broker, after_ms - 1)
            assert not self.is_reached
        await look(broker, 1 if after_ms else 0)
        await until(lambda: self.is_reached)

    async def crash(self, broker, after_ms=0, **options):
        await self.run_until_reached(broker, after_ms, **options)
        await broker.settled()
        await crash_and_restart(broker)


@pytest.fixture
def program(monkeypatch):
    monkeypatch.setattr(runner, "STOP_S", 0.001)
    monkeypatch.setattr(pause, "FAILURES_BEFORE_PAUSE", 100)
    return Fatal()


@pytest.fixture
async def broker(broker):
    await broker.restart(max_delivery_attempts=1)
    await create(broker)
    await publish(broker, *range(30))
    return broker


async def fail_all(broker, program, *, due=True):
    """Make each message await its only retry."""
    program.is_down = True
    await add(broker, program.store, retry=["10m"])
    await idle(broker)
    await broker.restart()
    broker.clock.advance(ms=HOUR_MS if due else 1)
    program.is_down = False


@pytest.mark.promise("P17")
@pytest.mark.parametrize("options", [{}, {"concurrency": 5}, {"retry": []}])
async def test_only_a_crash_after_an_hour_makes_a_dead_letter(broker, program, options):
    for _ in range(3):
        await program.crash(broker, **options)
    await program.crash(broker, MINUTE_MS, **options)
    await program.crash(broker, HOUR_MS, **options)
    await add(broker, program.store, **options)
    await idle(broker)
    (letter,) = await dead_letters(broker)
    assert (letter.message.payload, letter.said[:12]) == (b"20", b"ProcessEnded")
    assert set(program.stored) == OTHERS
    assert "now a dead letter" in problems(broker)["handler_fails"]
    program.payload = None
    await outbox_reissue(broker.core, message_id=letter.id, actor="operator")
    await idle(broker)
    await look(broker)
    assert (program.stored[-1], problems(broker)) == (20, {})


async def test_a_postponed_message_is_reported_also_after_a_restart(broker, program):
    for _ in range(3):
        await program.crash(broker)
    for _ in range(2):
        await add(broker, program.store)
        await idle(broker)
        assert "until the process has been up for 1 min" in problems(broker)["handler_fails"]
        traced = await handler_outcome(broker.core, CLIENT_ID, 21, TracedOutcome("delivered", ""))
        assert (traced.outcome, "postponed, because" in traced.why) == ("waits", True)
        await broker.restart()
    assert set(program.stored) == OTHERS


@pytest.mark.parametrize("are_retries", [False, True])
async def test_a_crash_loop_makes_no_dead_letter_and_uses_up_no_retry(broker, program, are_retries):
    if are_retries:
        await fail_all(broker, program)
    program.payload = b"any"
    for _ in range(8):
        await program.crash(broker, retry=[])
        broker.clock.advance(ms=2 * MINUTE_MS)  # the time between two runs is no uptime
    program.payload = None
    await add(broker, program.store, retry=[])
    await idle(broker)
    assert len(program.stored) < 30
    await idle(broker, MINUTE_MS)
    assert (sorted(program.stored), await dead_letters(broker)) == (list(range(30)), [])


async def test_only_the_culprit_of_a_list_is_postponed(broker, program):
    for _ in range(3):
        await program.crash(broker, batch=100)
    await add(broker, program.store, batch=100)
    await idle(broker)
    assert (set(program.stored), (await queue(broker)).waiting) == (OTHERS, 1)


async def test_new_messages_in_a_list_do_not_hide_its_crashes(broker, program):
    for number in range(30, 33):
        await publish(broker, number, qos=0)  # such a message is never a redelivery
        await program.crash(broker, batch=100)
    await add(broker, program.store, batch=100)
    await idle(broker)
    assert (set(program.stored) - {30, 31, 32}, (await queue(broker)).waiting) == (OTHERS, 1)


async def test_the_crashes_of_one_handler_postpone_nothing_for_another(broker, program):
    other, program.payload = Fatal(), b"30"
    other.payload = program.payload
    await add(broker, other.store, name="other")
    await publish(broker, 30)
    await until(lambda: other.is_reached)
    for _ in range(3):
        await program.crash(broker)
    other.payload = None
    await add(broker, other.store, name="other")
    await idle(broker)
    assert other.stored == [30]


async def test_postponed_messages_are_handled_one_at_a_time(broker, program):
    running = []

    async def hang(message):
        running.append(message)
        await asyncio.Event().wait()

    for calls in (3, 6, 9):
        await add(broker, hang, concurrency=3)
        await until(lambda calls=calls: len(running) == calls)
        await crash_and_restart(broker)
    program.payload = None
    await add(broker, program.store)
    await idle(broker)
    await broker.restart()
    await add(broker, hang, concurrency=3)
    await idle(broker)
    await look(broker, MINUTE_MS)
    await until(lambda: len(running) > 9)
    await broker.settled()
    assert len(running) == 10


async def test_kills_during_different_slow_calls_postpone_nothing(broker, program):
    for number in range(3, 18, 3):
        program.payload = b"%d" % number
        await program.crash(broker)
    program.payload = None
    await add(broker, program.store)
    await idle(broker)
    assert set(program.stored) == set(range(30))


async def test_normal_stops_during_a_call_leave_no_count(broker, program, data_directory):
    for _ in range(4):
        await program.run_until_reached(broker)
        await broker.restart()
    assert json.loads((data_directory / COUNTS_FILE).read_text().splitlines()[0]) == {}
    program.payload = None
    await add(broker, program.store)
    await idle(broker)
    assert program.stored == list(range(30))


async def test_a_message_that_meets_an_outage_before_each_crash_is_postponed(broker, program):
    async def connect_first(message):
        if message.payload == program.payload and not program.calls.count(message.id):
            program.calls.append(message.id)
            raise ConnectionError
        await program.store(message)

    for _ in range(3):
        program.is_reached, program.calls = False, []
        await add(broker, connect_first, wait_on=ConnectionError)
        await until(lambda: program.is_reached)
        await crash_and_restart(broker)
    await add(broker, connect_first, wait_on=ConnectionError)
    await idle(broker)
    assert (set(program.stored), (await queue(broker)).waiting) == (OTHERS, 1)


async def test_kills_between_the_calls_of_an_outage_count_against_nothing(broker, program):
    await fail_all(broker, program)
    program.is_down = True
    for _ in range(3):
        program.calls.clear()
        await add(broker, program.store, wait_on=ConnectionError)
        await until(lambda: program.calls)
        await between_calls(broker)
        await crash_and_restart(broker)
    program.is_down = False
    program.payload = None
    await add(broker, program.store)
    await idle(broker)
    assert sorted(program.stored) == list(range(30))


async def test_the_sweep_ends_at_a_retry_that_has_ended_the_process(broker, program):
    await fail_all(broker, program, due=False)
    program.payload = b"any"
    await program.crash(broker)
    program.is_reached = False
    await add(broker, program.store)
    await idle(broker)
    assert (program.is_reached, (await queue(broker)).waiting) == (False, 30)


@pytest.mark.parametrize("content", [b"", b"\0" * 50, b'{"a": -9', b'{"\xff": 1}', b"[1]"])
async def test_a_damaged_file_of_counts_is_ignored(broker, program, data_directory, content):
    await program.crash(broker)
    (data_directory / COUNTS_FILE).write_bytes(content)
    program.payload = None
    await add(broker, program.store)
    await idle(broker)
    assert set(program.stored) == set(range(30))


async def test_the_oldest_counts_are_forgotten(broker, data_directory, monkeypatch):
    monkeypatch.setattr(crashes, "COUNTS_MAX", 2)
    async with crashes.CrashCounts(data_directory, broker.clock).watching("abc"):
        after_a_crash = crashes.CrashCounts(data_directory, broker.clock)
    assert list(map(after_a_crash.count, "abc")) == [0, 1, 1]
