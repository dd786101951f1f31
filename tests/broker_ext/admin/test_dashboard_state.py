"""The dashboard says "ok" only when that is true, in a real Chromium."""

import asyncio

import pytest

from broker_ext.config.bridges import BRIDGE_PREFIX
from storage.api import LostBacklog
from tests.broker_ext.admin.all_shards.fleet import fleet_in
from tests.broker_ext.admin.dashboard import AwaitedPage, Page, link_to, visited
from tests.broker_ext.admin.fake_cluster import OWNER, STANDBY, FakeCluster
from tests.broker_ext.admin.steps import delay_operation
from tests.broker_ext.sinks.receiver import Answer, answering
from tests.broker_ext.sinks.steps import publish
from tests.broker_ext.sinks.webhooks import hook
from tests.support.mqtt import running
from tests.support.retention import run_retention

pytestmark = pytest.mark.campaign

TRACE = "section:has(#message)"


@pytest.fixture(autouse=True)
def _quick_updates(monkeypatch):
    monkeypatch.setattr("broker_ext.admin.updates.EVERY_S", 0.2)


async def test_a_webhook_that_answers_500_to_its_only_message_is_failing(tmp_path, chromium):
    async with answering(Answer(500)) as receiver, running(sinks=hook(receiver)) as broker:
        await publish(broker, b"1")
        async with visited(broker, tmp_path, chromium, "/#sinks") as (page, _):
            await page.shows("alerts cannot deliver: 1 message queued.", ".verdict.loss")
            ((*_, state),) = await page.rows("section:has(#sinks)")
            assert state.startswith("failing for ")
            assert "500" in state


async def test_a_webhook_that_rejects_every_message_says_so(tmp_path, chromium):
    async with answering() as receiver, running(sinks=hook(receiver)) as broker:
        receiver.default = Answer(400)
        await publish(broker, *[b"1"] * 31)
        async with visited(broker, tmp_path, chromium, "/#sinks") as (page, _):
            await page.shows("failing: 20 of its last 20 messages failed (HTTP 400).", ".verdict")


async def test_a_backlog_of_a_group_and_a_denied_publish_are_shown(broker, tmp_path, chromium):
    await broker.offline_session(b"worker", b"$share/pool/jobs")
    for number in range(40):
        await broker.offline_session(b"device-%d" % number, b"a")
    await publish(broker, *[b"1"] * 37, topic=b"jobs")
    broker.slow = True  # the hooks check the topics of publishers
    (await broker.connect(b"intruder", clean=True)).publish(b"forbidden/door", b"1", qos=0)
    async with visited(broker, tmp_path, chromium) as (page, _):
        await page.shows("largest backlog: $share/pool/jobs", ".need")
        await page.shows("No backlog is at risk", ".need")
        await page.click("$share/pool/jobs")
        ((_, members, backlog, *_),) = await page.rows("section:has(#groups)")
        assert (members, backlog) == ("0 online, 1 persistent", "37")
        await page.shows("device-39")
        await page.comes_true("groups.getBoundingClientRect().bottom < innerHeight && scrollY > 0")
        await page.click("Events")
        await page.shows("forbidden/door", "section:has(#events)")


async def test_a_present_risk_comes_first_and_each_loss_has_fitting_words(tmp_path, chromium):
    async with running(max_held_messages=10) as broker:
        now_ms = broker.clock.now_ms()
        lost = LostBacklog(
            BRIDGE_PREFIX + b"hub", now_ms, "skipped", 410, "remote-session-lost", 0, 0
        )
        broker.core.losses.record(lost)
        async with visited(broker, tmp_path, chromium) as (page, _):
            await page.shows("hub may have lost messages.", ".verdict.loss")
            await broker.offline_session(b"old", b"a")
            await broker.offline_session(b"pump", b"p")
            await publish(broker, *[b"1"] * 11, topic=b"a")
            await publish(broker, *[b"1"] * 9, topic=b"p")
            await run_retention(broker.core)
            await page.shows("old lost messages.", ".also.loss")
            await page.shows("pump at risk", ".verdict.loss")
            await page.shows("is reset", "section:has(#sessions)")
            await broker.connect(b"old")
            await page.shows("was reset", "section:has(#sessions)")
            await page.click("old")
            await page.shows("was reset before this connection", "dialog[open]")
            assert "On reconnect" not in await page.text("dialog[open]")


