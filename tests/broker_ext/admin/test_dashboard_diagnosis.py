"""Finding a broken device on the dashboard, in a real Chromium."""

import asyncio
import socket

import pytest
from selenium.webdriver.common.by import By

from tests.broker_ext.admin.dashboard import EVIL, opened
from tests.broker_ext.admin.handler_steps import Application
from tests.broker_ext.admin.steps import refused
from tests.broker_ext.bridges.steps import bridged
from tests.broker_ext.inline import programs
from tests.support.mqtt import running

pytestmark = pytest.mark.campaign


async def test_a_locked_out_device_is_shown_as_locked_out(broker, tmp_path, chromium):
    await broker.offline_session(b"device-7", b"a")
    broker.anonymous = False
    for client_id in (b"device-7", b"device-7", EVIL.encode()):
        await refused(broker, client_id)
    async with opened(broker, tmp_path, chromium) as (page, _):

        def look():
            page.shows("device-7 and 1 other are locked out.", ".verdict.warning")
            page.shows("2 logins refused: not authorized", "section:has(#problems)")
            (row,) = page.rows("section:has(#sessions)")
            assert (row[0], row[2][:10], row[-1]) == ("device-7", "127.0.0.1:", "locked out")
            page.click(EVIL)
            page.shows("This client has no session.", "dialog[open]")
            page.shows("1 login refused", "dialog[open]")
            assert not chromium.find_elements(By.CSS_SELECTOR, "img[src=x]")
            chromium.find_element(By.CSS_SELECTOR, "[aria-label=Close]").click()
            page.click("Events")
            page.shows("device-7 was refused from 127.0.0.1:", "section:has(#events)")

        await asyncio.to_thread(look)


async def test_sessions_are_counted_and_searched(broker, tmp_path, chromium):
    for number in range(30):
        await broker.offline_session(b"device-%02d" % number, b"a")
    await broker.subscriber(b"worker", b"$share/pool/jobs", user=b"ann")
    async with opened(broker, tmp_path, chromium) as (page, _):

        def names():
            return [row[0] for row in page.rows("section:has(#sessions)")]

        def look():
            page.shows("1 online\n30 offline", "section:has(#sessions)")
            page.click("All sessions")
            page.shows("$share/pool/jobs\t1 online", "section:has(#groups)")
            page.until(lambda: len(names()) == 31)
            page.type("search", "E-29")
            page.until(lambda: names() == ["device-29"])
            page.type("user", "ann")
            page.shows("No session matches.", "section:has(#sessions)")
            page.type("search", "r")
            page.until(lambda: names() == ["worker"])

        await asyncio.to_thread(look)


async def test_a_test_message_is_published_traced_and_listed_as_retained(
    broker, tmp_path, chromium
):
    await broker.offline_session(b"device-7", b"cmd/#")
    async with opened(broker, tmp_path, chromium, "/#messages") as (page, _):

        def publish():
            page.until(lambda: chromium.find_elements(By.NAME, "topic"))[0].send_keys("cmd/7?")
            chromium.find_element(By.NAME, "retain").click()
            page.type("payload", "open")
            page.shows("stored at offset 1", "section:has(#publish)")
            page.click("Trace it")
            page.shows("device-7\tqueued", "section:has(#message)")
            page.shows("cmd/7?\t1\t4 B", "section:has(#retained)")
            page.type("filter", "other/#")
            page.shows("No retained message matches other/#.", "section:has(#retained)")

        await asyncio.to_thread(publish)
    assert await (await broker.connect(b"device-7")).payloads(1) == [b"open"]


async def test_a_bridge_that_is_down_shows_its_backlog_and_the_cause(tmp_path, chromium):
    with socket.socket() as remote:  # it is bound, but does not listen
        remote.bind(("127.0.0.1", 0))
        port = remote.getsockname()[1]
        async with running(bridges=bridged(port, {"pattern": "up/#"})) as broker:
            await (await broker.connect(b"p", clean=True)).deliver(b"up/1", b"1", b"2")
            async with opened(broker, tmp_path, chromium) as (page, _):

                def look():
                    page.shows("up cannot deliver: 2 messages queued.", ".verdict.loss")
                    page.shows("1 online (1 clean)\n0 offline", "section:has(#sessions)")
                    page.click("up")
                    ((name, address, backlog, _, state),) = page.rows("section:has(#sinks)")
                    assert (name, address, backlog) == ("up", f"mqtt://127.0.0.1:{port}", "2")
                    assert state.startswith("failing for ")
                    assert state.endswith(broker.core.bridges.bridges[0].trouble)

                await asyncio.to_thread(look)


async def test_the_dashboard_lists_handlers_and_shows_commands_as_code(broker, tmp_path, chromium):
    program = await Application(broker).start(EVIL)
    await programs.publish(broker, 1, 2, 3, "bad", "bad", "n/a")
    await program.idle()
    async with opened(broker, tmp_path, chromium) as (page, _):

        def look():
            page.shows("outbox show 3", "section:has(#problems) code")
            assert "`" not in page.text("body")
            page.click("Delivery")
            page.shows("Dead letters", "#letters")
            rows = page.rows("section:has(#handlers)")
            state = "working, with retries\n\nLast exception: ValueError"
            assert rows == [[EVIL, state, "3", "1", "1", "2"]]
            assert page.text("#sinks") == ""
            page.click("Messages")
            page.type("what", "s/1")
            page.shows("retry queued", "section:has(#message)")
            assert "`" not in page.text("body")

        await asyncio.to_thread(look)


async def test_an_outage_or_an_absent_fleet_comes_before_old_dead_letters(
    broker, tmp_path, chromium
):
    readings = programs.Readings()
    await programs.add(broker, readings.store, reject_on=ValueError, wait_on=ConnectionError)
    device = await broker.connect(b"device")
    await device.deliver(b"s/1", *[b"bad"] * 20, *[b"1"] * 5)
    await programs.idle(broker)
    await programs.look(broker)
    async with opened(broker, tmp_path, chromium) as (page, _):
        await asyncio.to_thread(page.shows, "has rejected many messages", ".verdict")
        await device.disconnect()
        await asyncio.to_thread(page.shows, "No client is connected.", ".verdict")
        readings.is_down = True
        await programs.publish(broker, 1)
        await broker.turns(lambda: len(readings.calls) > 25)
        await programs.look(broker, after_ms=10_000)
        await asyncio.to_thread(page.shows, "waits for the end of an outage", ".verdict")


async def test_a_handler_gap_names_the_command_that_ends_it(broker, tmp_path, chromium):
    broker.core.losses.program_gaps.add_other(programs.CLIENT_ID, 409, "generation-changed")
    async with opened(broker, tmp_path, chromium) as (page, operator):
        await asyncio.to_thread(page.shows, "problems --dismiss app", "section:has(#problems)")
        await operator.call("gap_dismiss", client_id="$inline/app")
        await asyncio.to_thread(page.lacks, "may have missed messages")
