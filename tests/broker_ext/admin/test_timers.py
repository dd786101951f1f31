"""Delayed messages and silent sources in the admin API, the commands and the dashboard."""

import asyncio
import json
import logging

import jsonschema
import msgspec
import pytest

from broker_ext.admin import timer_responses, timers
from broker_ext.admin.client import pages
from broker_ext.admin.operations import Caller, Operations
from broker_ext.config.silence import silence_rules
from tests.broker_ext.admin.control_socket import ask, command, controlled
from tests.broker_ext.admin.dashboard import EVIL, QUESTION, visited
from tests.broker_ext.admin.fake_cluster import FakeCluster
from tests.broker_ext.admin.http_api import call_read_only
from tests.broker_ext.admin.steps import samples
from tests.broker_ext.shards.served import served
from tests.support.mqtt import running

pytestmark = pytest.mark.unix_socket

DELAYED, SILENT = "section:has(#delayed)", "section:has(#silent)"
PUBLISH, TRACE = "section:has(#publish)", "section:has(#message)"


async def answer(broker, name, **arguments):
    body = json.dumps(arguments).encode()
    return await Operations(broker.core).answer(name, body, Caller("test", may_write=True))


async def result(broker, name, **arguments):
    status, found = await answer(broker, name, **arguments)
    assert status == 200, found
    return found["result"]


async def delay(broker, topic, delay_s, **arguments):
    return await result(broker, "publish", topic=topic, delay_ms=delay_s * 1000, **arguments)


def pending_topics(broker):
    return [one.message.topic.decode() for one in broker.core.delayed.pending()]


@pytest.fixture
async def watched():
    """A broker whose sources sensors/1 to sensors/3 fell silent in this order. One is active."""
    async with running(silence=silence_rules({"sensors/+": "1m"})) as broker:
        device = await broker.connect(b"device", clean=True)
        for name in (b"1", b"2", b"3"):
            await device.deliver(b"sensors/" + name, b"1")
            broker.clock.advance(ms=60_000)
            broker.core.silence.start()  # or the step of the clock would be an outage
            broker.core.silence.count(60_000)
            await broker.core.silence.look()
        await device.deliver(b"sensors/4", b"1")
        yield broker


async def test_a_delayed_message_is_stored_listed_and_published_when_due(broker, caplog):
    caplog.set_level(logging.INFO)
    await broker.offline_session(b"valve", b"cmd/#")
    due_ms = broker.clock.now_ms() + 120_000
    assert not (await delay(broker, "cmd/7", 60, key="valve-7", payload="older"))["replaced"]
    done = await delay(broker, "cmd/7", 120, key="valve-7", payload="secret", expiry_s=5)
    assert done == {"offset": 0, "has_subscribers": True, "due_ms": due_ms, "replaced": True}
    await broker.crash_and_restart()
    row = {"number": 2, "key": "valve-7", "topic": "cmd/7", "qos": 1, "retain": False}
    row |= {"due_ms": due_ms, "expires_ms": due_ms + 5000, "payload_bytes": 6}
    assert await call_read_only(broker, "delayed") == (
        200,
        {"result": {"delayed": [row], "next": ""}},
    )
    assert (await result(broker, "figures"))["delayed"]["messages"] == 1
    found = await samples(broker)
    assert (found["delayed_messages",], found["delayed_bytes",]) == (1, broker.core.delayed.bytes)
    assert ("sources_active",) not in found
    assert await broker.history() == []

    broker.clock.advance(ms=120_000)
    await broker.core.release.release_due()
    assert await (await broker.connect(b"valve")).payloads(1) == [b"secret"]
    assert "key='valve-7'" in caplog.text
    assert "secret" not in caplog.text


