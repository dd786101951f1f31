"""A canary, a leftover or a replica without its database loses no message, and is reported."""

import os
import re

import pytest

from broker_ext.admin.event_text import sentence
from broker_ext.admin.handlers import running_handlers
from broker_ext.admin.metrics import exposition
from broker_ext.attach.broker_side.kept_filters import DEPLOY_S
from broker_ext.attach.broker_side.memory import HandlerMemory
from broker_ext.attach.link import SILENCE_S
from broker_ext.inline.bursts import BURST_LETTERS
from tests.broker_ext.attach.programs import Host, after, kill, restart
from tests.broker_ext.inline.programs import (
    CLIENT_ID,
    Readings,
    dead_letters,
    idle,
    look,
    problems,
    publish,
)
from tests.support.mqtt import running
from tests.support.waiting import until

pytestmark = pytest.mark.promise("P27")

BOTH, ONE = ("s/#", "m/#"), ("s/#",)
WEB, OTHER = ("web", "192.0.2.1"), ("other", "192.0.2.2")
PID = os.getpid()


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr("broker_ext.inline.filters.LOOK_AGAIN_S", 0.001)
    monkeypatch.setattr("broker_ext.attach.broker_side.attachments.RETURN_S", 3600)
    monkeypatch.setattr("broker_ext.attach.program_side.program.AGAIN_S", 0.01)


@pytest.fixture
def host(broker):
    return Host.of(broker)


def has_filter(broker, name=b"m/#"):
    return name in broker.session(CLIENT_ID).subscriber.subscriptions


def row_of(broker):
    return running_handlers(broker.core)["$inline/app"]


def events(broker, kind):
    return list(map(sentence, broker.core.events.after(kind=kind)))


async def runs(broker, *programs):
    """Wait until one of the programs has the handler, and is idle."""
    ids = {one._run_id for one in programs}
    election = Host.of(broker).attachments.handlers["app"].election
    await until(lambda: election.running and election.running.run_id in ids)
    await idle(broker)


async def restart_with(broker, *survivors):
    host = await restart(broker, *survivors)
    await host.attachments.handlers["app"].remember()
    host.attachments._all_have_returned()
    return host


async def narrow_canary(broker, readings, filters=ONE):
    """Return a process that follows a version with both filters."""
    await (await Host.of(broker).start(readings.store, filters=BOTH)).stop()
    await runs(broker, canary := await Host.of(broker).start(readings.store, filters=filters))
    return canary


async def test_a_narrow_canary_does_not_follow_a_worker_of_production(broker, host):
    production, canary = Readings(), Readings()
    first = await host.start(production.store, filters=BOTH)
    second = await host.start(production.store, filters=BOTH)
    await host.start(canary.store, filters=ONE)
    await first.stop()
    await runs(broker, second)
    await publish(broker, 1, topic=b"m/1")
    await idle(broker)
    assert (production.stored, canary.calls) == ([1], [])


async def test_a_restarted_production_takes_the_handler_and_its_messages_back(broker, host):
    await narrow_canary(broker, Readings())
    await after(broker, DEPLOY_S - 1)
    await publish(broker, 1, 2, topic=b"m/1")
    await runs(broker, await host.start((readings := Readings()).store, filters=BOTH))
    assert (readings.stored, await dead_letters(broker)) == ([1, 2], [])
    assert "it has only stood in" in events(broker, "handler_left")[-1]


@pytest.mark.parametrize("filters", [BOTH, ("#",)], ids=["the same", "wider"])
async def test_a_filter_stays_while_a_standby_names_it(broker, host, filters):
    readings = Readings()
    production = await host.start(readings.store, filters=BOTH)
    canaries = [await host.start(print, filters=ONE) for _ in range(2)]
    standby = await host.start(readings.store, filters=filters)
    await production.stop()
    await runs(broker, canaries[1])
    text = (await after(broker, 3600))["old_version"]
    assert f"['m/#'] are kept for process {PID}" in text
    await publish(broker, 1, topic=b"m/1")
    for canary in canaries:
        await canary.stop()
    await runs(broker, standby)
    assert readings.stored == [1]


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_leftover_that_has_the_handler_loses_no_message_of_an_added_filter(
    broker, host, restarts
):
    readings = Readings()
    leftover = await host.start(readings.store, filters=ONE, on=OTHER)
    new = [await host.start(readings.store, filters=BOTH) for _ in range(2)]
    replacement = await host.start(readings.store, filters=ONE, on=OTHER)
    await leftover.stop()
    await runs(broker, new[1])  # the filter has begun
    for program in new:
        await kill(program)
    await runs(broker, leftover := replacement)
    await publish(broker, 1, topic=b"m/1")
    await after(broker, DEPLOY_S)
    standby = await host.start(readings.store, filters=BOTH)
    if restarts:
        await restart_with(broker, leftover, standby)
        await runs(broker, leftover)
    await after(broker, 3600)
    await until(lambda: has_filter(broker))
    await publish(broker, 2, topic=b"m/1")
    await idle(broker)
    listed = await after(broker, 3600)
    assert (readings.stored, list(listed)) == ([], ["old_version"])
    assert f"['m/#'] are kept for process {PID}" in listed["old_version"]
    await leftover.stop()
    await runs(broker, standby)
    assert (readings.stored, await after(broker, 0)) == ([1, 2], {})


