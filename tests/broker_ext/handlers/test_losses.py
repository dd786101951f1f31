"""A limit takes as little as it must from a handler, and the handler and the operator are told."""

import asyncio
import re
from datetime import datetime

import pytest

from broker_ext.admin.outbox import outbox_reissue
from broker_ext.handlers import on_loss, policy, runner
from broker_ext.history.program_gaps import ProgramGaps
from broker_ext.testing import BackgroundBroker
from tests.broker_ext.inline.programs import (
    CLIENT_ID,
    HOUR_MS,
    Readings,
    add,
    crash_and_restart,
    create,
    dead_letters,
    idle,
    look,
    numbers,
    problems,
    publish,
    subscribe,
    take,
)
from tests.broker_ext.shards.in_process import sharded
from tests.support.mqtt import running
from tests.support.retention import run_retention
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


class Program(Readings):
    """Its `on_loss` raises `error` if that is set, and hangs while `may_return` is clear."""

    def __init__(self):
        super().__init__()
        self.told = []
        self.error = None
        self.may_return = asyncio.Event()
        self.may_return.set()

    async def on_loss(self, lost):
        self.told.append(lost.reason)
        await self.may_return.wait()
        if self.error:
            raise self.error

    async def start(self, broker, function=None, **options):
        options |= {"wait_on": ConnectionError, "reject_on": ValueError, "on_loss": self.on_loss}
        await add(broker, function or self.store, **options)

    async def deploy(self, broker, **options):
        await broker.restart()
        await self.start(broker, **options)
        await idle(broker)


@pytest.fixture
def program(monkeypatch):
    monkeypatch.setattr(runner, "STOP_S", 0.001)
    monkeypatch.setattr(policy, "WAIT_S_MIN", 0.002)
    monkeypatch.setattr(policy, "WAIT_S_MAX", 0.01)
    return Program()


def limited(**settings):
    return running(prepare=lambda broker: setattr(broker, "may_lose", True), **settings)


async def trim(broker):
    await idle(broker)
    await broker.core.look_at_outbox()
    await idle(broker)


def advised_ms(broker, flag):
    date = re.search(rf"replay app.* {flag} (\S+Z)", problems(broker)["handler_gap"])[1]
    return broker.core.timeline.time_of(int(datetime.fromisoformat(date).timestamp() * 1000))


# ------------------------------------------------------------------------------------ backlogs


@pytest.mark.main_path
@pytest.mark.promise("P17")
@pytest.mark.parametrize("limit", ["max_held_messages", "max_messages"])
@pytest.mark.parametrize("is_running", [True, False])
async def test_a_limit_takes_only_the_oldest_messages(program, limit, is_running):
    async with running(**{limit: 100}) as broker:
        await create(broker)
        program.is_down = True
        if is_running:
            await program.start(broker)
        await publish(broker, *range(104))
        await run_retention(broker.core)
        await broker.settled()
        await crash_and_restart(broker)
        assert f"410 {limit}" in problems(broker)["handler_gap"]
        program.is_down = False
        await program.start(broker)
        await idle(broker)
        assert program.stored[-85:] == list(range(19, 104))
        assert sum(one.messages for one in broker.core.losses.recent) == 104 - len(program.stored)
        assert program.told == [limit]


async def test_the_advised_replay_covers_the_skipped_messages(program):
    async with running(max_held_messages=20, retain_for_s=86_400.0) as broker:
        await create(broker)
        began_ms = broker.clock.now_ms()
        await publish(broker, *range(10))
        broker.clock.advance(ms=HOUR_MS)
        await publish(broker, *range(15))
        await run_retention(broker.core)
        assert began_ms - 1000 < advised_ms(broker, "--since") <= began_ms
        assert began_ms < advised_ms(broker, "--until") <= began_ms + 1000
        broker.core.losses.program_gaps.replayed(CLIENT_ID, 0, 10, [b"#"])
        await program.deploy(broker)
        assert problems(broker) == {}


