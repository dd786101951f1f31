"""The backlog, the state and the dead letters of a handler, as operators see them."""

import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from broker_ext.admin import metrics
from broker_ext.admin.health import Health
from broker_ext.admin.outbox import outbox_backlog
from broker_ext.admin.problems import problems
from broker_ext.admin.session_changes import forget
from broker_ext.admin.sessions import session
from storage.api import Entry
from storage.api.outbox import Failure
from storage.commit.queues import Producer, Worker
from tests.broker_ext.admin.control_socket import command, controlled
from tests.broker_ext.admin.handler_steps import APP, Application
from tests.broker_ext.admin.steps import outcomes, samples, traced
from tests.broker_ext.inline.programs import publish
from tests.support.mqtt import running
from tests.support.waiting import until


@pytest.mark.parametrize(
    ("name", "failed"),
    [("app", 0), ("app", 2), ("x" * 248, 2)],
    ids=["no retries", "retries", "long name"],
)
async def test_each_report_has_the_whole_backlog(broker, name, failed):
    core, client_id = broker.core, f"$inline/{name}"
    program = await Application(broker).start(name)
    await publish(broker, 1, *["n/a"] * failed)
    await program.idle()
    program.may_return.clear()
    await publish(broker, *range(5))
    stopped = SimpleNamespace(store=core.store, committer=core.committer, destinations=dict)
    described = await session(core, client_id=client_id)
    (deleted,) = (await forget(core, client_id=client_id, dry_run=True))["sessions"]
    queues = await outbox_backlog(core) + await outbox_backlog(stopped)
    program.may_return.set()
    assert [(one["backlog"], one["waiting"]) for one in queues] == [(5 + failed, failed)] * 2
    assert described["waits"] == deleted["waits"] == 5 + failed
    assert described.get("retrying", 0) == failed


async def test_scrapes_reuse_the_count_of_a_large_backlog_and_not_the_state(broker, monkeypatch):
    monkeypatch.setattr(metrics, "LARGE_BACKLOG", 3)
    scrapes = metrics.BrokerScrapes(broker.core, list, Health(broker.core, Path(), lambda: True))

    async def scraped():
        text = (await scrapes.answer(""))[0].decode()
        pattern = r"^amqtt_durable_handler_(?:handled_total|backlog_messages)\S* (\d+)"
        return [int(value) for value in re.findall(pattern, text, re.MULTILINE)]

    program = await Application(broker).start()
    program.may_return.clear()
    await publish(broker, 1, 2)
    assert await scraped() == [0, 2]
    await publish(broker, *range(4))
    assert await scraped() == [0, 6]
    program.may_return.set()
    await program.idle(after_ms=int(metrics.LARGE_BACKLOG_REUSE_S * 1000))
    assert await scraped() == [6, 6]
    await program.idle(after_ms=int(metrics.LARGE_BACKLOG_REUSE_S * 1000) + 1)
    assert await scraped() == [6, 0]
    await scrapes.stop()


async def test_a_handler_that_drops_qos0_is_not_advised_to_have_a_persistent_session():
    async with running(max_queued_bytes=1000) as broker:
        program = await Application(broker).start()
        program.may_return.clear()
        await publish(broker, *["1" * 500] * 300, qos=0)
        rows = (await problems(broker.core))["problems"]
        program.may_return.set()
    (text,) = (row["text"] for row in rows if row["kind"] == "queue_full")
    assert "persistent session" not in text
    assert all(remedy in text for remedy in ("QoS 1", "batch", "max_queued_bytes"))


@pytest.mark.parametrize("is_outage", [False, True], ids=["slow", "outage"])
async def test_queued_qos0_messages_are_part_of_the_backlog(durable_broker, is_outage):
    broker = durable_broker
    program = await Application(broker).start(wait_on=ValueError)
    if not is_outage:
        program.may_return.clear()
    await publish(broker, "n/a")
    await until(lambda: program.calls)
    await publish(broker, *range(300), qos=0)
    (queue,) = await outbox_backlog(broker.core)
    described = await session(broker.core, client_id=APP)
    assert queue["backlog"] == described["waits"] == 301
    if is_outage:  # only then are the messages stored
        for offset in (2, 301):
            assert outcomes(await traced(broker, offset=offset)) == {APP: "waits"}
    program.is_corrected = True
    program.may_return.set()
    await program.idle()
    (queue,) = await outbox_backlog(broker.core)
    assert (queue["backlog"], len(program.stored)) == (0, 301)


