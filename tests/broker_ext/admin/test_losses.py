"""Operators are warned before a loss, and can still see it afterwards.

A loss is the stored description of a backlog that was deleted, for example by a limit or an expiry.
A consumer is "at risk" if such a deletion is near. ``controlled`` serves the control socket,
through which commands reach the admin API.
"""

import asyncio
import socket
from contextlib import asynccontextmanager

import pytest

from broker_ext.admin.losses import losses
from broker_ext.admin.metrics import exposition
from broker_ext.admin.outbox import outbox_backlog
from broker_ext.admin.overview import groups, history
from broker_ext.admin.sessions import session, sessions
from broker_ext.config.bridges import BRIDGE_PREFIX
from broker_ext.config.sinks import WebhookSettings
from broker_ext.wire import Publish
from broker_ext.wire.properties import Property
from storage.api import LostBacklog
from tests.broker_ext.admin.control_socket import command, controlled
from tests.broker_ext.admin.dashboard import opened
from tests.broker_ext.admin.steps import outcomes, samples, traced
from tests.broker_ext.sessions.acl import HOUR_MS, Acl
from tests.broker_ext.sinks.steps import publish, sink
from tests.storage.harness import BACKENDS
from tests.support.mqtt import running
from tests.support.retention import run_retention
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


@pytest.fixture(params=BACKENDS)
def backend(request, tmp_path):
    return BACKENDS[request.param](tmp_path)


