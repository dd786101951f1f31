"""The dashboard, in a real Chromium."""

import asyncio
from pathlib import Path
from urllib.parse import quote

import pytest
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.remote.webdriver import WebDriver

from storage.api import Prune
from tests.broker_ext.admin.dashboard import EVIL, opened, visited
from tests.broker_ext.admin.fake_cluster import FakeCluster
from tests.broker_ext.admin.http_api import admin_listener_of
from tests.broker_ext.admin.steps import dead_letter
from tests.support.mqtt import Broker, running

pytestmark = pytest.mark.campaign


async def test_the_dashboard_shows_backlogs_and_traces_a_message(
    broker: Broker, tmp_path: Path, chromium: WebDriver
) -> None:
    await broker.offline_session(b"gateway-3", b"plant/#")
    await broker.subscriber(b"panel", b"plant/#")
    publisher = await broker.connect(b"sensor", clean=True)
    await publisher.deliver(b"plant/7/temp", b"1", b"2", b"3")
    await broker.core.committer.drain()
    async with opened(broker, tmp_path, chromium) as (page, _):

        def look() -> None:
            page.shows("No backlog is at risk.", ".verdict")
            page.shows("largest backlog: gateway-3", ".need")
            assert len(chromium.find_elements(By.CSS_SELECTOR, ".chart canvas")) == 4
            page.click("gateway-3")
            page.shows("resumes", "dialog[open]")
            page.shows("plant/7/temp 3", "dialog[open]")
            page.click("plant/7/temp")
            page.shows("from sensor", "section:has(#message)")
            page.shows("gateway-3\tqueued", "section:has(#message)")
            page.type("what", "nowhere")
            page.shows("the history has no message of 'nowhere'", "section:has(#message)")

        await asyncio.to_thread(look)


async def test_the_dashboard_updates_without_a_reload(
    broker: Broker, tmp_path: Path, chromium: WebDriver
) -> None:
    async with opened(broker, tmp_path, chromium) as (page, _):
        await asyncio.to_thread(page.shows, "There are none yet.")
        await broker.offline_session(b"device-7", b"a")
        await asyncio.to_thread(page.shows, "device-7", "table")
        gate = broker.store.hang_submit()
        broker.core.committer.append(b"a", b"1", 1)
        await broker.turns(lambda: broker.core.committer.duration.is_running)
        broker.clock.advance(ms=20_000)
        await asyncio.to_thread(page.shows, "a commit has not finished for", ".verdict.loss")
        gate.release()
        broker.core.committer.failing_since = 0.0
        await asyncio.to_thread(page.shows, "the store has not written", ".verdict.loss")


async def test_an_update_keeps_the_text_in_an_input_field(
    broker: Broker, tmp_path: Path, chromium: WebDriver
) -> None:
    async with opened(broker, tmp_path, chromium, "/#message/a") as (page, _):

        def type_slowly() -> None:
            field = page.until(lambda: chromium.find_elements(By.NAME, "what"))[0]
            page.until(lambda: field.get_property("value") == "a")
            field.send_keys("/b")
            broker.core.committer.failing_since = 0.0
            page.shows("the store has not written", ".verdict")
            assert field.get_property("value") == "a/b"

        await asyncio.to_thread(type_slowly)


async def test_imminent_and_past_message_losses_are_highlighted(
    tmp_path: Path, chromium: WebDriver
) -> None:
    async with running(max_bytes=1 << 20) as broker:
        for client in (b"device-7", b"device-8"):
            await broker.offline_session(client, b"a")
        publisher = await broker.connect(b"p", clean=True)
        await publisher.deliver(b"a", b"1")
        broker.clock.advance(ms=600_000)
        broker.core.hour.add(broker.core.metrics, broker.clock.now_ms(), 1 << 19)
        async with opened(broker, tmp_path, chromium) as (page, operator):
            await asyncio.to_thread(page.shows, "loses messages in 20 min.", ".verdict.loss")
            await asyncio.to_thread(page.shows, "resumes for 20 min", "td .loss")
            await asyncio.to_thread(chromium.get, operator.listener.url + "/#session/device-7")
            await asyncio.to_thread(page.shows, "Loses messages", "dialog[open]")
            await broker.core.committer.delete(Prune(1, 0, 16))
            await asyncio.to_thread(page.shows, "is reset", "td .loss")
            await broker.connect(b"device-7")
            await asyncio.to_thread(page.shows, "device-7 lost messages.", ".verdict.loss")


async def test_a_cluster_is_shown_and_a_standby_puts_its_warnings_first(
    broker: Broker, tmp_path: Path, chromium: WebDriver
) -> None:
    async with opened(broker, tmp_path, chromium) as (page, _):
        await asyncio.to_thread(page.shows, "No backlog is at risk.", ".verdict")
        assert "Nodes" not in await asyncio.to_thread(page.text, "body")
        broker.core.cluster = FakeCluster()
        await asyncio.to_thread(page.click, "Nodes")
        await asyncio.to_thread(page.shows, "7 records", "section:has(#nodes)")
        await asyncio.to_thread(page.shows, "not up to date: nats-2", "section:has(#nodes)")
        broker.core.cluster.name = "site-2"
        broker.core.is_loaded = False
        await asyncio.to_thread(page.click, "Overview")
        await asyncio.to_thread(page.shows, "Standby. site-1 owns the sessions.", ".also")
        assert "NATS servers without the whole log" in page.text(".verdict.warning")
        assert "Messages" not in await asyncio.to_thread(page.text, "nav")