async def test_messages_in_flight_do_not_make_the_limit_reset_a_device():
    async with running(max_messages=10) as broker, subscribe(broker) as messages:
        await broker.offline_session(b"device", b"commands")
        await publish(broker, *range(9))
        await take(messages, 9, ack=False)
        await publish(broker, 1, 2, topic=b"commands")
        await run_retention(broker.core)
        assert [one.client_id for one in broker.core.losses.recent] == [CLIENT_ID]


async def test_max_age_after_a_kill_is_one_loss(program):
    async with running(max_age_s=3600.0) as broker:
        program.is_down = True
        await program.start(broker)
        await publish(broker, *range(50))
        broker.clock.advance(ms=HOUR_MS + 1)
        await publish(broker, 50)
        await run_retention(broker.core)
        await crash_and_restart(broker)
        program.is_down = False
        await program.start(broker)
        await idle(broker)
        assert (program.stored, program.told) == ([50], ["history-pruned"])
        assert broker.core.metrics.gaps == 1


async def test_a_handler_on_shards_skips_its_oldest_messages(tmp_path, program):
    async with sharded(tmp_path, max_held_messages=100, retain_for_s=3600.0) as shards:
        program.is_down = True
        await program.start(shards[0])
        await (await shards.connect(1)).deliver(b"s/1", *(b"%d" % n for n in range(104)))
        await shards.settle()
        await run_retention(shards[0].core)
        program.is_down = False
        await idle(shards[0])
        assert (program.stored[-85:], program.told) == (list(range(19, 104)), ["max_held_messages"])
        assert "replay" not in problems(shards[0])["handler_gap"], "shards refuse that command"


def test_a_new_generation_resets_no_handler(program):
    with BackgroundBroker(on_generation_change="reset") as broker:
        program.is_down = True
        broker.handler("app", "s", wait_on=ConnectionError, on_loss=program.on_loss)(program.store)
        broker.run(broker.plugin.publish("s", "1"))
        broker.new_generation()
        program.is_down = False
        broker.handlers_idle()
        assert (program.stored, program.told) == ([1], ["generation-changed"])


# -------------------------------------------------------------------------------- dead letters


@pytest.mark.main_path
async def test_the_trimmed_letters_of_a_bad_release_are_a_loss_until_their_replay(program):
    async with limited(max_dead_letters=30, retain_for_s=86_400.0) as broker:
        await program.start(broker)
        await publish(broker, "an old bad payload", *range(120))
        await idle(broker, HOUR_MS)
        began_ms = broker.clock.now_ms()
        await publish(broker, "bad")
        await idle(broker, 5000)
        await publish(broker, *["bad"] * 32)
        await trim(broker)
        assert len(await dead_letters(broker)) == 30
        await program.deploy(broker)
        assert began_ms - 1000 < advised_ms(broker, "--since") <= began_ms
        broker.core.losses.program_gaps.replayed(CLIENT_ID, 122, 154, [b"#"])
        assert "handler_gap" in problems(broker)
        broker.core.losses.program_gaps.replayed(CLIENT_ID, 121, 154, [b"#"])
        assert "handler_gap" not in problems(broker)
        await program.deploy(broker)
        await publish(broker, "pushes out a dead letter that was replayed")
        await trim(broker)
        assert "handler_gap" not in problems(broker)
        assert program.told == ["max_dead_letters"]


