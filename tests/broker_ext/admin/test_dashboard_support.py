"""Support can tell why a door did not open, from the command's id or from the device."""

import pytest

from broker_ext.admin import commands
from broker_ext.admin.losses import losses
from broker_ext.admin.sessions import session, sessions
from tests.broker_ext.admin.control_socket import command, controlled
from tests.broker_ext.admin.dashboard import EVIL, QUESTION, visited
from tests.broker_ext.commands.steps import after, cancel, send, status

pytestmark = [pytest.mark.unix_socket, pytest.mark.thorough]

COMMANDS, TRACE = "section:has(#commands)", "section:has(#message)"
DETAILS, PANEL = "dialog[aria-label=Command]", "dialog[aria-label=door]"
EXPIRED = "The device never got the command: it expired."


async def miss_the_newest_command(broker):
    """The older command expires later, so the broker lists it first."""
    door = await broker.subscriber(b"door", b"cmd/door")
    await send(broker, "older", expiry="1d")
    await door.payloads(1)
    await door.disconnect()
    await after(broker, 1)
    await send(broker, "newest", expiry=5)
    await send(broker, "other", device="gate")
    await after(broker, 6)


async def test_a_command_shows_its_reply_topic_and_times(broker, tmp_path, chromium):
    door = await broker.subscriber(b"door", b"cmd/door")
    await send(broker, "order-17", "open", response_topic="replies/order-17")
    await door.publishes(1)
    await door.deliver(b"replies/order-17", f"jammed {EVIL}".encode())
    async with visited(broker, tmp_path, chromium, "/#commands") as (page, _):
        await page.shows("The device has replied.", COMMANDS)
        await page.click("Details")
        await page.shows(f"jammed {EVIL}", f"{DETAILS} pre")
        shown = (await page.text(DETAILS)).splitlines()
        assert {"cmd/door", "Accepted", "Sent", "Ended", "Expires"} <= set(shown)
        assert "Payload" not in shown


async def test_an_unsent_command_shows_its_obstacle_and_payload(broker, tmp_path, chromium):
    await send(broker, "order-18", EVIL)
    await after(broker)
    async with visited(broker, tmp_path, chromium, "/#commands") as (page, _):
        await page.shows("has no subscription for the topic. Check the client id.", COMMANDS)
        await page.click("Details")
        await page.shows(EVIL, f"{DETAILS} pre")
        assert "Sent" not in await page.text(DETAILS)
        await after(broker, 3601)
        await page.shows("never got the command: the device had no subscription", DETAILS)
        await page.lacks(EVIL, DETAILS)


async def test_a_device_and_its_topic_lead_to_the_newest_command(broker, tmp_path, chromium):
    await miss_the_newest_command(broker)
    async with visited(broker, tmp_path, chromium, "/#message/cmd%2Fdoor") as (page, _):
        await page.shows(EXPIRED, f"{TRACE} li")
        await page.shows("The outcomes below concern another message.", TRACE)
        await page.shows("1 delivered", TRACE)
        assert "other" not in (await page.text(f"{TRACE} ul")).split()
        await page.go("#session/door")
        await page.shows(EXPIRED, f"{PANEL} .commands li")
        await page.click("All commands of door", PANEL)
        await page.lists(["newest", "older"], COMMANDS)


async def test_a_device_without_a_session_leads_to_its_commands(broker, tmp_path, chromium):
    await send(broker, "lost", expiry=5)
    await after(broker, 6)
    async with visited(broker, tmp_path, chromium, "/#message/cmd%2Fdoor") as (page, _):
        await page.shows("the history has no message", TRACE)
        await page.shows("lost dropped", TRACE)
        await page.go("#session/door")
        await page.shows("lost dropped", PANEL)


async def test_the_command_trace_begins_with_the_newest_command(broker, tmp_path, monkeypatch):
    await miss_the_newest_command(broker)
    await cancel(broker, "other")
    async with controlled(broker, tmp_path):
        newest, older, note, message, *_ = (
            await command(tmp_path, "trace", "cmd/door")
        ).output.splitlines()
        assert newest.startswith("command newest, accepted")
        assert newest.endswith(EXPIRED)
        assert older.endswith("The device has acknowledged it.")
        assert "this is another message" in note
        assert message.startswith("message 1 of cmd/door")
        assert "it was recalled" in (await command(tmp_path, "trace", "cmd/gate")).output
        monkeypatch.setattr(commands, "SEARCHED_MAX", 1)
        assert "searched 1 commands" in (await command(tmp_path, "trace", "cmd/door")).output


