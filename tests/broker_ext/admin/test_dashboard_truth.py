"""What the dashboard says is true and current, in a real Chromium."""

import pytest
from aiohttp import web

from broker_ext.admin.routes import Routes
from broker_ext.config.bridges import BRIDGE_PREFIX
from storage.api import Entry
from storage.api.outbox import Enqueue, Failure
from storage.commit.queues import Worker
from tests.broker_ext.admin.dashboard import QUESTION, visited
from tests.broker_ext.admin.fake_cluster import OWNER, STANDBY, FakeCluster
from tests.broker_ext.admin.steps import delay_operation
from tests.support.mqtt import running
from tests.support.retention import run_retention

pytestmark = pytest.mark.campaign

TRACE = "section:has(#message)"
SESSIONS = "section:has(#sessions)"


@pytest.fixture(autouse=True)
def _quick_updates(monkeypatch):
    monkeypatch.setattr("broker_ext.admin.updates.EVERY_S", 0.2)


async def test_present_trouble_comes_before_an_old_loss_on_every_view(tmp_path, chromium):
    async with running(max_held_messages=2, max_queued_bytes=3000) as broker:
        publisher = await broker.connect(clean=True)
        await broker.offline_session(b"old", b"a")
        await publisher.deliver(b"a", b"1", b"2", b"3")
        await run_retention(broker.core)
        async with visited(broker, tmp_path, chromium, "/#users") as (page, _):
            await page.shows("old lost messages.", ".verdict")
            assert "more" not in await page.text(".need")
            await broker.subscriber(b"panel", (b"t", 0), clean=True)
            broker.session(b"panel").peer.pause_writing()
            await publisher.deliver(b"t", *[b"1" * 1000] * 5, qos=0)
            for view in ("Sessions", "Messages", "Delivery", "Events", "Users"):
                await page.click(view)
                await page.shows("panel loses messages to a full queue.", ".verdict")
                await page.shows("and 1 more", ".need")
            broker.core.cluster = FakeCluster(OWNER, STANDBY._replace(role="away"))
            await page.shows("no other node could take over", ".verdict")
            await page.click("and 3 more")  # the NATS servers, the full queue and the loss
            await page.shows("old lost messages.", ".overview .also:last-child")
            broker.core.cluster = None
            broker.session(b"panel").peer.resume_writing()


async def test_the_node_that_took_over_warns_of_the_dead_owner(broker, tmp_path, chromium):
    dead = STANDBY._replace(node="site-3", role="away")
    broker.core.cluster = FakeCluster(OWNER, STANDBY, dead)
    async with visited(broker, tmp_path, chromium, "/#nodes") as (page, _):
        await page.shows("site-2 could take over; offline: site-3.", ".verdict.warning")


async def test_each_webhook_has_its_own_events(broker, tmp_path, chromium):
    for kind in ("sink_paused", "sink_resumed"):
        for name in "abc":
            broker.core.events.add(kind, sink=name, to="erp", why="HTTP 500")
    async with visited(broker, tmp_path, chromium, "/#events") as (page, _):
        for name in "abc":
            await page.shows(f"Sink {name} cannot deliver to erp")
            await page.shows(f"Sink {name} delivers to erp again")


async def test_a_trace_follows_its_message_until_it_is_delivered(broker, tmp_path, chromium):
    await broker.offline_session(b"pump", b"cmd")
    await broker.offline_session(b"logger", b"noise")
    publisher = await broker.connect(clean=True)
    await publisher.deliver(b"noise", *[b"1"] * 1289)
    await broker.core.forget(b"logger")
    await publisher.deliver(b"cmd", b"open")
    async with visited(broker, tmp_path, chromium, "/#messages") as (page, _):
        await page.type("what", "1,290")
        await page.shows("pump\tqueued", TRACE)
        await publisher.deliver(b"cmd", b"a newer message")
        pump = await broker.connect(b"pump")
        await pump.payloads(2)
        await pump.disconnect()
        await page.shows("pump\tdelivered", TRACE)
        await page.shows("offset 1,290", TRACE)
        broker.clock.advance(ms=60_000)
        await run_retention(broker.core)
        await page.click("Trace")
        await page.shows("no longer stored", TRACE)
        await page.shows("pump\tdelivered", TRACE)

        await page.type("what", "1291")
        await page.shows("name its topic, too", TRACE)
        await page.type("its_topic", "cmd")
        await page.shows("offset 1,291", TRACE)
        await page.shows("pump\tdelivered", TRACE)


async def test_deleting_a_clean_session_names_what_is_lost(broker, tmp_path, chromium):
    await broker.subscriber(b"panel", b"a", b"b", clean=True)
    await (await broker.connect(clean=True)).deliver(b"a", b"1", b"2", b"3")
    async with visited(broker, tmp_path, chromium, "/#session/panel") as (page, _):
        await page.act("Delete")
        await page.shows("3 queued messages and 2 subscriptions will be lost.", QUESTION)


