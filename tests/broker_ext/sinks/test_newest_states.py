"""A webhook repeats the newest state even if it is no longer in memory."""

import pytest

from broker_ext.sinks.newest_states import COPIES, NewestStates
from storage.api.outbox import Drop, Reissue
from tests.broker_ext.sinks.receiver import Answer
from tests.broker_ext.sinks.steps import (
    after_pauses,
    backlog,
    dead_letters,
    done,
    drained,
    publish,
    run_for,
    sink,
)
from tests.broker_ext.sinks.webhooks import bodies, hook, with_endpoint
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


async def pass_a_failed_will(broker, receiver, birth=b"online", qos=1):
    await publish(broker, b"offline", retain=True)
    await publish(broker, birth, qos=qos, retain=True)
    await until(lambda: sink(broker).metrics.done == 1)
    await run_for(broker, 0)
    assert bodies(receiver) == [b"offline", birth]


async def empty_the_outbox(broker):
    async def is_empty():
        await run_for(broker, 20, step_s=20)
        queue = await backlog(broker)
        return not (queue.waiting or queue.claimed)

    await until(is_empty)


async def stored_copies(broker):
    await broker.restart()
    return len(COPIES.among(broker.core.opened.states))


@pytest.mark.parametrize("how", ["restart", "crash_and_restart"])
@pytest.mark.parametrize("option", [None, True])
@pytest.mark.parametrize("qos", [0, pytest.param(1, marks=pytest.mark.main_path)])
async def test_a_retry_after_a_restart_is_followed_by_the_newest_state(qos, option, how):
    async with with_endpoint(Answer(500), qos0=option, body="json") as (broker, receiver):
        await publish(broker, b"offline", retain=True)
        await publish(broker, b"online", qos=qos, retain=True)
        await until(lambda: sink(broker).metrics.done == 1)
        await run_for(broker, 0)
        await getattr(broker, how)()
        await empty_the_outbox(broker)
        will, birth, *later = bodies(receiver)
        assert later == [will, birth]  # the bodies include the id and the time
        assert b"online" in birth


@pytest.mark.parametrize("birth", [b"online", b""])
async def test_a_dead_letter_is_followed_by_the_newest_state_after_a_restart(backend, birth):
    async with with_endpoint(Answer(400), backend=backend) as (broker, receiver):
        await pass_a_failed_will(broker, receiver, b"first")
        await broker.restart()
        await publish(broker, birth, retain=True)
        await done(broker, 2)
        for _ in range(3):
            await broker.core.sinks.sweep()
        await broker.restart()
        (letter,) = await dead_letters(broker)
        await broker.core.committer.apply(Reissue(letter.id, broker.clock.now_ms(), b"alice"))
        await empty_the_outbox(broker)
        assert bodies(receiver)[2:] == [birth, b"offline", birth]
        assert receiver.requests[4].event_id.startswith(receiver.requests[2].event_id + "~")


async def test_each_repeat_has_an_id_that_the_endpoint_has_not_seen():
    async with with_endpoint(Answer(400), Answer(400), body="json") as (broker, receiver):
        await publish(broker, b"1", b"2", b"3", retain=True)
        await done(broker, 1)
        await run_for(broker, 0)
        for letter in await dead_letters(broker):
            await broker.core.committer.apply(Reissue(letter.id, broker.clock.now_ms(), b"alice"))
            await empty_the_outbox(broker)
        newest = receiver.requests[2::2]
        assert len({one.body for one in newest}) == 1  # with the message's own id
        assert len({one.event_id for one in newest}) == 3


async def test_the_newest_state_is_repeated_although_a_later_dead_letter_is_rejected_again():
    async with with_endpoint() as (broker, receiver):
        rejected = {b"offline", b"garbled"}
        receiver.decide = lambda one: Answer(400 if one.body in rejected else 204)
        await publish(broker, b"offline", b"garbled", b"online", retain=True)
        await done(broker, 1)
        await run_for(broker, 0)
        rejected.remove(b"offline")
        for letter in await dead_letters(broker):
            await broker.core.committer.apply(Reissue(letter.id, broker.clock.now_ms(), b"alice"))
        await empty_the_outbox(broker)
        assert bodies(receiver)[3:] == [b"offline", b"garbled", b"online"]


async def test_a_repeat_that_fails_after_a_rejected_state_is_retried_with_its_id():
    answers = map(Answer, (500, 500, 204, 204, 400, 500, 400))
    async with with_endpoint(*answers) as (broker, receiver):
        await publish(broker, b"1", b"2", b"3", retain=True)
        await done(broker, 1)
        await empty_the_outbox(broker)
        assert len(receiver.requests) == 8
        failed, last = receiver.requests[5], receiver.requests[7]
        assert (last.body, last.event_id) == (b"3", failed.event_id)
        assert len(await dead_letters(broker)) == 1