async def test_a_session_can_be_opened_and_closed_by_keyboard(
    broker: Broker, tmp_path: Path, chromium: WebDriver
) -> None:
    await broker.offline_session(b"device-7", b"a")
    async with opened(broker, tmp_path, chromium) as (page, _):

        def press() -> None:
            page.shows("device-7", "table")
            keyboard = ActionChains(chromium)
            for _ in range(30):
                keyboard.send_keys(Keys.TAB).perform()
                if chromium.switch_to.active_element.text == "device-7":
                    break
            keyboard.send_keys(Keys.ENTER).perform()
            page.shows("resumes", "dialog[open]")
            keyboard.send_keys(Keys.ESCAPE).perform()
            page.until(lambda: not chromium.find_elements(By.CSS_SELECTOR, "dialog[open]"))

        await asyncio.to_thread(press)


async def test_html_in_client_ids_and_topics_is_shown_as_text(
    broker: Broker, tmp_path: Path, chromium: WebDriver
) -> None:
    topic = f"plant/{EVIL}"
    await broker.offline_session(EVIL.encode(), topic.encode())
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(topic.encode(), b"1")
    await dead_letter(broker, topic.encode())
    async with opened(broker, tmp_path, chromium, f"/#message/{quote(topic)}") as (page, _):

        def look() -> None:
            page.shows(topic, "section:has(#message) strong")
            page.click("Delivery")
            page.shows(topic, "section:has(#letters)")
            page.click("Sessions")
            page.shows(EVIL, "section:has(#sessions)")
            page.click(EVIL)
            page.shows(topic, "dialog[open]")
            assert chromium.title == "amqtt-durable"
            assert not chromium.find_elements(By.CSS_SELECTOR, "img[src=x]")

        await asyncio.to_thread(look)


async def test_a_page_of_another_origin_cannot_read_the_api(
    broker: Broker, tmp_path: Path, chromium: WebDriver
) -> None:
    ask = """
        const [url, told] = arguments;
        Promise.allSettled([
            fetch(url + "/api/sessions", { method: "POST" }).then((answer) => answer.text()),
            fetch(url + "/metrics").then((answer) => answer.text()),
        ]).then((all) => told(all.map((one) => one.status)));
    """
    async with admin_listener_of(broker, tmp_path) as operator:
        for where, told in (
            (f"{operator.listener.url}/health/live", "fulfilled"),
            ("data:text/html,<p>another page", "rejected"),
        ):
            await asyncio.to_thread(chromium.get, where)
            found = await asyncio.to_thread(
                chromium.execute_async_script, ask, operator.listener.url
            )
            assert found == [told, told]


async def test_long_names_can_be_read_on_a_phone(
    broker: Broker, tmp_path: Path, phone: WebDriver
) -> None:
    await broker.offline_session(b"x" * 200, b"a/" + b"y" * 200)
    await dead_letter(broker, b"z" * 200)
    cut = """
        return [...document.querySelectorAll(".name, .brief")].filter((one) => (
            one.scrollWidth > one.clientWidth + 1 || one.scrollHeight > one.clientHeight + 1
        )).length;
    """
    async with visited(broker, tmp_path, phone) as (page, _):
        for view, name in (("Delivery", "z"), ("Events", "x"), ("Overview", "x"), ("x" * 200, "y")):
            await page.click(view)
            await page.shows(name * 200)
            assert await page.script("return document.documentElement.scrollWidth") == 360
            assert await page.script(cut) == 0


async def test_a_typed_fragment_and_a_pasted_id_find_their_session(
    broker: Broker, tmp_path: Path, chromium: WebDriver
) -> None:
    for client_id in (b"50%", b"why?", b"pump"):
        await broker.offline_session(client_id, b"a")
    async with visited(broker, tmp_path, chromium, "/#session/50%") as (page, _):
        await page.shows("resumes", "dialog[aria-label='50%']")
        await page.go("#session/why?")
        await page.shows("resumes", "dialog[aria-label='why?']")
        await page.press(Keys.ESCAPE)
        await page.comes_true("location.hash === '#overview' && !document.querySelector('dialog')")
        await page.type("search", "pump ")
        await page.lists(["pump"], "section:has(#sessions)")


async def test_back_does_not_reopen_a_closed_session(
    broker: Broker, tmp_path: Path, chromium: WebDriver
) -> None:
    await broker.offline_session(b"pump", b"a")
    async with visited(broker, tmp_path, chromium, "/#events") as (page, _):
        await page.click("Sessions")
        for close, how in ((page.press, Keys.ESCAPE), (page.script, "history.back()")):
            await page.double_click("pump")
            await page.shows("resumes", "dialog[open]")
            await close(how)
            await page.comes_true("location.hash === '#sessions'")
            await page.comes_true("document.activeElement.innerText === 'pump'")
        await page.script("history.back()")
        await page.comes_true("location.hash === '#events' && !document.querySelector('dialog')")


async def test_the_navigation_does_not_hide_the_focused_control(
    broker: Broker, tmp_path: Path, chromium: WebDriver
) -> None:
    for number in range(50):
        await broker.offline_session(b"device-%02d" % number, b"a")
    gap = """
        const top = document.activeElement.getBoundingClientRect().top;
        return top - document.querySelector("nav").getBoundingClientRect().bottom;
    """
    async with opened(broker, tmp_path, chromium, "/#sessions") as (page, _):

        def tab_upwards() -> None:
            page.script("arguments[0].focus()", page.control("device-49"))
            for _ in range(49):
                back = ActionChains(chromium).key_down(Keys.SHIFT).send_keys(Keys.TAB)
                back.key_up(Keys.SHIFT).perform()
                assert page.script(gap) >= 0
            assert chromium.switch_to.active_element.text == "device-00"

        await asyncio.to_thread(tab_upwards)
