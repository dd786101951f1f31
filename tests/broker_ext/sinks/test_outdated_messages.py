"""Outbox messages that expire, are superseded, or are retried after a restore.

An outbox message is superseded by a newer message with the same ``supersede_key``. ``answering``
runs the HTTP endpoint of a webhook. ``done`` waits until the sink has delivered a number of
messages.
"""

import asyncio
import json

import pytest
from typer.testing import CliRunner

from broker_ext.admin.outbox import outbox_reissue, outbox_show
from broker_ext.cli.outbox import app
from broker_ext.config.sinks import WebhookSettings
from storage.api import Entry
from storage.api.outbox import FAILED_ATTEMPTS_KEPT, Failure, Purge, State
from storage.commit.queues import Producer, Worker
from tests.broker_ext.sinks.receiver import Answer, answering
from tests.broker_ext.sinks.steps import advance, done, message, publish, sink
from tests.storage.harness import BACKENDS
from tests.support.mqtt import running
from tests.support.waiting import until


def hook(receiver, **options):
    return (WebhookSettings(name="alerts", filters=("alerts/#",), url=receiver.url, **options),)


async def enqueue(broker, expires_ms=0, **options):
    entry = Entry(0, b"door", b"unlock", 1, expires_ms=expires_ms)
    return (await Producer(broker.core.committer, b"app").enqueue(entry, **options)).id


async def attempt(broker, failure, **options):
    """Claim the only due message, and report the result."""
    worker = Worker(broker.core.committer, b"app")
    (claimed,) = (await worker.claim()).messages
    await (worker.failed(claimed, failure, **options) if failure else worker.done(claimed))


async def dead_letter(broker, **options):
    number = await enqueue(broker, **options)
    await attempt(broker, Failure.REJECTED)
    return number


async def test_reissue_of_all_skips_outdated_letters_and_naming_one_warns(tmp_path):
    backend = BACKENDS["sqlite"](tmp_path)
    async with running(backend) as broker:
        now_ms = broker.clock.now_ms()
        expired = await dead_letter(broker, expires_ms=now_ms + 1000)
        superseded = await dead_letter(broker, supersede_key=b"front")
        await enqueue(broker, supersede_key=b"front")
        await attempt(broker, Failure.NONE)
        assert (await broker.core.committer.apply(Purge(now_ms + 1, 0, 10))).messages == 1
        broker.clock.advance(ms=2000)
        # This commit also stores the advanced clock, so the commands below see the expiry.
        valid = await dead_letter(broker, supersede_key=b"back")

    async def outbox(*words):
        arguments = [*map(str, words), "--data", str(tmp_path / "sqlite")]
        result = await asyncio.to_thread(CliRunner().invoke, app, arguments)
        assert result.exit_code == 0, result.output
        return result.output

    answer = json.loads(await outbox("reissue", "--all", "app", "--json"))
    assert [one["message_id"] for one in answer["reissued"]] == [valid]
    assert [one["message_id"] for one in answer["skipped"]] == [expired, superseded]
    assert "failed attempt 20" in await outbox("show", expired)  # "20" begins the attempt's date
    for number, why in ((expired, "expired"), (superseded, "superseded")):
        assert f"{number} is skipped: it is {why}" in await outbox("reissue", "--all", "app")
        assert f"warning: message {number} is {why}" in await outbox("reissue", number)


@pytest.mark.parametrize("is_delivered", [False, True])
async def test_the_reissue_of_an_older_letter_does_not_block_the_newer(backend, is_delivered):
    async with running(backend) as broker:
        older, newer = [await dead_letter(broker, supersede_key=b"front") for _ in range(2)]
        await outbox_reissue(broker.core, message_id=older, actor="test")
        if is_delivered:
            await attempt(broker, Failure.NONE)
        await outbox_reissue(broker.core, message_id=newer, actor="test", skip_outdated=True)
        (claimed,) = (await Worker(broker.core.committer, b"app").claim()).messages
        assert claimed.reissue_of == newer


async def test_an_expired_message_is_erased_without_a_worker(backend):
    async with running(backend) as broker:
        now_ms = broker.clock.now_ms()
        numbers = [await enqueue(broker, at_ms) for at_ms in (now_ms + 1000, now_ms + 1001, 0)]
        await advance(broker, ms=1000)
        found = [await message(broker, number) for number in numbers]
        assert [one.state for one in found] == [State.EXPIRED, State.WAITING, State.WAITING]
        assert found[0].message is None


async def test_a_retry_that_expires_makes_room_for_the_next_message():
    async with (
        answering(Answer(500)) as receiver,
        running(sinks=hook(receiver, retry=(1800,), outstanding=1)) as broker,
    ):
        await publish(broker, b"expires", expires_ms=broker.clock.now_ms() + 1000)
        await until(lambda: sink(broker).metrics.retried)
        await publish(broker, b"next")
        await advance(broker, ms=1000)
        await done(broker, 1)
        assert broker.core.router.metrics.expired_messages == 1


async def test_a_retry_time_in_the_past_falls_back_to_the_schedule():
    """The first delay of the schedule is 5 s, which jitter can shorten to 4.5 s."""
    async with running() as broker:
        number = await enqueue(broker)
        await attempt(broker, Failure.THROTTLED, retry_at_ms=broker.clock.wall_ms() - 1000)
        assert (await message(broker, number)).due_ms >= broker.clock.now_ms() + 4500


async def test_a_dead_letter_shows_its_last_attempts(backend):
    async with running(backend) as broker:
        number, expected = await enqueue(broker, attempts_max=0), []
        for failure in (*[Failure.THROTTLED] * FAILED_ATTEMPTS_KEPT, Failure.REJECTED):
            broker.clock.advance(ms=3_600_000)
            await attempt(broker, failure)
            expected.append({"at_ms": broker.clock.now_ms(), "failure": failure.name.lower()})
        shown = await outbox_show(broker.core, message_id=number)
        assert shown["failed_attempts"] == expected[1:]


@pytest.mark.parametrize("qos", [0, 1])
async def test_a_retry_and_a_reissue_keep_their_webhook_id_in_a_new_generation(backend, qos):
    async with (
        answering(Answer(500), Answer(400)) as receiver,
        running(backend, sinks=hook(receiver, qos0=True)) as broker,
    ):
        await until(lambda: sink(broker).cursor.live)
        await publish(broker, b"old", qos=qos)
        await until(lambda: sink(broker).metrics.retried)
        await broker.stop()
        backend.back_up()
        backend.restore()
        await broker.start()
        await advance(broker, ms=6000)
        await until(lambda: sink(broker).metrics.dead)
        await outbox_reissue(broker.core, message_id=1, actor="test")
        await done(broker, 1)
        await publish(broker, b"new")
        first, retry, reissue, new = [one.event_id for one in await receiver.count(4)]
        assert first == retry == reissue
        assert new.startswith(broker.core.ids.epoch)
        assert not first.startswith(broker.core.ids.epoch)
