"""The dashboard's lists stay current, in a real Chromium."""

import asyncio

import pytest

from broker_ext.admin.operations import Operations
from storage.api.outbox import Failure
from storage.commit.queues import Worker
from tests.broker_ext.admin.dashboard import visited
from tests.broker_ext.admin.steps import dead_letter

pytestmark = pytest.mark.campaign

SESSIONS = "section:has(#sessions)"
RETAINED = "section:has(#retained)"
LETTERS = "section:has(#letters)"
NO_ANSWER = "The broker is not responding."


async def test_search_results_follow_the_sessions(broker, tmp_path, chromium):
    for client_id in (b"pump-1", b"pump-2", b"pump-3", b"valve"):
        await broker.offline_session(client_id, b"cmd/" + client_id)
    await (await broker.connect(b"p", clean=True)).deliver(b"cmd/pump-1", b"1", b"2")
    async with visited(broker, tmp_path, chromium, "/#sessions") as (page, operator):
        await page.type("search", "pump")
        await page.lists(["pump-1", "pump-2", "pump-3"], SESSIONS)
        _, state, _, backlog, *_ = (await page.rows(SESSIONS))[0]
        assert (state.split()[0], backlog) == ("offline", "2")
        await (await broker.connect(b"pump-1")).payloads(2)
        await operator.call("forget", client_id="pump-2")
        await (await broker.connect(b"pump-3", clean=True)).disconnect()
        await page.lists(["pump-1"], SESSIONS)
        _, state, _, backlog, *_ = (await page.rows(SESSIONS))[0]
        assert (state, backlog) == ("online", "")


async def test_a_refresh_keeps_added_rows_the_scroll_position_and_the_focus(
    broker, tmp_path, chromium
):
    names = [f"device-{number:02}" for number in range(60)]
    for name in names:
        await broker.offline_session(name.encode(), name.encode())
    async with visited(broker, tmp_path, chromium, "/#sessions") as (page, operator):
        await page.click("Show more")
        await page.lists(names, SESSIONS)
        await page.script("arguments[0].focus()", await page.control("device-40"))
        # The browser adjusts scrollY if the line with the rows' age comes or goes above them.
        on_screen = "return document.activeElement.getBoundingClientRect().top"
        position = await page.script(on_screen)
        await operator.call("forget", client_id="device-55")
        await page.lacks("device-55", SESSIONS)
        assert await page.script(on_screen) == pytest.approx(position, abs=1)
        assert await page.script("return scrollY") > 0
        assert len(await page.rows(SESSIONS)) == 59

        await page.script("arguments[0].click()", await page.control("State"))
        await page.comes_true("document.querySelector('[aria-sort=ascending]')")
        await broker.connect(b"device-40")  # its row moves to the top
        await page.shows("device-40", "tbody tr")
        assert await page.script("return document.activeElement.innerText") == "device-40"
        await page.script("arguments[0].click()", await page.control("State"))
        await page.lacks("device-40", "tbody tr")  # and to the bottom
        assert await page.script("return document.activeElement.innerText") == "device-40"


async def test_filtered_retained_messages_follow_the_broker(broker, tmp_path, chromium):
    publisher = await broker.connect(b"p", clean=True)
    for topic in (b"door/1", b"lamp/1"):
        publisher.publish(topic, b"1", qos=0, retain=True)
    async with visited(broker, tmp_path, chromium, "/#messages") as (page, _):
        await page.lists(["door/1", "lamp/1"], RETAINED)
        await page.type("filter", "door/#")
        await page.lists(["door/1"], RETAINED)
        publisher.publish(b"door/1", b"", qos=0, retain=True)
        publisher.publish(b"door/2", b"1", qos=0, retain=True)
        await page.lists(["door/2"], RETAINED)


async def test_lists_keep_their_rows_through_a_restart_and_recover(broker, tmp_path, chromium):
    for client_id in (b"pump", b"valve"):
        await broker.offline_session(client_id, b"a")
    async with visited(broker, tmp_path, chromium, "/#sessions") as (page, operator):
        await page.lists(["pump", "valve"], SESSIONS)
        await operator.listener.stop()
        await page.shows(NO_ANSWER, SESSIONS)
        await page.lists(["pump", "valve"], SESSIONS)
        await page.type("search", "val")
        await page.lists([], SESSIONS)  # the old rows would pass for the result
        operator.listener.start()
        await page.lists(["valve"], SESSIONS)
        assert await page.script("return document.activeElement.value") == "val"

        await operator.listener.stop()
        await page.click("Users")
        await page.shows(NO_ANSWER, "section:has(#users)")
        operator.listener.start()
        await page.lists(["alice", "bob"], "section:has(#users)")
        await page.lacks(NO_ANSWER)


async def test_all_dead_letters_and_events_can_be_reached(broker, tmp_path, chromium):
    topics = [f"order/{number}" for number in range(31)]
    for topic in topics:
        await dead_letter(broker, topic.encode())
    for number in range(60):
        await broker.connect(b"device-%02d" % number)
    async with visited(broker, tmp_path, chromium, "/#letters") as (page, _):
        await page.click("Show more")
        await page.lists(topics[::-1], LETTERS)
        await page.lacks("Show more")
        await page.click("Events")
        await page.shows("device-59 connected", "li")
        assert "device-00" not in await page.text("main")
        await page.click("Show more")
        await page.shows("device-00 connected", "li:last-child")
        assert await page.script("return document.querySelectorAll('main li').length") == 60


async def test_a_dead_letter_that_fails_again_is_listed_again(broker, tmp_path, chromium):
    for topic in (b"first", b"second"):
        await dead_letter(broker, topic)
    worker = Worker(broker.core.committer, b"erp")
    async with visited(broker, tmp_path, chromium, "/#letters") as (page, _):
        await page.act("Send again")
        await page.lists(["first"], LETTERS)
        (message,) = (await worker.claim()).messages
        await worker.failed(message, Failure.REJECTED)
        await page.lists(["second", "first"], LETTERS)
    (record,) = await broker.store.outbox.audit(0, 10)
    assert record.actor == b"the page"


@pytest.mark.nightly
async def test_a_slow_list_is_refreshed_rarely_and_a_hidden_tab_asks_for_nothing(
    broker, tmp_path, chromium, monkeypatch
):
    """The broker notes when each request for the users begins and ends."""
    loop, answer, spans = asyncio.get_running_loop(), Operations.answer, asyncio.Queue()

    async def slowly(self, name, *arguments):
        if name == "users":
            begun = loop.time()
            await asyncio.sleep(0.15)
            spans.put_nowait((begun, loop.time()))
        return await answer(self, name, *arguments)

    monkeypatch.setattr(Operations, "answer", slowly)
    async with visited(broker, tmp_path, chromium, "/#users") as (page, _):
        (_, ended), (begun, _) = await spans.get(), await spans.get()
        assert begun - ended >= 20 * 0.15
        dashboard = chromium.current_window_handle
        await asyncio.to_thread(chromium.switch_to.new_window, "tab")
        try:
            await asyncio.sleep(5)
            assert spans.empty()
        finally:
            await asyncio.to_thread(chromium.close)
            await asyncio.to_thread(chromium.switch_to.window, dashboard)
        await asyncio.wait_for(spans.get(), 30)
        await page.lists(["alice", "bob"], "main")