@pytest.mark.parametrize("sweeps", [0, 3])
async def test_a_start_does_not_read_a_large_outbox_and_still_repeats(monkeypatch, sweeps):
    monkeypatch.setattr("broker_ext.sinks.newest_states.LOADED_MAX", 0)
    async with with_endpoint(Answer(400)) as (broker, receiver):
        await publish(broker, b"offline", retain=True)
        (letter,) = await until(lambda: dead_letters(broker))
        with monkeypatch.context() as start:
            start.delattr(NewestStates, "_needed")
            await broker.restart()
        for _ in range(sweeps):
            await broker.core.sinks.sweep()
        await publish(broker, b"online", retain=True)
        await publish(broker, b"other", topic=b"alerts/other", retain=True)
        await done(broker, 2)
        assert await stored_copies(broker) == (1 if sweeps else 2)
        await broker.core.committer.apply(Reissue(letter.id, broker.clock.now_ms(), b"alice"))
        await empty_the_outbox(broker)
        assert bodies(receiver)[3:] == [b"offline", b"online"]


async def test_a_client_ends_with_its_newest_event_after_a_restart():
    options = {"settings": {"events": True}, "filters": ("$events/+/meter",)}
    async with with_endpoint(Answer(500), **options) as (broker, receiver):
        client = await broker.connect(b"meter", clean=True)
        await receiver.count(1)
        await client.close()
        await done(broker, 1)
        await broker.restart()
        await empty_the_outbox(broker)
        kinds = [one.topic.split("/")[1] for one in receiver.requests]
        assert kinds == 2 * ["connected", "disconnected"]


async def test_a_state_that_the_cache_has_dropped_is_repeated(monkeypatch):
    monkeypatch.setattr("broker_ext.sinks.newest_states.NEWEST_BYTES_MAX", 1)
    async with with_endpoint(Answer(500)) as (broker, receiver):
        await pass_a_failed_will(broker, receiver)
        await publish(broker, b"other", topic=b"alerts/other", retain=True)
        await done(broker, 2)
        assert list(sink(broker).dispatcher.newest._cache) == [b"alerts/other"]
        await empty_the_outbox(broker)
        assert bodies(receiver)[3:] == [b"offline", b"online"]


async def test_a_repeat_that_has_failed_survives_a_restart():
    async with with_endpoint(Answer(500), Answer(), Answer(), Answer(500)) as (broker, receiver):
        await pass_a_failed_will(broker, receiver)
        await after_pauses(broker, lambda: len(receiver.requests) == 4)
        await broker.restart()
        await empty_the_outbox(broker)
        assert bodies(receiver) == 3 * [b"offline", b"online"]


async def test_a_state_that_passes_a_paused_backlog_is_repeated_after_a_restart():
    async with with_endpoint() as (broker, receiver):
        receiver.decide = lambda one: Answer(500 if one.body == b"bad" else 204)
        await publish(broker, *20 * [b"bad"], topic=b"alerts/bad")
        await until(lambda: sink(broker).dispatcher.policy.is_failing)
        await publish(broker, b"offline", retain=True)
        await publish(broker, b"online", qos=0, retain=True)
        await receiver.until(lambda _: b"online" in bodies(receiver))
        await broker.restart()
        receiver.decide = None
        await empty_the_outbox(broker)
        states = [body for body in bodies(receiver) if body != b"bad"]
        assert states == [b"online", b"offline", b"online"]


async def test_a_renamed_webhook_keeps_its_newest_states():
    async with with_endpoint(Answer(500)) as (broker, receiver):
        await pass_a_failed_will(broker, receiver)
        await broker.restart(sinks=hook(receiver, name="renamed"))
        await broker.restart(sinks=hook(receiver))
        await empty_the_outbox(broker)
        assert bodies(receiver) == 2 * [b"offline", b"online"]
        assert await stored_copies(broker) == 1


async def test_states_that_pass_no_older_state_are_not_stored():
    async with with_endpoint(Answer(400)) as (broker, _):
        await publish(broker, b"bad", topic=b"alerts/bad", retain=True)
        await publish(broker, b"offline", b"online", retain=True)
        await done(broker, 2)
        assert await stored_copies(broker) == 0


@pytest.mark.parametrize("is_removed", [False, True])
async def test_a_copy_is_deleted_after_the_older_state(is_removed):
    async with with_endpoint(Answer(400)) as (broker, receiver):
        await pass_a_failed_will(broker, receiver)
        (letter,) = await dead_letters(broker)
        if is_removed:
            await broker.restart(sinks=())
        assert await stored_copies(broker) == 1
        await broker.core.committer.apply(Drop(letter.id, broker.clock.now_ms(), b"alice"))
        for _ in range(2):
            await broker.core.sinks.sweep()
        await drained(broker)
        await broker.restart()
        assert await stored_copies(broker) == 0
