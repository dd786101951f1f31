"""The dashboard and the command line give support a true answer about a command."""

import asyncio
import random

import pytest

from broker_ext.admin import commands, forecast
from broker_ext.admin.publish import publish as publish_as_operator
from broker_ext.admin.publish import publish_preview
from broker_ext.admin.sessions import sessions
from broker_ext.config.settings import FilterRule
from tests.broker_ext.admin.control_socket import command, controlled
from tests.broker_ext.admin.dashboard import QUESTION, visited
from tests.broker_ext.commands.steps import after, cancel, publish, send, status
from tests.support.waiting import until

pytestmark = [pytest.mark.unix_socket, pytest.mark.thorough]

COMMANDS, TRACE, SESSIONS = (f"section:has(#{one})" for one in ("commands", "message", "sessions"))
DETAILS, PANEL = "dialog[aria-label=Command]", "dialog[aria-label=door]"
LARGE = bytes(range(251)) * 8000


async def replied(broker, reply, qos=1):
    door = await broker.subscriber(b"door", b"cmd/door")
    await send(broker, response_topic="replies/a")
    await door.publishes(1)
    door.publish(b"replies/a", reply, qos=qos)
    await until(lambda: not broker.core.commands.table.records)


async def test_a_test_message_asks_before_it_ends_the_wait_of_commands(broker, tmp_path, chromium):
    await broker.offline_session(b"door", b"cmd/door")
    for name in "ab":
        await send(broker, name)
    await send(broker, "c", device="gone", topic="cmd/door")
    async with visited(broker, tmp_path, chromium, "/#publish") as (page, _):
        await page.type("topic", "cmd/door")
        await page.shows("1 waiting command will be dropped", QUESTION)
        await page.shows("2 waiting commands will be sent first, and can no longer be", QUESTION)
        assert await status(broker) == "pending (queued)"
        await page.act("Publish", QUESTION)
        await page.shows("1 waiting command was dropped", "section:has(#publish)")
    assert await status(broker) == "pending (sent)"


@pytest.mark.main_path
@pytest.mark.parametrize(
    ("filters", "keeps_latest", "qos", "fate"),
    [
        ([b"cmd/#"], False, 1, {"sent": 3, "dropped": 0}),
        ([b"cmd/door"], False, 1, {"sent": 2, "dropped": 0}),
        ([(b"cmd/#", 0)], False, 1, {"sent": 0, "dropped": 2}),
        ([], False, 0, {"sent": 0, "dropped": 2}),
        ([b"cmd/#"], True, 1, {"sent": 0, "dropped": 2}),
        ([b"cmd/#"], True, 0, {"sent": 3, "dropped": 0}),
    ],
)
async def test_the_preview_of_a_publish_comes_true(broker, filters, keeps_latest, qos, fate):
    if keeps_latest:
        await broker.restart(filters=(FilterRule(b"cmd/#", keep_latest=True),))
    if filters:
        await broker.offline_session(b"door", *filters)
    topics = ["cmd/light", "cmd/door", "cmd/door", "cmd/light"]
    for number, topic in enumerate(topics):
        await send(broker, str(number), topic=topic)
    await send(broker, "scheduled", delay=60)
    message = {"topic": "cmd/door", "qos": qos}
    assert await publish_preview(broker.core, **message) == fate
    later = await publish_preview(broker.core, **message, delay_ms=61_000)
    assert sum(later.values()) > sum(fate.values())
    assert (await publish_as_operator(broker.core, **message))["commands"] == fate
    states = [await status(broker, str(number)) for number in range(len(topics))]
    assert states.count("pending (sent)") == fate["sent"]
    assert sum(one.startswith("dropped") for one in states) == fate["dropped"]
    assert "commands" not in await publish_as_operator(broker.core, **message)


async def test_the_command_publish_says_what_happens_to_waiting_commands(broker, tmp_path):
    await send(broker)
    async with controlled(broker, tmp_path):
        delayed = await command(tmp_path, "publish", "cmd/door", "1", "--delay", "1m")
        assert (
            "if they still wait then, 1 waiting command(s) of the topic will be" in delayed.output
        )
        at_once = await command(tmp_path, "publish", "cmd/door", "1")
        assert "1 waiting command(s) of the topic were dropped" in at_once.output