async def test_a_qos_0_subscriber_and_a_dollar_topic_are_not_denied(broker, tmp_path, chromium):
    await broker.offline_session(b"pump", (b"$app/conf", 0))
    async with visited(broker, tmp_path, chromium, "/#messages") as (page, _):
        await page.script("arguments[0].click()", await page.field("retain"))
        await page.fill("payload", "1")
        await page.type("topic", "$app/conf")
        await page.shows("Published, but not queued", "section:has(#publish)")
        await page.shows("Nothing is queued for a QoS 0 subscription.", "section:has(#publish)")
        await page.lists(["$app/conf"], "section:has(#retained)")


async def test_a_change_whose_response_is_cut_may_have_been_carried_out(
    broker, tmp_path, chromium, monkeypatch
):
    operate = Routes._operate

    async def cut(self, request):
        response = await operate(self, request)
        if request.match_info["name"] not in {"publish", "user_change"}:
            return response
        begun = web.StreamResponse()
        await begun.prepare(request)
        request.transport.close()
        return begun

    monkeypatch.setattr(Routes, "_operate", cut)
    await broker.offline_session(b"pump", b"cmd")
    async with visited(broker, tmp_path, chromium, "/#messages") as (page, _):
        await page.fill("payload", "open")
        await page.type("topic", "cmd")
        await page.shows("it may have been carried out", "section:has(#publish)")
        assert await broker.history() == [b"open"]
        await page.click("Users")
        await page.act("New password")
        await page.act("New password", QUESTION)
        await page.shows("it may have been carried out. If so, nobody knows", ".outcome")


async def test_a_dead_letter_names_its_bridge(broker, tmp_path, chromium):
    committer, bridge = broker.core.committer, BRIDGE_PREFIX + b"hub"
    await committer.apply(Enqueue(b"$sessions", Entry(0, b"t", b"1", 1), 1, destination=bridge))
    worker = Worker(committer, b"$sessions")
    (message,) = (await worker.claim()).messages
    await worker.failed(message, Failure.REJECTED)
    async with visited(broker, tmp_path, chromium, "/#letters") as (page, _):
        ((_, receiver, *_),) = await page.rows("section:has(#letters)")
        assert receiver == "bridge hub"


async def test_a_deleted_session_leaves_a_slow_list_at_once(
    broker, tmp_path, chromium, monkeypatch
):
    """The list's pause becomes an hour, so only the deletion can end it."""
    longer_pauses = """
        const soon = setTimeout;
        setTimeout = (call, ms, ...rest) => soon(call, ms >= 20000 ? 3600000 : ms, ...rest);
    """
    for client_id in (b"pump", b"valve"):
        await broker.offline_session(client_id, b"a")
    delay_operation(monkeypatch, "sessions", 0.4)
    async with visited(broker, tmp_path, chromium, "/#events") as (page, _):
        await page.script(longer_pauses)
        await page.click("Sessions")
        await page.click("pump")
        await page.act("Delete")
        await page.act("Delete", QUESTION)
        await page.lists(["valve"], SESSIONS)


async def test_the_round_trip_does_not_count_as_the_work_of_the_broker(broker, tmp_path, chromium):
    """Each request takes 400 ms. As work, that would stretch the list's pause to 12 s."""
    far_away = """
        const [near, soon] = [fetch, setTimeout];
        fetch = (...given) => new Promise((done) => soon(() => done(near(...given)), 400));
        window.pauses = [];
        setTimeout = (call, ms, ...rest) => (pauses.push(ms), soon(call, ms, ...rest));
    """
    async with visited(broker, tmp_path, chromium, "/#sessions") as (page, _):
        await page.shows("There are none yet.")
        await page.click("Events")
        await page.script(far_away)
        await page.click("Users")
        await page.comes_true("pauses.filter((ms) => ms >= 2000 && ms < 12000).length >= 2")


async def test_a_long_topic_in_a_sentence_fits_a_phone(broker, tmp_path, phone):
    topic = "t" * 200
    await broker.offline_session(b"pump", topic.encode())
    await (await broker.connect(clean=True)).deliver(topic.encode(), b"1")
    async with visited(broker, tmp_path, phone, "/#messages") as (page, _):
        for field, typed, text in (
            ("filter", topic, "No retained message matches"),
            ("what", topic + "x", "the history has no message"),
            ("what", topic, "offset 1"),
        ):
            await page.type(field, typed)
            await page.shows(text)
            assert await page.script("return document.documentElement.scrollWidth") == 360