@pytest.mark.main_path
async def test_queued_commands_count_for_the_largest_backlog(broker):
    for name in (b"a-meter", b"door", b"scheduled"):
        await broker.offline_session(name, b"cmd/" + name)
    await (await broker.connect(clean=True)).deliver(b"cmd/a-meter", *[b"reading"] * 8)
    for number in range(22):
        await send(broker, f"order-{number}", "open")
        for later in "ab":
            await send(broker, f"{later}-{number}", "open", "scheduled", delay=60)
    rows = (await sessions(broker.core))["sessions"]
    assert [(one["client_id"], one["waits"]) for one in rows[:2]] == [("door", 22), ("a-meter", 8)]
    assert (await losses(broker.core))["largest"] == "door"


async def test_unsent_commands_bring_no_session_near_its_limit(broker):
    await broker.restart(max_held_messages=10)
    await broker.offline_session(b"door", b"cmd/door")
    for number in range(10):
        await send(broker, f"order-{number}")
    assert (await losses(broker.core))["near_limit"] is None


async def test_the_backlog_of_a_clean_session_has_its_commands(broker):
    await broker.subscriber(b"door", b"another/topic", clean=True)
    await send(broker)
    row = await session(broker.core, client_id="door")
    assert (row["waits"], row["commands"]) == (1, 1)


async def test_a_search_ignores_case_and_says_where_it_stopped(
    broker, tmp_path, chromium, monkeypatch
):
    for expiry, name in enumerate(["order-17", "order-2", "order-3", "order-4"], 60):
        await send(broker, name, expiry=expiry)
        await cancel(broker, name)
    await after(broker)
    async with visited(broker, tmp_path, chromium, "/#commands") as (page, _):
        for typed, found in ("17", "order-17"), ("2", "order-2"), ("Order-17", "order-17"):
            await page.fill("command_id", typed)
            await page.lists([found], COMMANDS)
        assert "Searched" not in await page.text(COMMANDS)
        monkeypatch.setattr(commands, "SEARCHED_MAX", 3)
        await page.fill("command_id", "-17")
        await page.shows("Searched 3 commands, back to those that expire on ", COMMANDS)
        assert "No command matches" not in await page.text(COMMANDS)
        await page.click("Search further")
        await page.lists(["order-17"], COMMANDS)


async def test_a_recall_is_confirmed_and_a_sent_command_says_why_not(broker, tmp_path, chromium):
    await broker.subscriber(b"gate", b"cmd/gate")
    await send(broker, "sent", device="gate")
    for name in "abc":
        await send(broker, name)
    async with visited(broker, tmp_path, chromium, "/#commands") as (page, _):
        await page.shows("too late for a recall, because the device may already have", COMMANDS)
        await page.act("Recall", COMMANDS)
        await page.act("Recall", QUESTION)
        await page.shows("Recalled c. door will never get it.", ".notices")
        await page.shows("it was recalled", COMMANDS)
        await page.fill("command_device", "door")
        await page.act("Recall all of this device")
        await page.act("Recall all of this device", QUESTION)
        await page.shows("Recalled 2 commands of door.", ".notices")
    assert await status(broker, "a") == "dropped (cancelled)"
    assert await status(broker, "sent") == "pending (sent)"


async def test_the_limit_on_commands_has_advice_and_a_link(broker, tmp_path, chromium):
    await send(broker)
    await broker.restart(max_open_command_bytes=round(broker.core.commands.table.bytes / 0.9))
    async with visited(broker, tmp_path, chromium) as (page, _):
        await page.shows("90% of max_open_command_bytes", ".verdict")
        assert (await page.text(".verdict")).endswith("at which new ids are refused.")
        await page.shows("Unsent commands wait mostly for 'door' (1).", ".advice")
        await page.shows("amqtt-durable docs commands", ".advice")
        await page.click("Commands", ".verdict")
        await page.lists(["a"], COMMANDS)


async def test_long_ids_show_their_end(broker, tmp_path, chromium):
    name = "building-north-" * 10 + "door-00017"
    await send(broker, name, device=name)
    ends_are_visible = """
        return [...document.querySelectorAll("tbody .name")].map((name) => {
            const range = document.createRange();
            range.selectNode(name.lastChild);
            const [end, all] = [range, name].map((one) => one.getBoundingClientRect());
            return [name.lastChild.data, end.right <= all.right + 1 && all.width < 400];
        });
    """
    async with visited(broker, tmp_path, chromium, "/#commands") as (page, _):
        await page.lists([name], COMMANDS)
        assert await page.script(ends_are_visible) == [["door-00017", True]] * 2