async def test_a_nearly_idle_history_has_no_forecast(tmp_path, chromium):
    async with running(max_bytes=1 << 30) as broker:
        await broker.offline_session(b"pump", b"p")
        await broker.core._sample()
        await publish(broker, b"x" * 1000, topic=b"p")
        await broker.core._sample()
        broker.clock.advance(ms=400_000)
        await broker.core._sample()
        assert broker.core.hour.growth > 0
        async with visited(broker, tmp_path, chromium) as (page, _):
            await page.shows("of 1.1 GB", ".facts")
            assert "full in" not in await page.text(".facts")


async def test_a_retained_message_and_a_topic_of_digits_can_be_traced(broker, tmp_path, chromium):
    await broker.offline_session(b"pump", b"12345", b"1")
    publisher = await broker.connect(b"lamp", clean=True)
    publisher.publish(b"state", b"on", qos=0, retain=True)
    for topic in (b"12345", b"1"):
        await publisher.deliver(topic, b"x")
    async with visited(broker, tmp_path, chromium, "/#messages") as (page, _):
        await page.type("what", "state ")
        await page.shows("retained", TRACE)
        assert "offset 0" not in await page.text(TRACE)
        await page.type("what", "12345")
        await page.shows("offset 1", TRACE)
        await page.type("what", "1")
        await page.shows("12345", f"{TRACE} strong")
        await page.click("Trace the topic 1 instead")
        await page.shows("offset 2", TRACE)
        await page.type("what", "77")
        await page.shows("As an offset: there is no message 77 yet", TRACE)
        await page.shows("As a topic: the history has no message of '77'", TRACE)


async def test_a_standby_warns_first_when_its_owner_or_nats_is_gone(broker, tmp_path, chromium):
    servers = (await FakeCluster().servers())[:1]
    cluster = broker.core.cluster = FakeCluster()
    cluster.name, cluster.servers = "site-2", lambda: asyncio.sleep(0, list(servers))
    broker.core.is_loaded = False
    async with visited(broker, tmp_path, chromium) as (page, _):
        await page.shows("Standby. site-1 owns the sessions.", ".need")
        cluster.known = [OWNER._replace(role="away"), STANDBY]
        await page.shows("Cluster: ", ".verdict:is(.loss, .warning)")
        cluster.known = [OWNER, STANDBY]
        servers.clear()
        await page.shows("NATS", ".verdict:is(.loss, .warning)")


async def test_a_killed_shard_is_down_in_its_row_and_in_the_headline(tmp_path, chromium):
    page = AwaitedPage(Page(chromium))
    async with fleet_in(tmp_path) as fleet:
        await asyncio.to_thread(chromium.get, link_to(fleet.view.url, fleet.token))
        await page.shows("No backlog is at risk.", ".verdict")
        await fleet.controls[1].stop()  # the other shards have not missed it yet
        fleet.view.note_restart("shard 1", "it was killed")
        await page.shows("Shard 1 is down.", ".verdict.loss")
        assert [row[1] for row in await page.rows("section:has(#shards)")] == ["up", "down", "up"]
        await page.click("Events")
        await page.shows("The supervisor restarts shard 1: it was killed.", "main")
        await asyncio.to_thread(chromium.get, "about:blank")


async def test_an_incomplete_answer_is_not_shown_as_empty(tmp_path, chromium):
    page = AwaitedPage(Page(chromium))
    async with fleet_in(tmp_path) as fleet:
        await fleet.take_down(0)
        await asyncio.to_thread(chromium.get, link_to(fleet.view.url, fleet.token))
        for section in ("problems", "sessions", "groups", "handlers", "sinks", "losses", "letters"):
            await page.go(f"#{section}")
            await page.shows("no answer from shard 0", f"section:has(#{section})")
            await page.lacks("Loading")
            assert "There are none" not in await page.text("main")
        await asyncio.to_thread(chromium.get, "about:blank")


async def test_a_list_that_refreshes_slowly_shows_its_age(broker, tmp_path, chromium, monkeypatch):
    await broker.offline_session(b"pump", b"p")
    async with visited(broker, tmp_path, chromium, "/#sessions") as (page, _):
        await page.shows("pump")
        delay_operation(monkeypatch, "sessions", 0.4)
        await page.click("Backlog")
        await page.shows("Rows as of")
        await broker.offline_session(b"valve", b"v")
        await page.click("Refresh")
        await page.shows("valve")


async def test_drops_count_messages_and_a_trace_refuses_wildcards(broker, tmp_path, chromium):
    broker.core.metrics.dropped_session_ended = 9
    async with visited(broker, tmp_path, chromium, "/#losses") as (page, _):
        await page.shows("session ended: 9 messages")
        await page.click("Messages")
        await page.type("what", "dev/#")
        await page.shows("wildcards are not accepted", TRACE)