@pytest.mark.parametrize(
    ("name", "arguments", "status"),
    [
        ("publish", {"topic": "a", "key": "k"}, 400),
        ("publish", {"topic": "a", "key": "", "delay_ms": 1}, 400),
        ("publish", {"topic": "a", "key": "k", "delay_ms": -1}, 400),
        ("publish", {"topic": "$SYS/a", "key": "k", "delay_ms": 1}, 400),
        ("publish", {"topic": "a", "delay_ms": 1}, 409),
        ("delayed_cancel", {}, 400),
        ("delayed_cancel", {"key": ""}, 400),
        ("delayed_cancel", {"key": "\ud800"}, 400),
        ("delayed_cancel", {"key": "k", "number": 1}, 400),
        ("delayed_cancel", {"key": "k", "due_ms": 1}, 400),
        ("message_show", {}, 400),
        ("message_show", {"delayed": 1}, 400),
        ("message_show", {"delayed": 1, "due_ms": 1}, 404),
        ("delayed", {"after": "x"}, 400),
        ("delayed", {"search": "\ud800"}, 400),
    ],
    ids=ascii,
)
async def test_a_bad_request_changes_nothing(name, arguments, status):
    async with running(max_delayed_messages=1) as broker:
        await delay(broker, "kept", 60, key="k")
        assert (await answer(broker, name, **arguments))[0] == status
        assert (pending_topics(broker), broker.core.metrics.published) == (["kept"], 0)


async def test_a_cancel_needs_the_token_and_survives_a_crash(broker):
    await delay(broker, "keyed", 60, key="2")
    await delay(broker, "plain", 60)
    assert (await call_read_only(broker, "delayed_cancel", key="2"))[0] == 401
    assert await result(broker, "delayed_cancel", number=2) == {"cancelled": True}
    await broker.crash_and_restart()
    assert pending_topics(broker) == ["keyed"]
    for was_pending in (True, False):
        assert await result(broker, "delayed_cancel", key="2") == {"cancelled": was_pending}


@pytest.mark.parametrize("searched_max", [1, 3, 5000])
async def test_pages_and_traces_miss_no_message(broker, tmp_path, monkeypatch, searched_max):
    monkeypatch.setattr(timers, "SEARCHED_MAX", searched_max)
    monkeypatch.setattr("broker_ext.admin.client.PAGE", 2)
    for number in range(1, 25):
        await delay(broker, f"cmd/{number % 2}", 100 - number % 3, key=f"key-{number}")
    in_order = sorted(range(1, 25), key=lambda number: -(number % 3))
    odd = [number for number in in_order if number % 2]
    async with controlled(broker, tmp_path):
        twenties = [number for number in in_order if number >= 20]
        for search, numbers in (
            ("", in_order),
            ("cmd/1", odd),
            ("y-24", [24]),
            ("KEY-2", [2, *twenties]),
            ("none", []),
        ):
            found = await asyncio.to_thread(pages, tmp_path, "delayed", 100, search=search)
            assert [row["number"] for row in found["delayed"]] == numbers
        traced = (await ask(tmp_path, "trace", topic="cmd/1"))["delayed"]
    assert (traced["count"], [row["number"] for row in traced["first"]]) == (12, odd[:10])
    jsonschema.validate(traced, msgspec.json.schema(timer_responses.TracedDelays))


async def test_the_commands_delay_list_trace_and_cancel(broker, tmp_path):
    async def printed(*words):
        return (await command(tmp_path, *words)).output

    async with controlled(broker, tmp_path):
        assert "delayed messages" not in await printed("top", "--once")
        assert "needs --delay" in await printed("publish", "cmd/7", "x", "--key", "k")
        assert "no subscriber so far" in await printed("publish", "cmd/8", "x", "--delay", "1h")
        keyed = ("publish", "cmd/7", "close", "--delay", "2m", "--key", "a\x1b")
        assert "replaced" not in await printed(*keyed)
        assert "replaced" in await printed(*keyed)
        rows = [line.split() for line in (await printed("delayed")).splitlines()[1:]]
        assert [(*row[:2], row[-1]) for row in rows] == [
            ("cmd/7", "3", r"'a\x1b'"),
            ("cmd/8", "1", "-"),
        ]
        assert "delayed messages: 2" in await printed("top", "--once")
        assert r"delayed message 3 with the key 'a\x1b' is due" in await printed("trace", "cmd/7")

        for words in (
            ["--search", "8", "--cancel", "a\x1b"],
            ["--cancel", "a\x1b", "--cancel-number", "1"],
        ):
            assert (await command(tmp_path, "delayed", *words)).exit_code == 2
        assert "cancelled" in await printed("delayed", "--cancel", "a\x1b")
        assert pending_topics(broker) == ["cmd/8"]
        assert (await command(tmp_path, "delayed", "--cancel", "1")).exit_code == 1
        assert "cancelled" in await printed("delayed", "--cancel-number", "1")
        assert pending_topics(broker) == []
        assert "`silence` is not set" in await printed("silent")