async def test_a_day_of_trimming_is_told_hourly_and_listed_for_another_day(program):
    async with limited(max_dead_letters=20) as broker:
        await program.start(broker)
        await publish(broker, *["bad"] * 20)
        for _ in range(48):
            await publish(broker, "bad")
            await trim(broker)
            broker.clock.advance(ms=HOUR_MS // 2)
        assert len(program.told) == 24
        recorded = *broker.core.losses.recent, *broker.core.losses.totals.unstored()
        assert sum(one.messages for one in recorded) == 48
        assert "replay" not in problems(broker)["handler_gap"], "the history keeps nothing"
        await idle(broker, 24 * HOUR_MS)
        assert list(problems(broker)) == ["handler_fails"], "no message has succeeded since"


@pytest.mark.parametrize("name", ["app", "n" * 300])
@pytest.mark.parametrize("limit", ["max_dead_letters", "max_dead_bytes"])
async def test_a_handler_that_is_not_running_is_told_later(program, name, limit):
    async with limited(max_client_id_bytes=400) as broker:
        await program.start(broker, name=name)
        await publish(broker, *["bad"] * 30)
        await idle(broker)
        await broker.restart(**{limit: 25})
        await trim(broker)
        await program.deploy(broker, name=name)
        assert program.told == [limit]


async def test_the_limit_of_all_queues_takes_the_oldest_letters_and_tells_their_handler():
    programs = {name: Program() for name in "edcba"}
    async with limited(max_dead_letters=30) as broker:
        for name, program in programs.items():
            await program.start(broker, name=name, filters=(name,))
            await publish(broker, *["bad"] * 25, topic=name.encode())
            await idle(broker)
        await trim(broker)
        queues = await broker.store.outbox.backlog()
        assert {one.queue: one.dead for one in queues if one.dead != 25} == {b"$inline/e": 20}
        assert [name for name, program in programs.items() if program.told] == ["e"]


@pytest.mark.parametrize("kind", ["scattered", "reject()"])
async def test_ordinary_dead_letters_are_no_loss(program, kind):
    async def handle(message):
        if kind != "scattered":
            message.reject()
        elif message.payload.endswith(b"0"):
            raise ValueError

    async with running(max_dead_letters=25) as broker:
        await program.start(broker, handle)
        await publish(broker, *range(300))
        await trim(broker)
        assert len(await dead_letters(broker)) == 25
        assert not program.told
        assert "handler_gap" not in problems(broker)


async def test_trimmed_letters_with_a_reason_are_a_loss(program):
    async with limited(max_dead_letters=25, retain_for_s=3600) as broker:
        await program.start(broker, lambda message: message.reject("unknown schema"))
        await publish(broker, *range(50))
        await trim(broker)
        assert program.told == ["max_dead_letters"]
        assert "`amqtt-durable replay app --since 20" in problems(broker)["handler_rejects"]


async def test_trimmed_letters_do_not_end_the_loop_of_a_subscription():
    async with limited(max_dead_letters=25) as broker, subscribe(broker) as messages:
        await publish(broker, *range(31))
        for message in await take(messages, 30, ack=False):
            message.reject(ValueError())
        await trim(broker)
        assert await numbers(messages, 1) == [30]
        assert "max_dead_letters" in problems(broker)["handler_gap"]


async def test_forget_ends_the_report_for_good():
    async with running(max_held_messages=5) as broker:
        await create(broker)
        await publish(broker, *range(10))
        await run_retention(broker.core)
        assert problems(broker)
        await broker.core.forget(CLIENT_ID)
        await broker.restart()
        assert problems(broker) == {}


@pytest.mark.parametrize(("limit", "value"), [("max_dead_letters", 20), ("max_dead_bytes", 120)])
async def test_a_replaced_filter_pushes_no_dead_letter_out(program, limit, value):
    async with limited(**{limit: value}) as broker:
        await program.start(broker)
        await publish(broker, *["bad"] * 5)
        await idle(broker)
        for _ in range(2):
            await program.deploy(broker, filters=("alarms",))
            await publish(broker, *range(150))
            await publish(broker, 1, qos=0)
            await trim(broker)
        payloads = [one.message.payload for one in await dead_letters(broker)]
        assert payloads[:7] == [*[b"bad"] * 5, b"0", b"1"]
        assert program.told == [limit]
        await outbox_reissue(broker.core, message_id=(await dead_letters(broker))[5].id, actor="me")
        await idle(broker)
        await idle(broker)
        await publish(broker, 7)
        await idle(broker)
        assert (await dead_letters(broker))[-1].message.payload == b"7"


@pytest.mark.parametrize(("retain_for_s", "newest"), [(0, [b"1", b"2"]), (3600, [b"bad"] * 2)])
async def test_without_a_replay_old_bad_payloads_give_way_to_a_mistyped_filter(
    program, retain_for_s, newest
):
    async with limited(max_dead_letters=10, retain_for_s=retain_for_s) as broker:
        await program.start(broker)
        for topic in b"s/1", b"s/2":  # too few in a row for topics_rejected
            await publish(broker, *["bad"] * 6, topic=topic)
        await trim(broker)
        await program.deploy(broker, filters=("typo",))
        await publish(broker, 1, 2)
        await trim(broker)
        assert [one.message.payload for one in await dead_letters(broker)][8:] == newest
        assert program.told == (["max_dead_letters"] if retain_for_s else [])


async def test_the_letters_of_a_filter_that_was_replaced_on_purpose_are_no_loss(program):
    async with running(max_dead_letters=10) as broker:
        await create(broker)
        await program.start(broker, filters=("alarms",))
        await publish(broker, *range(9))
        await publish(broker, *["bad"] * 5, topic=b"alarms")
        await until(lambda: b"s/#" not in broker.session(CLIENT_ID).subscriber.subscriptions)
        await trim(broker)
        assert (broker.core.metrics.dead_letters_deleted, program.told) == (4, [])


# ------------------------------------------------------------------------------------- on_loss


async def start_after_a_loss(broker, program, **options):
    await create(broker)
    await broker.core.forget(CLIENT_ID)
    await program.start(broker, **options)


@pytest.mark.parametrize("retain_for_s", [0, 3600])
async def test_a_deleted_session_gets_the_advice_to_replay_kept_messages(program, retain_for_s):
    async with running(retain_for_s=retain_for_s) as broker:
        await start_after_a_loss(broker, program)
        await idle(broker)
        report = problems(broker)["handler_gap"]
        assert "an operator has deleted the session" in report
        assert ("`amqtt-durable docs replay`" in report) == bool(retain_for_s)


@pytest.mark.main_path
async def test_messages_wait_while_on_loss_meets_an_outage(broker, program):
    program.error = ConnectionError
    await start_after_a_loss(broker, program)
    await publish(broker, 1)
    await until(lambda: len(program.told) > 2)
    assert ((await look(broker)).state, program.stored) == ("waiting", [])
    assert "on_loss" in problems(broker)["handler_waits"]
    program.error = None
    await idle(broker)
    program.told.clear()
    await program.deploy(broker)
    assert (program.told, program.stored) == ([], [1])


@pytest.mark.parametrize("error", [KeyError, ConnectionError])
@pytest.mark.parametrize("concurrency", [1, 3])
async def test_an_on_loss_that_always_raises_stops_no_message(broker, program, error, concurrency):
    program.error = error
    await start_after_a_loss(broker, program, concurrency=concurrency)
    await publish(broker, *range(5))
    await idle(broker, on_loss.OUTAGE_MS)
    assert sorted(program.stored) == list(range(5))
    program.told.clear()
    for _ in range(40):
        await idle(broker, 2 * HOUR_MS)
    program.error = None
    await program.deploy(broker)
    await idle(broker, 2 * HOUR_MS)
    assert program.told == ["deleted"] * 41


async def test_an_on_loss_that_ends_the_process_is_postponed_and_given_up(broker, program):
    program.may_return.clear()
    await start_after_a_loss(broker, program)
    for uptime_ms in (0, 0, 60_000, HOUR_MS):
        if uptime_ms:
            await publish(broker, uptime_ms)
            await idle(broker)
            await look(broker, uptime_ms)
        await until(lambda: program.told)
        await broker.settled()
        await crash_and_restart(broker)
        program.told.clear()
        await program.start(broker)
    await idle(broker, 2 * HOUR_MS)
    await program.deploy(broker)
    assert (program.told, program.stored) == ([], [60_000, HOUR_MS])


async def test_a_loss_during_on_loss_gets_its_own_call(program):
    async with running(max_held_messages=5) as broker:
        program.may_return.clear()
        await start_after_a_loss(broker, program)
        await publish(broker, *range(10))
        await run_retention(broker.core)
        program.may_return.set()
        await idle(broker)
        assert program.told == ["deleted", "max_held_messages"]


async def test_the_report_of_a_restore_says_how_it_ends(broker):
    gaps = ProgramGaps(broker.core.committer, broker.core.events.problems, can_replay=True)
    gaps.add_other(b"$inline/app", 409, "generation-changed")
    assert "for a day, or until the broker restarts" in problems(broker)["handler_gap"]
    broker.clock.advance(ms=86_400_000)
    assert "handler_gap" not in problems(broker)
