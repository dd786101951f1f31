"""The dashboard follows what changes while the operator looks, types or waits, in Chromium."""

import asyncio

import pytest

from broker_ext.admin.operations import Operations
from tests.broker_ext.admin.dashboard import QUESTION, visited
from tests.broker_ext.admin.handler_steps import Application
from tests.broker_ext.admin.steps import dead_letter, delay_operation
from tests.broker_ext.inline import programs
from tests.support.mqtt import running
from tests.support.retention import run_retention

pytestmark = pytest.mark.campaign

TRACE = "section:has(#message)"
SESSIONS = "section:has(#sessions)"
ENTER = "\n"
IS_IN_ITS_BOX = """(() => {
    const [box, secret] = [".outcome", ".secret"].map(
        (one) => document.querySelector(one).getBoundingClientRect());
    return box.top <= secret.top && secret.bottom <= box.bottom + 1;
})()"""


@pytest.fixture(autouse=True)
def _quick_updates(monkeypatch):
    monkeypatch.setattr("broker_ext.admin.updates.EVERY_S", 0.2)


async def test_a_link_traces_the_newest_message_each_time(broker, tmp_path, chromium):
    await broker.offline_session(b"pump", b"cmd/1")
    publisher = await broker.connect(clean=True)
    await publisher.deliver(b"cmd/1", b"open")
    async with visited(broker, tmp_path, chromium, "/#session/pump") as (page, _):
        await page.click("cmd/1")
        await page.shows("pump\tqueued", TRACE)
        pump = await broker.connect(b"pump")
        await pump.payloads(1)
        await pump.disconnect()
        await page.shows("pump\tdelivered", TRACE)
        await publisher.deliver(b"cmd/1", b"close")
        await page.click("pump", TRACE)
        await page.click("cmd/1", "dialog")
        await page.shows("offset 2", TRACE)
        await page.shows("pump\tqueued", TRACE)


async def test_trace_it_finds_each_message_that_a_shard_has_published(broker, tmp_path, chromium):
    """With shards, the link has no offset, so it is the same for each message."""
    as_shard = """
        const near = fetch;
        fetch = async (path, options) => {
            const response = await near(path, options);
            if (path !== "api/publish") return response;
            return Response.json({ result: { ...(await response.json()).result, shard: 0 } });
        };
    """
    await broker.offline_session(b"pump", b"cmd")
    async with visited(broker, tmp_path, chromium, "/#messages") as (page, _):
        await page.script(as_shard)
        for offset in (1, 2):
            await page.type("topic", "cmd")
            await broker.turns(lambda: broker.core.committer.head == offset)  # noqa: B023
            await page.click("Trace it")
            await page.shows(f"offset {offset}", TRACE)
            assert await page.script("return location.hash") == "#message/cmd"


async def test_a_trace_that_refreshes_slowly_shows_its_age(broker, tmp_path, chromium, monkeypatch):
    await broker.offline_session(b"pump", b"cmd")
    await (await broker.connect(clean=True)).deliver(b"cmd", b"open")
    delay_operation(monkeypatch, "trace", 0.4)
    async with visited(broker, tmp_path, chromium, "/#message/cmd") as (page, _):
        await page.shows("Outcomes as of ", TRACE)
        pump = await broker.connect(b"pump")
        await pump.payloads(1)
        await pump.disconnect()
        await page.click("Refresh", TRACE)
        await page.shows("pump\tdelivered", TRACE)
        assert "as of" not in await page.text(TRACE)


async def test_delete_asks_once_more_if_the_backlog_has_grown(broker, tmp_path, chromium):
    await broker.offline_session(b"pump", b"cmd")
    publisher = await broker.connect(clean=True)
    async with visited(broker, tmp_path, chromium, "/#session/pump") as (page, _):
        await page.act("Delete")
        await page.shows("0 queued messages", QUESTION)
        await publisher.deliver(b"cmd", *[b"1"] * 40)
        await page.act("Delete", QUESTION)
        await page.shows("40 queued messages", QUESTION)
        await page.shows("Messages that arrive until you confirm will be lost too.", QUESTION)
        assert len((await broker.snapshot(b"pump")).subscriptions) == 1
        await publisher.deliver(b"cmd", b"steady traffic")
        await page.act("Delete", QUESTION)
        await broker.turns(lambda: broker.core.losses.recent)
    assert [loss.messages for loss in broker.core.losses.recent] == [41]


async def test_the_queue_of_a_clean_session_is_listed_and_named_before_a_disconnect(
    broker, tmp_path, chromium
):
    await broker.subscriber(b"panel", b"a", clean=True)
    publisher = await broker.connect(b"sensor", clean=True)
    await publisher.deliver(b"a", *[b"1"] * 250)
    async with visited(broker, tmp_path, chromium, "/#sessions") as (page, _):
        rows = await page.rows(SESSIONS)
        assert {row[0]: row[3] for row in rows} == {"panel": "250", "sensor": ""}
        await page.click("panel", SESSIONS)
        await page.act("Disconnect")
        await page.shows("250 queued messages and 1 subscription will be lost.", QUESTION)
        await publisher.deliver(b"a", b"1")
        await page.act("Disconnect", QUESTION)
        await page.shows("251 queued messages", QUESTION)