@asynccontextmanager
async def unreachable_webhook(backend=None, **settings):
    """A broker with 5,000 messages for a webhook whose port refuses connections."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{closed.getsockname()[1]}/"
        hook = WebhookSettings(name="alerts", filters=("alerts/#",), url=url, outstanding=100)
        async with running(backend, sinks=(hook,), **settings) as broker:
            await publish(broker, *[b"1"] * 5000)
            await until(lambda: sink(broker).trouble and sink(broker).metrics.fed == 100)
            yield broker


async def stop_counting(broker, monkeypatch):
    """Freeze the backlog counts. In a large fleet, the counts can be minutes old."""
    counted = await broker.core.retention.urgent()
    monkeypatch.setattr(broker.core.retention, "urgent", lambda: asyncio.sleep(0, counted))


@pytest.mark.main_path
async def test_a_backlog_near_its_limit_is_reported_before_a_larger_one(backend, tmp_path):
    async with running(backend, max_held_messages=100) as broker, controlled(broker, tmp_path):
        await broker.offline_session(b"camera", b"big")
        await broker.offline_session(b"pump", b"p")
        await publish(broker, b"x" * 100_000, topic=b"big")
        await publish(broker, *[b"1"] * 79, topic=b"p")
        assert (await losses(broker.core))["near_limit"] is None
        await publish(broker, *[b"1"] * 20, topic=b"p")
        printed = (await command(tmp_path, "history")).output
        assert "pump at risk: max_held_messages is at 99 of 100" in printed
        rows = (await sessions(broker.core))["sessions"]
        assert [row["near_limit"] for row in rows] == ["max_held_messages", ""]
        assert (await samples(broker))["session_limit_ratio",] == 0.99


@pytest.mark.main_path
@pytest.mark.parametrize(
    ("limit", "maximum"), [("max_held_bytes", 10**6), ("max_bytes", 1 << 20), ("max_messages", 10)]
)
async def test_every_other_limit_warns_too(limit, maximum):
    async with running(**{limit: maximum}) as broker:
        await broker.offline_session(b"pump", b"p")
        await publish(broker, *[b"x" * 100_000] * 9, topic=b"p")
        near = (await losses(broker.core))["near_limit"]
        assert (near["client_id"], near["limit"], near["maximum"]) == ("pump", limit, maximum)


async def test_a_reset_is_traced_and_outlives_a_crash(backend):
    async with running(backend, max_held_messages=3) as broker:
        await broker.offline_session(b"pump", b"p/#")
        await publish(broker, b"1", b"2", b"3", b"4", topic=b"p/1")
        for _ in range(2):  # the second run deletes the messages
            await run_retention(broker.core)
        assert (await losses(broker.core))["dropped"]["session_reset"] == 4
        await broker.crash_and_restart()
        report = await losses(broker.core)
        (loss,) = report["recent"]
        assert report["last"]["client_id"] == "pump"
        assert (loss["code"], loss["reason"], loss["messages"]) == (410, "max_held_messages", 4)
        row = await session(broker.core, client_id="pump")
        assert (row["now"]["reason"], row["losses"]) == ("max_held_messages", [loss])
        (fate,) = (await traced(broker, "p/1"))["subscribers"]
        assert (fate["outcome"], fate["why"]) == (
            "lost",
            "at position 0, it was reset, because its backlog exceeded max_held_messages",
        )

        client = await broker.subscriber(b"pump", b"p/#", version=5)
        told = client.connack.properties.get(Property.REASON_STRING)
        assert told == b"resume: 410 max_held_messages"
        await publish(broker, b"5", topic=b"p/1")
        assert (await traced(broker, "p/1", offset=4))["counts"] == {"lost": 1}
        assert (await traced(broker, "p/1"))["counts"] == {"under way": 1}


async def test_a_deleted_session_lost_only_what_was_queued(durable_broker):
    broker = durable_broker
    client = await broker.subscriber(b"pump", b"p")
    await publish(broker, b"1", topic=b"p")
    await client.publishes(1)
    await client.disconnect()
    await publish(broker, b"2", topic=b"p")
    await broker.core.forget(b"pump")
    assert outcomes(await traced(broker, offset=1)) == {"pump": "delivered"}
    assert outcomes(await traced(broker, offset=2)) == {"pump": "lost"}
    report = await losses(broker.core)
    assert (report["last"]["client_id"], report["dropped"]["session_ended"]) == ("", 1)


async def test_an_old_count_does_not_put_a_deleted_backlog_at_risk(monkeypatch):
    async with running(max_held_messages=100) as broker:
        await broker.offline_session(b"pump", b"p")
        await publish(broker, *[b"1"] * 99, topic=b"p")
        await stop_counting(broker, monkeypatch)
        broker.clock.advance(ms=1000)
        await broker.core.forget(b"pump")
        assert (await losses(broker.core))["near_limit"] is None
        row = await session(broker.core, client_id="pump")
        assert (row["waits"], row["user"]) == (0, "")


async def test_qos0_that_was_sent_live_is_not_traced_as_queued(durable_broker):
    broker = durable_broker
    await broker.offline_session(b"offline", b"p")
    client = await broker.subscriber(b"online", b"p")
    await publish(broker, b"1", topic=b"p", qos=0)
    await client.next(Publish)
    found = outcomes(await traced(broker, "p"))
    assert found == {"offline": "waits", "online": "delivered"}
    assert (await session(broker.core, client_id="online"))["lag"] == 0


async def test_an_expired_backlog_is_a_loss(durable_broker):
    broker = durable_broker
    for name in (b"pump", b"idle"):
        await (await broker.subscriber(name, name, version=5, expiry=60)).disconnect()
    await publish(broker, b"1", b"2", topic=b"pump")
    broker.clock.advance(ms=61_000)
    await broker.core._expire()
    report = await losses(broker.core)
    assert (report["last"]["client_id"], report["last"]["others"]) == ("pump", 0)
    assert report["dropped"]["session_expired"] == 2


async def test_a_skipped_message_stays_lost_when_the_session_has_moved_on(backend):
    async with running(backend, max_messages=1, on_history_pruned="skip") as broker:
        await broker.offline_session(b"pump", b"p")
        for payload in (b"1", b"2"):
            await publish(broker, payload, topic=b"p")
        await run_retention(broker.core)
        await broker.restart()  # or the message would come from memory
        client = await broker.connect(b"pump")
        await client.publishes(1)
        await client.disconnect()
        assert outcomes(await traced(broker, "p", offset=1)) == {"pump": "lost"}
        assert outcomes(await traced(broker, "p", offset=2)) == {"pump": "delivered or given up"}


async def test_a_denied_backlog_is_queued_then_lost(durable_broker, monkeypatch):
    broker, acl = durable_broker, Acl(durable_broker, monkeypatch)
    await broker.offline_session(b"c", b"a", b"b")
    await acl.publish(b"a", b"a", b"b")
    acl.denied = (b"a",)
    client = await broker.connect(b"c")
    await client.publishes(1)
    await client.quiet()
    assert outcomes(await traced(broker, "a")) == {"c": "waits"}
    assert outcomes(await traced(broker, "b")) == {"c": "delivered"}
    row = await session(broker.core, client_id="c")
    assert (row["waits"], row["loses_ms"]) == (2, broker.clock.now_ms() + HOUR_MS)
    await acl.wait(HOUR_MS)
    assert outcomes(await traced(broker, "a")) == {"c": "lost"}
    assert (await losses(broker.core))["dropped"]["forbidden"] == 2


async def test_a_trace_takes_the_newest_message_even_if_only_an_older_one_is_stored(durable_broker):
    broker = durable_broker
    slow = await broker.subscriber(b"slow", b"p")
    await publish(broker, b"never acknowledged", topic=b"p")
    await slow.next(Publish)
    await slow.unsubscribe(b"p")
    await broker.offline_session(b"pump", b"p")
    await publish(broker, b"2", topic=b"p")
    await broker.core.forget(b"pump")
    broker.clock.advance(ms=60_000)
    await run_retention(broker.core)
    found = await traced(broker, "p")
    assert (found["message"], outcomes(found)) == ({"offset": 2, "topic": "p"}, {"pump": "lost"})


async def test_a_shared_subscription_that_loses_messages_is_named(backend):
    async with running(backend, max_messages=2) as broker:
        await broker.offline_session(b"worker", b"$share/g/p")
        for _ in range(4):
            await publish(broker, b"1", topic=b"p")
        await run_retention(broker.core)
        assert (await losses(broker.core))["last"]["client_id"] == "$share/g/p"
        await broker.restart()
        worker = await broker.connect(b"worker")
        await worker.publishes(1)
        await worker.disconnect()
        assert (await losses(broker.core))["last"]["others"] == 0
        assert outcomes(await traced(broker, "p", offset=1)) == {"$share/g/p": "lost"}


async def test_an_unreachable_webhook_shows_its_whole_backlog(backend, tmp_path):
    async with unreachable_webhook(backend) as broker, controlled(broker, tmp_path):
        (queue,) = await outbox_backlog(broker.core)
        assert (queue["backlog"], queue["waiting"] + queue["claimed"]) == (5000, 100)
        found = await samples(broker)
        assert (found["sink_backlog_messages", "alerts"], found["sink_up", "alerts"]) == (5000, 0)
        assert "alerts  5000" in (await command(tmp_path, "outbox", "backlog")).output
        top = await command(tmp_path, "top", "--once")
        assert "sink alerts has 5,000 queued: failing" in top.output


async def test_a_sink_that_fills_the_history_is_at_risk_and_not_a_bystander():
    async with unreachable_webhook(max_messages=6000) as broker:
        await broker.offline_session(b"pump", b"p")
        await publish(broker, b"1", topic=b"p")
        near = (await losses(broker.core))["near_limit"]
        assert (near["client_id"], near["limit"], near["others"]) == ("alerts", "max_messages", 0)


async def test_the_dashboard_shows_risks_and_the_age_of_its_numbers(
    tmp_path, chromium, monkeypatch
):
    async with unreachable_webhook(max_held_messages=100) as broker:
        await broker.offline_session(b"pump", b"p")
        await publish(broker, *[b"1"] * 99, topic=b"p")
        await stop_counting(broker, monkeypatch)
        broker.clock.advance(ms=180_000)
        assert (await samples(broker))["session_backlog_age_seconds",] == 180
        async with opened(broker, tmp_path, chromium) as (page, _):
            for text, within in (
                ("at risk: max_held_messages is at 99 of 100.", ".verdict.loss"),
                ("cannot deliver: 5,000 messages queued.", ".also.loss"),
                ("Backlogs as of 3 min ago.", ".need"),
            ):
                await asyncio.to_thread(page.shows, text, within)
            await asyncio.to_thread(page.click, "Delivery")
            await asyncio.to_thread(page.shows, "failing for 3 min", "section:has(#sinks)")


async def test_metric_labels_are_printable_and_distinct(broker):
    for name in (b"a\x1b[2J\r", rb"a\x1b[2J\r", "ä\u2028".encode()):
        await broker.offline_session(name, b"p")
    await publish(broker, b"1", topic=b"p")
    text, _ = await exposition(broker.core, "", await broker.core.retention.urgent())
    assert text.decode().replace("\n", "").isprintable()
    labels = {key[1] for key in await samples(broker) if key[0] == "session_held_bytes"}
    assert labels == {r"a\x1b[2J\r", r"a\\x1b[2J\\r", r"ä\u2028"}


async def test_clean_starts_do_not_evict_a_reset(disk, monkeypatch):
    monkeypatch.setattr("storage.engine.consumers.losses.LOSSES_MAX", 2)
    monkeypatch.setattr("broker_ext.history.losses.LOSSES_MAX", 2)
    async with running(disk, max_held_messages=1) as broker:
        for name in (b"0", b"reset", b"1", b"2", b"reset too", b"3"):
            await broker.offline_session(name, b"alerts/#")
            await publish(broker, b"1", b"2")
            if name.startswith(b"reset"):
                broker.clock.advance(ms=60_000)
                await run_retention(broker.core)
            else:
                await broker.connect(name, clean=True)
        for _ in range(2):
            kept = [lost.client_id for lost in broker.core.losses.recent]
            assert kept == [b"reset", b"2", b"reset too", b"3"]
            await broker.restart()


async def test_a_present_risk_comes_before_an_old_loss(tmp_path):
    async with running(max_held_messages=10) as broker, controlled(broker, tmp_path):
        await broker.offline_session(b"old", b"a")
        await broker.offline_session(b"pump", b"p")
        await publish(broker, *[b"1"] * 11, topic=b"a")
        await run_retention(broker.core)
        await publish(broker, *[b"1"] * 9, topic=b"p")
        for name in (["history"], ["top", "--once"]):
            printed = (await command(tmp_path, *name)).output
            assert printed.index("pump at risk") < printed.index("old lost messages")


async def test_the_backlog_of_a_group_is_counted_like_that_of_a_session(backend, tmp_path):
    group = "$share/workers/jobs"
    async with running(backend, max_held_messages=40) as broker, controlled(broker, tmp_path):
        await broker.offline_session(b"worker", group.encode())
        await broker.offline_session(b"pump", b"p")
        await publish(broker, b"1", topic=b"p")
        await publish(broker, *[b"1"] * 37, topic=b"jobs")
        (row,) = (await groups(broker.core))["groups"]
        assert row["backlog"] == 37
        assert " 37 " in (await command(tmp_path, "groups")).output
        report = await losses(broker.core)
        assert (report["largest"], report["near_limit"]) == (group, None)
        listed = (await sessions(broker.core))["sessions"]
        assert [one["client_id"] for one in listed] == ["pump", "worker"]


@pytest.mark.parametrize("reason", ["remote-session-lost", "shard-given-up"])
async def test_a_possible_loss_is_not_reported_as_certain(broker, tmp_path, reason):
    def lose(name, reason):
        lost = LostBacklog(name, broker.clock.now_ms(), "skipped", 410, reason, 0, 0)
        broker.core.losses.record(lost)

    async with controlled(broker, tmp_path):
        lose(BRIDGE_PREFIX + b"hub", reason)
        assert "hub may have lost messages" in (await command(tmp_path, "history")).output
        lose(b"pump", "damaged")
        lose(BRIDGE_PREFIX + b"hub", reason)
        assert "pump lost messages" in (await command(tmp_path, "history")).output
        recent = (await losses(broker.core))["recent"]
        assert [row["is_certain"] for row in recent] == [False, True, False]


async def test_the_reset_of_an_online_client_is_in_the_past(tmp_path):
    async with running(max_held_messages=3) as broker, controlled(broker, tmp_path):
        await broker.offline_session(b"pump", b"p")
        await publish(broker, *[b"1"] * 4, topic=b"p")
        await run_retention(broker.core)
        printed = (await command(tmp_path, "sessions")).output
        assert "On reconnect the session is reset: " in printed
        await broker.connect(b"pump")  # a client that sends nothing after its CONNECT
        printed = (await command(tmp_path, "sessions")).output
        assert "The session was reset before this connection: " in printed
        assert "is reset" not in printed


@pytest.mark.parametrize(("max_bytes", "is_forecast"), [(1 << 20, True), (1 << 30, False)])
async def test_the_history_has_no_forecast_beyond_a_year(max_bytes, is_forecast):
    async with running(max_bytes=max_bytes) as broker:
        await broker.offline_session(b"pump", b"p")
        await broker.core._sample()
        await publish(broker, b"x" * 1000, topic=b"p")
        await broker.core._sample()
        broker.clock.advance(ms=400_000)
        await broker.core._sample()
        assert bool((await history(broker.core))["full_ms"]) == is_forecast
