"""The dashboard's statements on sessions, sinks and test messages are true, in Chromium."""

import pytest

from broker_ext.admin.outbox import outbox_backlog
from broker_ext.cli.printing import sink_state
from broker_ext.config.sinks import WebhookSettings
from tests.broker_ext.admin.dashboard import QUESTION, visited
from tests.broker_ext.admin.steps import dead_letter
from tests.broker_ext.inline import programs
from tests.broker_ext.sinks.receiver import Answer, answering
from tests.broker_ext.sinks.steps import drained, publish, run_for, sink
from tests.support.mqtt import running
from tests.support.retention import run_retention
from tests.support.waiting import until

pytestmark = pytest.mark.campaign

TRACE = "section:has(#message)"
PUBLISH = "section:has(#publish)"
ENTER = "\n"


@pytest.fixture(autouse=True)
def _quick_updates(monkeypatch):
    monkeypatch.setattr("broker_ext.admin.updates.EVERY_S", 0.2)


def webhook(receiver):
    return (WebhookSettings(name="alerts", filters=("alerts/#",), url=receiver.url),)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("expiry", "warning"),
    [
        (0, "Its session ends, so 30 queued messages and 1 subscription will be lost."),
        (20, "Its session and backlog stay for 20 s, and are lost unless"),
        (None, "Its session and backlog stay."),
    ],
)
async def test_disconnect_says_what_the_session_expiry_does(
    broker, tmp_path, chromium, expiry, warning
):
    await broker.offline_session(b"pump", b"a")
    await (await broker.connect(clean=True)).deliver(b"a", *[b"1"] * 30)
    await broker.connect(b"pump", version=5, expiry=expiry)
    async with visited(broker, tmp_path, chromium, "/#session/pump") as (page, _):
        await page.act("Disconnect")
        await page.shows(warning, QUESTION)
        assert ("ends with its connection" in await page.text("body")) == (expiry == 0)


async def test_a_webhook_whose_latest_messages_are_dead_letters_is_failing(
    disk, tmp_path, chromium
):
    async def state_after(payload):
        ended = sink(broker).metrics.done + sink(broker).metrics.dead
        broker.clock.advance(ms=1)
        await publish(broker, payload)
        await until(lambda: sink(broker).metrics.done + sink(broker).metrics.dead > ended)
        return await state()

    async def state():
        await drained(broker)
        await run_for(broker, 1)
        (row,) = await outbox_backlog(broker.core)
        return sink_state(row).split()[0].rstrip(",:")

    async with answering() as receiver, running(disk, sinks=webhook(receiver)) as broker:
        receiver.decide = lambda request: Answer(422 if b"bad" in request.body else 204)
        assert [await state_after(b"bad") for _ in range(3)] == ["ok", "ok", "failing"]
        await broker.restart()
        async with visited(broker, tmp_path, chromium, "/#sinks") as (page, _):
            await page.shows("3 of its last 3 messages failed (HTTP 422)", "section:has(#sinks)")
            await page.go("#session/alerts")
            await page.shows("This is a sink to http://127.0.0.1", "dialog[open]")
        assert [await state_after(b"good") for _ in range(5)] == ["failing"] * 4 + ["ok"]


async def test_the_result_of_send_all_again_has_its_time(broker, tmp_path, chromium):
    await dead_letter(broker, b"a")
    async with visited(broker, tmp_path, chromium, "/#letters") as (page, _):
        await page.act("Send all again")
        await page.act("Send all again", QUESTION)
        await page.shows("Queued 1 of 1 again: 1 waiting. Queued at ")


async def test_a_failing_handler_comes_before_an_absent_fleet(broker, tmp_path, chromium):
    readings = programs.Readings()
    await programs.add(broker, readings.store, reject_on=ValueError)
    await programs.add(broker, readings.store, "repaired", ["r/#"], reject_on=ValueError)
    device = await broker.connect(b"device")
    await device.deliver(b"r/1", *[b"bad"] * 20, *[b"1"] * 5)
    await device.deliver(b"s/1", *[b"bad"] * 20)
    await device.disconnect()
    await programs.idle(broker)
    async with visited(broker, tmp_path, chromium) as (page, _):
        await page.shows("No client is connected.", ".need")
        await page.click("Events")
        await page.shows("app is failing", ".verdict")


@pytest.mark.parametrize("rejects", [False, True])
async def test_last_seen_is_the_time_of_the_exception(broker, tmp_path, chromium, rejects):
    options = {"reject_on": ValueError} if rejects else {"retry": [3600]}
    await programs.add(broker, programs.Readings().store, **options)
    await programs.publish(broker, *[b"bad"] * (20 if rejects else 1))
    await programs.idle(broker)
    for _ in range(3):
        await programs.look(broker, 200_000)
    async with visited(broker, tmp_path, chromium) as (page, _):
        assert {row[2] for row in await page.rows("section:has(#problems)")} == {"10 min ago"}


@pytest.mark.parametrize("qos", ["QoS 0", "QoS 1"])
async def test_a_delivered_test_message_is_traced_as_delivered(broker, tmp_path, chromium, qos):
    await broker.offline_session(b"pump", b"cmd")
    async with visited(broker, tmp_path, chromium, "/#publish") as (page, _):
        (await page.field("qos")).send_keys(qos)
        await page.type("topic", "cmd")
        await page.shows("stored at offset 1.", PUBLISH)
        await (await broker.connect(clean=True)).deliver(b"cmd", b"a later message")
        pump = await broker.connect(b"pump")
        await pump.payloads(2)
        await pump.disconnect()
        broker.clock.advance(ms=60_000)
        await run_retention(broker.core)
        await page.click("Trace it")
        await page.shows("no longer stored", TRACE)
        await page.shows("pump\tdelivered\t", TRACE)
        assert "cannot be checked" not in await page.text(TRACE)


async def test_a_test_message_to_a_clean_session_was_sent(broker, tmp_path, chromium):
    pump = await broker.subscriber(b"pump", b"cmd", clean=True)
    async with visited(broker, tmp_path, chromium, "/#publish") as (page, _):
        await page.type("topic", "cmd")
        assert await pump.payloads(1) == [b""]
        await page.shows("Published, and sent to its online subscribers.", PUBLISH)
        assert "queued" not in await page.text(PUBLISH)


async def test_a_search_by_user_shows_the_user(broker, tmp_path, chromium):
    await broker.connect(b"pump", user=b"plant-7", password=b"secret")
    async with visited(broker, tmp_path, chromium, "/#sessions") as (page, _):
        await page.fill("user", "plant")
        await page.shows("pump\tplant-7\tonline")


async def test_enter_on_the_link_of_a_topic_moves_the_focus_to_the_trace(
    broker, tmp_path, chromium
):
    await broker.offline_session(b"pump", b"cmd")
    await (await broker.connect(clean=True)).deliver(b"cmd", b"open")
    async with visited(broker, tmp_path, chromium, "/#session/pump") as (page, _):
        await page.script("arguments[0].focus()", await page.control("cmd", "dialog"))
        await page.press(ENTER)
        await page.shows("queued", TRACE)
        await page.comes_true("document.activeElement.id === 'message'")