async def test_a_failing_handler_comes_before_the_earlier_loss_of_another(tmp_path, chromium):
    async with running(max_held_messages=3) as broker:
        await programs.create(broker, ["old/#"])
        await (await broker.connect(clean=True)).deliver(b"old/1", b"1", b"2", b"3", b"4")
        await run_retention(broker.core)
        await programs.add(broker, programs.Readings().store, filters=["old/#"])
        await programs.idle(broker)
        program = await Application(broker).start("new")
        await (await broker.connect(clean=True)).deliver(b"s/1", b"n/a")
        await program.idle(after_ms=1000)
        await run_retention(broker.core)
        async with visited(broker, tmp_path, chromium) as (page, _):
            await page.shows("new has failed to handle messages.", ".verdict")
            await page.shows("app lost messages.", ".need")
            assert "$inline/" not in await page.text(".need")
            assert "missed" not in await page.text(".need")
            kinds = [row[1] for row in await page.rows("section:has(#problems)")]
            assert kinds.index("handler fails") < kinds.index("handler gap")
            await page.shows("new\tworking, with retries", "section:has(#handlers)")


async def test_a_new_password_is_scrolled_into_its_box(broker, tmp_path, chromium):
    async with visited(broker, tmp_path, chromium, "/#users") as (page, _):
        for name in [*"abcdef", "long" * 500]:
            await page.script("document.querySelector('.outcome')?.scrollTo(0, 1000)")
            await page.script("arguments[0].value = arguments[1]", await page.field("name"), name)
            await page.act("Add with a generated password")
            await page.shows(f"The password of {name} ", ".outcome p")
            await page.comes_true(IS_IN_ITS_BOX)


async def test_a_refused_user_name_stays_in_its_field(broker, tmp_path, chromium):
    typed = "document.querySelector('[name=name]').value"
    async with visited(broker, tmp_path, chromium, "/#users") as (page, _):
        await page.type("name", "pump:7")
        await page.comes_true("document.querySelector('.outcome .loss')")
        await page.comes_true(f"{typed} === 'pump:7'")
        await page.type("name", "pump-7")
        await page.shows("The password of pump-7")
        assert await page.script(f"return {typed}") == ""


async def test_a_part_of_a_user_name_finds_its_sessions(broker, tmp_path, chromium):
    for client_id, user in ((b"pump", b"Plant-North"), (b"valve", b"plant-south")):
        await broker.offline_session(client_id, b"a")
        await broker.core.assign(client_id, user)
    async with visited(broker, tmp_path, chromium, "/#sessions") as (page, _):
        await page.lists(["pump", "valve"], SESSIONS)
        await page.fill("user", "north")
        await page.lists(["pump"], SESSIONS)


async def test_enter_on_a_link_to_the_sessions_keeps_the_focus(broker, tmp_path, chromium):
    for number in range(10):
        await broker.offline_session(b"pump-%d" % number, b"a")
    async with visited(broker, tmp_path, chromium) as (page, _):
        for link, focused in (("Sessions", "nav a[aria-current=page]"), ("All sessions", "h2")):
            await page.go("#overview")
            await page.shows("All sessions")
            await page.script("arguments[0].focus()", await page.control(link))
            await page.press(ENTER)
            await page.comes_true("document.querySelector('main.sessions')")
            await page.comes_true(f"document.activeElement.matches('{focused}')")


async def test_the_progress_of_resending_outlasts_its_view_and_its_list(
    broker, tmp_path, chromium, monkeypatch
):
    answer, turns = Operations.answer, asyncio.Semaphore(1)

    async def in_turns(self, name, *arguments):
        if name == "outbox_reissue_many":
            await turns.acquire()
        return await answer(self, name, *arguments)

    monkeypatch.setattr(Operations, "answer", in_turns)
    for _ in range(201):
        await dead_letter(broker, b"a")
    async with visited(broker, tmp_path, chromium, "/#letters") as (page, _):
        await page.act("Send all again")
        await page.act("Send all again", QUESTION)
        await page.shows("Queued 100 of 201 again")
        await page.click("Events")
        turns.release()
        await page.shows("Dead letters for erp: Queued 200 of 201 again", "main.events")
        await page.click("Delivery")
        await page.shows("Queued 200 of 201 again", "main.delivery")
        await page.comes_true("document.querySelector('.queue [aria-disabled=true]')")
        turns.release()
        await page.shows("Dead letters for erp: Queued 201 of 201", "section:has(#letters)")


async def test_a_mistyped_topic_of_a_deleted_message_is_not_delivered(broker, tmp_path, chromium):
    pump = await broker.subscriber(b"pump", b"cmd/#")
    await (await broker.connect(clean=True)).deliver(b"cmd/pump", b"open")
    await pump.payloads(1)
    await pump.disconnect()
    broker.clock.advance(ms=60_000)
    await run_retention(broker.core)
    async with visited(broker, tmp_path, chromium, "/#messages") as (page, _):
        await page.type("what", "1")
        await page.type("its_topic", "cmd/pmup")
        await page.shows("The topic cannot be checked", TRACE)
        await page.shows("pump\tdelivered or given up", TRACE)
        await page.type("its_topic", "cmd/pump")
        await page.shows("pump\tdelivered\t", TRACE)
        assert "cannot be checked" not in await page.text(TRACE)


async def test_a_reset_and_a_huge_number_are_explained_in_plain_words(tmp_path, chromium):
    async with running(max_held_messages=2) as broker:
        await broker.offline_session(b"pump", b"a")
        await (await broker.connect(clean=True)).deliver(b"a", b"1", b"2", b"3")
        await run_retention(broker.core)
        async with visited(broker, tmp_path, chromium, "/#losses") as (page, _):
            await page.shows("it was reset, because its backlog exceeded max_held_messages")
            await page.click("Events")
            await page.shows("The session of pump was reset, because ")
            await page.click("Messages")
            await page.type("what", "9" * 25)
            await page.shows("the history has no message of '999", TRACE)
            assert "As an offset" not in await page.text(TRACE)
