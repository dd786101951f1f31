"""Quick clicks on the dashboard count, and the rest of a double click does not."""

import asyncio

import pytest
from selenium.webdriver.common.keys import Keys

from broker_ext.admin.cached import CachedAnswer
from storage.api import Entry
from storage.api.outbox import Failure
from storage.commit.queues import Producer, Worker
from tests.broker_ext.admin.dashboard import QUESTION, visited
from tests.broker_ext.admin.steps import dead_letter

pytestmark = pytest.mark.campaign

LETTERS = "section:has(#letters)"
TAP = """
    const [x, y, after_ms] = arguments;
    const event = new MouseEvent(
        "click", { bubbles: true, cancelable: true, detail: 1, clientX: x, clientY: y },
    );
    Object.defineProperty(event, "timeStamp", { value: (window.firstTap ??= 1e9) + after_ms });
    const target = document.elementFromPoint(x, y);
    target.dispatchEvent(event);
    return target.innerText;
"""
"""Taps at a point. The time is given, so that a slow machine makes the same double tap."""
CENTRE = """
    const { x, y, width, height } = arguments[0].getBoundingClientRect();
    return [x + width / 2, y + height / 2];
"""


async def claimed_topics(broker):
    claimed = await Worker(broker.core.committer, b"erp").claim(limit=100)
    return [one.message.topic for one in claimed.messages]


async def test_quick_clicks_in_different_rows_send_those_rows(broker, tmp_path, chromium):
    in_rows = """
        const rows = document.querySelectorAll("section:has(#letters) tbody tr");
        for (const row of [rows[0], rows[1], rows[3]]) {
            const button = row.querySelector("button:not(.plain)");
            const { x: clientX, y: clientY } = button.getBoundingClientRect();
            const click = { bubbles: true, cancelable: true, detail: 1, clientX, clientY };
            button.dispatchEvent(new MouseEvent("click", click));
        }
    """
    for topic in (b"a", b"b", b"c", b"d"):
        await dead_letter(broker, topic)
    async with visited(broker, tmp_path, chromium, "/#letters") as (page, _):
        await page.lists(["d", "c", "b", "a"], LETTERS)
        await page.script(in_rows)
        await page.lists(["b"], LETTERS)
    assert sorted(await claimed_topics(broker)) == [b"a", b"c", b"d"]


async def test_all_letters_are_sent_again_in_order_except_expired_ones(broker, tmp_path, chromium):
    committer, topics = broker.core.committer, [b"order/%d" % number for number in range(25)]
    producer, worker = Producer(committer, b"erp"), Worker(committer, b"erp")
    await producer.enqueue(Entry(0, b"late", b"1", 1, expires_ms=broker.clock.now_ms() + 1000))
    for topic in topics:
        await producer.enqueue(Entry(0, topic, b"1", 1))
    for message in reversed((await worker.claim(limit=100)).messages):
        broker.clock.advance(ms=1)
        await worker.failed(message, Failure.REJECTED)
    broker.clock.advance(ms=1000)
    async with visited(broker, tmp_path, chromium, "/#letters") as (page, _):
        await page.act("Send all again")
        await page.shows("Send 26 dead letters for erp again?", QUESTION)
        await page.act("Send all again", QUESTION)
        await page.shows("Queued 25 of 26 again: 25 waiting. Skipped 1 as expired or superseded.")
        await page.lists(["late"], LETTERS)
    assert await claimed_topics(broker) == topics


async def test_the_count_of_letters_follows_the_list(broker, tmp_path, chromium, monkeypatch):
    await dead_letter(broker, b"a")
    async with visited(broker, tmp_path, chromium, "/#letters") as (page, _):
        await page.shows("· 1", LETTERS)
        monkeypatch.setattr(CachedAnswer, "get", lambda *_: asyncio.sleep(0))  # the updates lag
        await page.act("Send all again")
        await page.act("Send all again", QUESTION)
        await page.shows("There are none.", LETTERS)
        assert "· 0" in await page.text(LETTERS)


async def test_a_letter_that_fails_again_stays_in_a_long_list(broker, tmp_path, chromium):
    topics = [f"order/{number}" for number in range(25)]
    for topic in topics:
        await dead_letter(broker, topic.encode())
    worker = Worker(broker.core.committer, b"erp")
    async with visited(broker, tmp_path, chromium, "/#letters") as (page, _):
        await page.act("Send again")
        await page.lists(topics[23:3:-1], LETTERS)
        (message,) = (await worker.claim()).messages
        await worker.failed(message, Failure.REJECTED)
        await page.lists(topics[24:4:-1], LETTERS)
        await page.act("Delete")
        await page.act("Delete", QUESTION)
        await page.lists(topics[23:3:-1], LETTERS)


async def test_a_double_click_dismisses_one_password(broker, tmp_path, chromium):
    async with visited(broker, tmp_path, chromium, "/#users") as (page, _):
        for user in ("user1", "user2"):
            await page.type("name", user)
            await page.shows(f"password of {user}")
        point = await page.script(CENTRE, await page.control("Dismiss"))
        await page.script(TAP, *point, 0)
        await page.lacks("password of user2")
        point = await page.script(CENTRE, await page.control("Dismiss"))
        assert await page.script(TAP, *point, 200) == "Dismiss"
        assert "password of user1" in await page.text("main")
        await page.script(TAP, *point, 1000)
        await page.lacks("password of user1")


async def test_a_double_tap_on_the_close_button_does_not_lock(broker, tmp_path, phone):
    await broker.offline_session(b"pump", b"a")
    async with visited(broker, tmp_path, phone, "/#session/pump") as (page, _):
        await page.shows("resumes", "dialog[open]")
        point = await page.script(CENTRE, await page.control("\N{MULTIPLICATION SIGN}"))
        await page.script(TAP, *point, 0)
        await page.comes_true("!document.querySelector('dialog')")
        assert await page.script(TAP, *point, 200) == "Lock"
        assert "Admin token required" not in await page.text("body")


async def test_newer_keeps_the_focus_at_the_newest_message(broker, tmp_path, chromium):
    await broker.offline_session(b"pump", b"cmd")
    await (await broker.connect(clean=True)).deliver(b"cmd", b"first", b"last")
    async with visited(broker, tmp_path, chromium, "/#session/pump") as (page, _):
        await page.click("Payload")
        await page.script("arguments[0].focus()", await page.control("Newer"))
        await page.press(Keys.ENTER)
        await page.shows("last", "pre")
        await page.press(Keys.ENTER)
        assert await page.script("return document.activeElement.matches('button:focus')")
        assert await page.script("return document.activeElement.innerText") == "Newer"
        assert "2 of the oldest 2" in await page.text("dialog.payload")