async def test_silent_sources_are_listed_and_counted(watched, tmp_path, monkeypatch):
    monkeypatch.setattr("broker_ext.admin.client.PAGE", 2)
    now_ms = watched.clock.now_ms()
    async with controlled(watched, tmp_path):
        assert json.loads((await command(tmp_path, "silent", "--json")).stdout)["silent"] == [
            {"source": f"sensors/{3 - age}", "silent_ms": now_ms - age * 60_000}
            | {"period_s": 60, "quiet_s": 60}
            for age in range(3)
        ]
        lines = (await command(tmp_path, "silent", "--search", "/2")).stdout.splitlines()
        assert lines[0] in (await command(tmp_path, "top", "--once")).stdout
    assert lines[0] == "sources: 1 active, 3 silent"
    assert [line.split()[0] for line in lines[3:]] == ["sensors/2"]
    found = await samples(watched)
    assert (found["sources_active",], found["sources_silent",]) == (1, 3)


async def test_a_standby_names_the_owner(broker):
    cluster = broker.core.cluster = FakeCluster()
    cluster.name, broker.core.is_loaded = "site-2", False
    for name in ("delayed", "delayed_cancel", "silent"):
        assert "ask node site-1" in (await answer(broker, name))[1]["error"]["message"]


async def test_the_dashboard_delays_replaces_traces_and_deletes(broker, tmp_path, chromium):
    await delay(broker, EVIL.replace("/", ""), 9000)
    async with visited(broker, tmp_path, chromium, "/#messages") as (page, _):
        await page.fill("topic", "cmd/7")
        await page.fill("delay", "120")
        await page.fill("delay_key", EVIL)
        await page.act("Publish", PUBLISH)
        await page.shows("Stored, and due on", PUBLISH)
        await page.lists(["cmd/7", EVIL.replace("/", "")], DELAYED)
        assert [row[1:3] for row in await page.rows(DELAYED)] == [
            [EVIL, "in 2 min"],
            ["none", "in 2.5 h"],
        ]

        await page.fill("topic", "cmd/8")
        await page.act("Publish", PUBLISH)
        await page.shows("The message to cmd/7", QUESTION)
        assert "cmd/7" in pending_topics(broker)
        await page.act("Replace", QUESTION)
        await page.shows("in place of the key's pending message", PUBLISH)
        await page.click("cmd/8", DELAYED)
        await page.shows(f"key {EVIL}", TRACE)

        for left in (1, 0):
            await page.act("Delete", DELAYED)
            await page.act("Delete", QUESTION)
            await page.lists([EVIL.replace("/", "")] * left, DELAYED)
        assert pending_topics(broker) == []


async def test_the_overview_lists_silent_sources_and_counts_delays(watched, tmp_path, chromium):
    await delay(watched, "cmd/7", 60)
    async with visited(watched, tmp_path, chromium) as (page, _):
        await page.shows("1 delayed message", ".facts")
        await page.shows("3 silent sources", ".facts")
        await page.lists(["sensors/3", "sensors/2", "sensors/1"], SILENT)
        assert (await page.rows(SILENT))[2][1] == "3 min"
        await page.fill("silent_search", "/2")
        await page.lists(["sensors/2"], SILENT)


async def test_a_reused_number_cancels_and_shows_no_other_message(broker):
    due_ms = (await delay(broker, "old", 60, key="k"))["due_ms"]
    await result(broker, "delayed_cancel", key="k")
    await broker.crash_and_restart()
    await delay(broker, "new", 120)
    assert await result(broker, "delayed_cancel", number=1, due_ms=due_ms) == {"cancelled": False}
    assert (await answer(broker, "message_show", delayed=1, due_ms=due_ms))[0] == 404
    assert pending_topics(broker) == ["new"]