async def test_the_deletion_of_a_session_names_its_commands(broker, tmp_path, chromium):
    await broker.offline_session(b"door", b"cmd/door")
    await publish(broker, "plain")
    await send(broker, "a")
    await send(broker, "b")
    await send(broker, "c", delay=60)
    async with visited(broker, tmp_path, chromium, "/#session/door") as (page, _):
        await page.shows("waits for the device, which is offline.", PANEL)
        await page.act("Delete", PANEL)
        await page.shows(
            "1 queued message and 1 subscription will be lost. 2 waiting commands will be dropped. "
            "1 scheduled command stays",
            QUESTION,
        )
        await page.act("Delete", QUESTION)
        await page.comes_true("!document.querySelector('dialog')")
    assert await status(broker, "b") == "dropped (session_deleted)"
    assert await status(broker, "c") == "pending (scheduled)"


async def test_a_discarded_reply_does_not_look_like_no_reply(broker, tmp_path, chromium):
    await broker.restart(max_command_bytes=1_000_000)
    await replied(broker, LARGE)
    await broker.restart()
    assert await status(broker) == "delivered (reply_discarded)"
    async with visited(broker, tmp_path, chromium, "/#command/a") as (page, _):
        await page.shows("has replied, but the reply was discarded at max_command_bytes", DETAILS)
    async with controlled(broker, tmp_path):
        assert "was discarded" in (await command(tmp_path, "commands", "--reply", "a")).output


async def test_a_reply_shows_its_qos(broker, tmp_path, chromium):
    await replied(broker, b"opened", qos=0)
    async with visited(broker, tmp_path, chromium, "/#command/a") as (page, _):
        await page.shows("QoS 0, 6 B", DETAILS)


async def test_only_a_device_that_has_connected_is_called_offline(broker):
    await (await broker.subscriber(b"door", b"cmd/door", clean=True)).disconnect()
    await send(broker, "known")
    await send(broker, "typo", device="dor")
    for seconds in (0, 3601):
        await after(broker, seconds)
        rows = (await commands.commands(broker.core))["commands"]
        said = {one["id"]: "s offline, and ha" in one["text"] for one in rows}
        assert said == {"known": True, "typo": False}


async def test_a_large_reply_can_be_downloaded(broker, tmp_path, chromium):
    await replied(broker, LARGE)
    saving = {"behavior": "allow", "downloadPath": str(tmp_path)}
    chromium.execute_cdp_cmd("Browser.setDownloadBehavior", saving)
    async with visited(broker, tmp_path, chromium, "/#command/a") as (page, _):
        await page.shows("2.0 MB, binary, in hexadecimal; the first 64 kB are shown", DETAILS)
        await page.click("Download", DETAILS)
        saved = tmp_path / "replies_a.bin"
        await page.until(lambda: saved.exists() and saved.stat().st_size == len(LARGE))
    assert saved.read_bytes() == LARGE


async def test_a_command_writes_the_whole_reply(broker, tmp_path):
    await replied(broker, LARGE)
    async with controlled(broker, tmp_path):
        shown = (await command(tmp_path, "commands", "--id", "a")).output
        assert f"amqtt-durable commands --reply a --data {tmp_path} > FILE" in shown
        assert (await command(tmp_path, "commands", "--reply", "a")).stdout_bytes == LARGE
        absent = await command(tmp_path, "commands", "--reply", "b")
        assert (absent.exit_code, absent.stdout_bytes) == (1, b"")


async def test_the_newest_command_comes_first_or_the_view_says_it_may_not(
    broker, tmp_path, chromium, monkeypatch
):
    door = await broker.subscriber(b"door", b"cmd/door")
    await asyncio.gather(
        door.payloads(110), *(send(broker, f"old-{n}", expiry="1d") for n in range(110))
    )
    await door.disconnect()
    await after(broker, 1)
    await send(broker, "newest", expiry=5)
    await after(broker, 6)
    async with visited(broker, tmp_path, chromium, "/#message/cmd%2Fdoor") as (page, _):
        await page.shows("newest dropped", f"{TRACE} li")
        await page.shows("newest", f"{COMMANDS} tbody th")
        await page.go("#session/door")
        await page.shows("newest dropped", f"{PANEL} .commands li")
        assert "Searched" not in await page.text("body")
        monkeypatch.setattr(commands, "SEARCHED_MAX", 100)
        await page.shows("Newer ones may be missing.", PANEL)
        await page.click("Search further", PANEL)
        await page.shows("newest dropped", f"{PANEL} .commands li")


async def test_the_newest_commands_are_found_whatever_their_expiries(broker, seed):
    chance = random.Random(seed)  # noqa: S311
    names = [str(number) for number in range(60)]
    for name in names:
        await send(broker, name, expiry=chance.choice([1, 5, 20]))
        if chance.random() < 0.5:
            await cancel(broker, name)
        await after(broker, 1)
    for limit in (1, 7, 100):
        page = await commands.commands(broker.core, newest=True, limit=limit)
        assert [one["id"] for one in page["commands"]] == names[::-1][:limit]
        assert not page["next"]
        assert page["searched"] <= limit + 25, "older expiries prove that nothing newer follows"