async def test_a_leftover_that_keeps_the_handler_from_a_new_version_is_reported(broker, host):
    readings = Readings()
    leftover = await host.start(readings.store, filters=ONE, on=OTHER)
    new = [await host.start(readings.store, filters=BOTH, on=WEB) for _ in range(2)]
    assert await after(broker, DEPLOY_S - 1) == {}
    text, row = (await after(broker, 1))["old_version"], row_of(broker)
    old_version, new_version, _ = row["versions"]
    assert row["why"].startswith(f"version {new_version} has never had the handler")
    assert f"If version {old_version} is a leftover, stop process {PID} on other." in text
    assert f"version {new_version}, stop processes {PID} on web, {PID} on web." in text
    assert "No message of the filters ['m/#'] is queued" in text
    assert not has_filter(broker)
    await leftover.stop()
    await runs(broker, *new)
    assert has_filter(broker)


async def test_production_runs_again_after_a_wide_canary_has_had_the_handler(broker, host):
    readings = Readings()
    first, second = [await host.start(readings.store, filters=ONE) for _ in range(2)]
    canaries = [await host.start(print, filters=BOTH) for _ in range(2)]
    await first.stop()
    await runs(broker, canaries[1])
    assert (await after(broker, DEPLOY_S))["old_version"].count("kept") == 0
    for canary in canaries:
        await canary.stop()
    await runs(broker, second)
    await publish(broker, 1)
    await idle(broker)
    assert readings.stored == [1]


async def test_a_removed_filter_ends_quietly_and_its_end_is_an_event(broker, host, caplog):
    await (await host.start(print, filters=BOTH)).stop()
    await publish(broker, *range(BURST_LETTERS), topic=b"m/1")
    await runs(broker, await host.start(print, filters=ONE, on=WEB))
    assert (await after(broker, DEPLOY_S - 1), has_filter(broker)) == ({}, True)
    assert await after(broker, 1) == {}
    (text,) = await until(lambda: events(broker, "filter_ended"))
    assert text == f"Process {PID} on web from 192.0.2.1 has ended the filter m/# of handler app."
    assert f"'m/#' of the handler 'app' has ended: process {PID} on web" in caplog.text
    assert "['m/#']: for now, their messages are set aside" in caplog.text
    status = await look(broker)
    assert (has_filter(broker), status.state, status.dead_letters) == (False, "working", 0)
    metrics = (await exposition(broker.core, "", {}))[0].decode()
    assert set(re.findall(r"(?m)^\w+_dead_total\S* (\S+)", metrics)) == {"0.0"}


@pytest.mark.parametrize(
    ("queued", "kinds"),
    [(1, ["handler_fails"]), (BURST_LETTERS, ["handler_fails", "handler_rejects"])],
)
async def test_a_mistyped_narrower_filter_is_reported_until_its_backlog_returns(
    broker, host, queued, kinds
):
    readings = Readings()
    await (await host.start(readings.store)).stop()
    await publish(broker, *range(queued))
    typo = await host.start(readings.store, filters=["s/l"])
    await idle(broker)
    assert list(problems(broker)) == kinds
    host = await restart_with(broker, typo)
    await runs(broker, typo)
    assert list(problems(broker)) == kinds
    await typo.stop()
    await runs(broker, await host.start(readings.store, filters=["s/1"]))
    await look(broker)
    assert (readings.stored, problems(broker)) == (list(range(queued)), {})