async def test_delete_spares_the_message_that_has_replaced_the_named_one(
    broker, tmp_path, chromium
):
    await delay(broker, "cmd/old", 60, key="k", payload=EVIL)
    async with visited(broker, tmp_path, chromium, "/#messages") as (page, _):
        await page.click("Payload", DELAYED)
        await page.shows(EVIL, "dialog")
        await page.click("×", "dialog")  # noqa: RUF001 - the button's text
        await page.act("Delete", DELAYED)
        await page.shows("The message to cmd/old", QUESTION)
        await delay(broker, "cmd/new", 60, key="k")
        await page.act("Delete", QUESTION)
        await page.shows("published or replaced", "dialog")
    assert pending_topics(broker) == ["cmd/new"]


@pytest.mark.parametrize("is_stored", [False, True])
async def test_a_trace_follows_retained_and_delayed_messages(broker, tmp_path, chromium, is_stored):
    if is_stored:
        await broker.offline_session(b"valve", b"cmd/#")
    await result(broker, "publish", topic="cmd/7", payload="open", retain=True)
    await delay(broker, "cmd/7", 60, key="k")
    async with visited(broker, tmp_path, chromium, "/#message/cmd%2F7") as (page, _):
        await page.shows("key k", TRACE)
        await page.act("Delete", DELAYED)
        await page.act("Delete", QUESTION)
        await page.lacks("key k", TRACE)
        await page.shows("retained", TRACE)
        await result(broker, "retained_delete", topic="cmd/7")
        await page.lacks("retained", f"{TRACE} .traced")
        assert ("valve" in await page.text(TRACE)) == is_stored


async def test_a_search_ignores_case_and_finds_the_exact_name_first(tmp_path, chromium):
    async with running(silence=silence_rules({"s/+": "1m"})) as broker:
        device = await broker.connect(b"device", clean=True)
        for number in range(1, 301):
            device.publish(b"s/valve-%d" % number, b"1", qos=0)
            await delay(broker, "cmd", 1000 - number, key=f"valve-{number}")
        await device.quiet()
        broker.core.silence.count(60_000)
        await broker.core.silence.look()
        async with visited(broker, tmp_path, chromium) as (page, _):
            others = [f"valve-{number}" for number in range(199, 190, -1)]
            await page.fill("silent_search", "Valve-1")
            await page.lists([f"s/{name}" for name in ("valve-1", *others)], SILENT)
            await page.go("messages")
            await page.fill("delayed_search", "Valve-1")
            await page.shows("valve-199", DELAYED)
            assert [row[1] for row in await page.rows(DELAYED)] == ["valve-1", *others]


async def test_a_silence_includes_the_grace_of_a_start(tmp_path, chromium):
    async with running(silence=silence_rules({"s/+": "30s"}), will_recovery_delay_s=150) as broker:
        await (await broker.connect(b"device", clean=True)).deliver(b"s/hall", b"1")
        await broker.crash_and_restart()
        broker.core.silence.count(180_000)
        await broker.core.silence.look()
        async with visited(broker, tmp_path, chromium) as (page, _):
            await page.shows("Silent for at least", SILENT)
            ((_, quiet, _, period),) = await page.rows(SILENT)
    assert (quiet, period) == ("3 min", "30 s")


@pytest.mark.campaign
@pytest.mark.linux("shards")
async def test_shards_refuse_a_delay_and_list_nothing(tmp_path):
    with served(tmp_path, 2):
        done = await command(tmp_path, "publish", "a", "1", "--delay", "1m")
        assert (done.exit_code, "cannot be used with shards" in done.stderr) == (1, True)
        for name in ("delayed", "silent"):
            assert await ask(tmp_path, name) == {name: [], "next": ""}
        assert (await command(tmp_path, "delayed", "--cancel", "k")).exit_code == 1
        assert (await ask(tmp_path, "figures"))["delayed"] == {"messages": 0, "bytes": 0}