@pytest.mark.parametrize("clean", [False, True])
async def test_an_open_trace_notices_that_the_waiting_command_is_sent(
    broker, tmp_path, chromium, clean
):
    await broker.restart(retain_for_s=3600, history_filters=())
    door = await broker.subscriber(b"door", b"cmd/door")
    await publish(broker, "older")
    await door.payloads(1)
    await door.disconnect()
    if clean:
        await (await broker.connect(b"door", clean=True)).disconnect()
    await after(broker, 5)
    await send(broker)
    async with visited(broker, tmp_path, chromium, "/#message/cmd%2Fdoor") as (page, _):
        await page.shows("The newest command has not been published.", TRACE)
        older = await page.text(f"{TRACE} .traced")
        door = await broker.connect(b"door", clean=clean)
        if clean:
            await door.subscribe(b"cmd/door")
        await page.shows("a pending\n\nThe command was sent", TRACE)
        if clean:  # the history does not get the command
            await page.shows("was published later. The outcomes below concern another", TRACE)
        else:
            await page.shows("1 in flight", TRACE)
            assert await page.text(f"{TRACE} .traced") != older
            assert "another message" not in await page.text(TRACE)


async def test_an_offline_clean_session_with_commands_has_a_row(broker, tmp_path, chromium):
    await (await broker.subscriber(b"door", b"cmd/door", clean=True)).disconnect()
    await after(broker, 600)
    for number in range(22):
        await send(broker, f"order-{number}")
        await after(broker, 10)
    async with visited(broker, tmp_path, chromium) as (page, _):
        await page.shows("largest backlog: door", ".need")
        ((name, state, _, backlog, oldest, _, text),) = await page.rows(SESSIONS)
        await page.click("door", SESSIONS)
        await page.shows("waits for the device, which is offline", PANEL)
    assert (name, state, backlog, oldest) == ("door", "offline 14 min", "22", "4 min")
    assert text == "no session, commands wait"


async def test_each_id_with_waiting_commands_is_listed_once(broker, monkeypatch):
    monkeypatch.setattr(forecast, "URGENT_MAX", 1)
    await broker.offline_session(b"b-stored", b"cmd/b-stored")
    await broker.connect(b"d-online", clean=True)
    names = ["a-typo", "b-stored", "c-typo", "d-online", "e-typo"]
    for name in names:
        await send(broker, name, device=name)
    await send(broker, device="scheduled", delay=60)
    found, token = [], None
    while token != "":
        page = await sessions(broker.core, after=token or "", limit=2)
        found, token = found + page["sessions"], page["next"]
    assert sorted(one["client_id"] for one in found) == names
    assert {one["oldest_ms"] for one in found} == {broker.clock.now_ms()}
    (row,) = (await sessions(broker.core, search="E-", state="offline"))["sessions"]
    assert (row["client_id"], row["since_ms"], row["waits"]) == ("e-typo", 0, 1)


async def test_a_recall_that_comes_too_late_says_so(broker, tmp_path, chromium):
    await send(broker)
    async with visited(broker, tmp_path, chromium, "/#commands") as (page, _):
        await page.act("Recall", COMMANDS)
        await page.shows("Recall the command a?", QUESTION)
        await (await broker.subscriber(b"door", b"cmd/door")).payloads(1)
        await page.act("Recall", QUESTION)
        await page.shows("It is too late for a recall", "dialog[aria-label=Failure] h2")
    async with controlled(broker, tmp_path):
        late = await command(tmp_path, "commands", "--recall", "a")
    assert "too late for a recall" in late.output
    assert await status(broker) == "delivered"


async def test_a_command_has_a_link_that_survives_a_reload(broker, tmp_path, chromium):
    await send(broker, "order/17?3 50%", "open")
    async with visited(broker, tmp_path, chromium, "/#session/door") as (page, _):
        await page.click("Details", PANEL)
        await page.shows("order/17?3 50%", DETAILS)
        await page.click("\N{MULTIPLICATION SIGN}", DETAILS)
        await page.comes_true("location.hash === '#session/door'")
        await page.click("Details", PANEL)
        await page.shows("open", f"{DETAILS} pre")
        await asyncio.to_thread(chromium.refresh)
        await page.shows("order/17?3 50%", DETAILS)
        await page.click("\N{MULTIPLICATION SIGN}", DETAILS)
        await page.shows("This client has no session.", PANEL)
        await page.go("#command/mistyped")
        await page.shows("knows no command with the id mistyped", DETAILS)