async def test_a_mistyped_replacement_is_reported_and_keeps_the_old_filter(broker, host):
    readings = Readings()
    typo = await narrow_canary(broker, readings, ["s/#", "n/#"])
    for number in 1, 2:
        await publish(broker, number, topic=b"m/1")
        await idle(broker)
        assert "['n/#'] have matched no message" in problems(broker)["handler_rejects"]
        await after(broker, DEPLOY_S + 1)
        session_filters = broker.core.inline.open[CLIENT_ID]._peer.filters
        await until(lambda change=session_filters: not change._kept)
    await typo.stop()
    await runs(broker, await host.start(readings.store, filters=BOTH))
    (letter,) = await dead_letters(broker)
    assert (readings.stored, letter.message.payload) == ([1], b"2")
    assert "reissue" in problems(broker)["handler_fails"]


async def test_a_narrower_filter_that_has_matched_is_not_suspected(broker, host):
    await (await host.start(print)).stop()
    await publish(broker, 1)
    await publish(broker, 2, topic=b"s/2")
    await runs(broker, await host.start(print, filters=["s/1"]))
    assert (len(await dead_letters(broker)), problems(broker)) == (1, {})


@pytest.mark.parametrize("is_wanted", [True, False])
async def test_messages_without_room_are_a_loss_once_wanted_also_after_a_restart(is_wanted):
    async with running(max_dead_letters=10) as broker:
        readings = Readings()
        canary = await narrow_canary(broker, readings)
        await publish(broker, *range(20), topic=b"m/1")
        await idle(broker)
        host = await restart_with(broker, canary)
        await runs(broker, canary)
        assert await after(broker, 10) == {}
        if not is_wanted:
            await after(broker, 3600)
            await until(lambda: not has_filter(broker))
        await canary.stop()
        await runs(broker, await host.start(readings.store, filters=BOTH))
        assert ("handler_gap" in await after(broker, 0)) == is_wanted
        assert readings.stored == list(range(9))


async def test_the_messages_of_an_ended_filter_make_room_for_other_dead_letters():
    async with running(max_dead_letters=10) as broker:
        host = Host.of(broker)
        await (await host.start(print, filters=BOTH)).stop()
        await host.start(Readings().store, filters=ONE, reject_on=ValueError)
        await publish(broker, *range(9), topic=b"m/1")
        await idle(broker)
        await after(broker, DEPLOY_S)
        await publish(broker, "bad")
        await idle(broker)
        await after(broker, 0)
        await host.attachments.handlers["app"]._keeper._clearing.wait()
        assert [one.message.payload for one in await dead_letters(broker)] == [b"bad"]


async def test_a_replica_without_its_database_passes_the_handler_to_another_host(broker, host):
    cut_off, healthy = Readings(), Readings()
    cut_off.is_down = True
    for readings, on in (cut_off, WEB), (healthy, OTHER), (cut_off, WEB):
        await host.start(readings.store, on=on, wait_on=ConnectionError)
    await publish(broker, 1, 2)
    await until(lambda: row_of(broker)["state"] == "waiting")
    await after(broker, DEPLOY_S)
    await until(lambda: healthy.stored == [1, 2])
    assert row_of(broker)["why"].endswith(f"the calls of process {PID} on web have failed")
    assert events(broker, "handler_left")[0].endswith("its calls have failed for 30 s.")


async def test_the_first_election_is_stored_at_once(broker, host, monkeypatch):
    async def slow_load(memory):
        await broker.settled()
        await load(memory)

    load = HandlerMemory.load
    monkeypatch.setattr(HandlerMemory, "load", slow_load)
    await host.start(print)
    await publish(broker, 1)
    assert len(await broker.store.states_page(b"\x00attached-turns")) == 1


async def test_the_event_says_why_a_process_has_left(broker, host):
    await (await host.start(print)).stop()
    await kill(await host.start(print))
    await until(lambda: len(events(broker, "handler_left")) == 2)
    await host.start(print)
    host.attachments._programs[-1].link.silent_s = SILENCE_S
    await host.attachments.look()
    await until(lambda: len(events(broker, "handler_left")) == 3)
    causes = [
        re.search("stopped|without a stop|frozen", one) for one in events(broker, "handler_left")
    ]
    assert [one[0] for one in causes] == ["stopped", "without a stop", "frozen"]


async def test_each_process_has_its_own_time_and_a_restart_keeps_the_hosts(broker, host):
    await (await host.start(print, on=OTHER)).stop()
    for absent_s in 1, 1, DEPLOY_S + 1:
        await until(lambda: not row_of(broker)["pid"])
        await after(broker, absent_s)
        await runs(broker, program := await host.start(print, on=WEB))
        assert row_of(broker)["since_ms"] == broker.clock.now_ms()
        await program.stop()
    host = await restart(broker)
    await host.start(print, on=WEB)
    assert [one["host"] for one in row_of(broker)["turns"]] == ["web", "web", "other"]