async def reported(broker, folder):
    """The state of the check ``handlers``, and the handler's state in the metrics."""
    await broker.core.handlers.look()
    _, health = await Health(broker.core, folder, lambda: True).ready()
    (check,) = (one["state"] for one in health["checks"] if one["name"] == "handlers")
    measured = await samples(broker)
    (state,) = (key[2] for key in measured if key[0] == "handler_state" and measured[key])
    return check, state


async def test_many_rejects_are_reported_and_one_reject_is_only_counted(broker, tmp_path):
    program = await Application(broker).start()
    assert (await samples(broker))["handler_dead_total", "app"] == 0
    await publish(broker, 1, "bad", 2)
    await program.idle()
    assert await reported(broker, tmp_path) == ("ok", "working")
    await publish(broker, *["bad"] * 30)
    await program.idle()
    assert await reported(broker, tmp_path) == ("warning", "working")
    await publish(broker, "n/a")
    await program.idle()
    assert (await samples(broker))["handler_retrying_messages", "app"] == 1
    await program.idle(after_ms=10_000)
    measured = await samples(broker)
    assert measured["handler_handled_total", "app"] == 2
    assert measured["handler_dead_total", "app"] == 32


async def test_a_handler_is_reported_while_it_is_minutes_behind(broker, tmp_path):
    program = await Application(broker).start(timeout=3600)
    program.may_return.clear()
    await publish(broker, *range(5))
    assert await reported(broker, tmp_path) == ("ok", "working")
    broker.clock.advance(ms=180_000)
    assert await reported(broker, tmp_path) == ("warning", "behind")
    measured = await samples(broker)
    assert measured["handler_lag_seconds", "app"] == 180
    assert measured["handler_backlog_messages", "app"] == 5
    async with controlled(broker, tmp_path):
        top = (await command(tmp_path, "top", "--once")).output
        assert "behind" in (await command(tmp_path, "outbox", "backlog")).output
    assert "handler app has 5 queued: behind" in top
    assert "for sinks" not in top
    program.may_return.set()
    await program.idle()
    assert await reported(broker, tmp_path) == ("ok", "working")


@pytest.mark.parametrize("qos", [0, 1])
async def test_all_dead_letters_of_a_handler_are_reissued_as_they_arrived(broker, tmp_path, qos):
    payloads = ["n/a 1", "bad 2", "n/a 3", "bad 4"]  # the rejected messages fail first
    program = await Application(broker).start()
    await publish(broker, *payloads, qos=qos)
    await program.idle()
    await program.idle(after_ms=10_000)
    program.is_corrected = True
    async with controlled(broker, tmp_path):
        await command(tmp_path, "outbox", "reissue", "--all", APP)
    await program.idle()
    assert program.stored == payloads


async def test_other_queues_also_keep_the_order_through_several_reissues(broker, tmp_path):
    producer, worker = (kind(broker.core.committer, b"erp") for kind in (Producer, Worker))
    payloads = [b"%d" % number for number in range(12)]
    for payload in payloads:
        await producer.enqueue(Entry(0, b"a", payload, 1))

    async def fail_newest_first():
        for one in reversed((await worker.claim()).messages):
            broker.clock.advance(ms=1)
            await worker.failed(one, Failure.REJECTED)

    async with controlled(broker, tmp_path):
        await fail_newest_first()
        await command(tmp_path, "outbox", "reissue", "1")
        await fail_newest_first()
        await command(tmp_path, "outbox", "reissue", "--all", "erp")
    assert [one.message.payload for one in (await worker.claim()).messages] == payloads


@pytest.mark.parametrize(
    ("payloads", "state"),
    [
        (["n/a"], "retrying"),
        (["n/a", 1], "retrying"),
        ([1, "n/a", "n/a"], "retrying"),
        ([1, "n/a", "n/a", "n/a"], "failing"),
        ([1, "n/a", "n/a", "n/a", 1], "failing"),
        ([1, "n/a", "n/a", "n/a", *[1] * 5], "retrying"),
        (["bad"] * 3, "working"),  # reject() without a reason
    ],
)
async def test_a_handler_is_failing_if_most_recent_calls_fail(broker, payloads, state):
    program = await Application(broker).start()
    await publish(broker, *payloads)
    await program.idle()
    (queue,) = await outbox_backlog(broker.core)
    assert queue["handler"]["state"] == state


async def test_a_faulty_sensor_does_not_make_a_handler_failing(broker):
    program = await Application(broker).start()
    for _ in range(6):
        await publish(broker, "n/a", topic=b"s/faulty")
        await publish(broker, 1, 2)
    await program.idle()
    (queue,) = await outbox_backlog(broker.core)
    assert queue["handler"]["state"] == "retrying"
