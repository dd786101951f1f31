"""Live messages: the route /messages, the command `subscribe` and the dashboard's list."""

import asyncio
import itertools
import json
import logging
import re
import signal
import subprocess
import sys
from contextlib import asynccontextmanager, contextmanager
from functools import partial

import pytest

from broker_ext.admin import watches
from broker_ext.admin.client import PAYLOAD_BYTES_MAX, call
from broker_ext.admin.operations import Caller
from broker_ext.admin.routes import Routes
from broker_ext.routing import watchers
from broker_ext.wire import Puback, Reason
from tests.broker_ext.admin.control_socket import command, controlled
from tests.broker_ext.admin.dashboard import EVIL, link_to, visited
from tests.broker_ext.admin.fake_cluster import FakeCluster
from tests.broker_ext.admin.http_api import admin_listener_of
from tests.broker_ext.shards.served import client_id_on, served
from tests.support.device import Device
from tests.support.mqtt import running
from tests.support.processes import background, serving
from tests.support.waiting import TIMEOUT_S, until

LIVE = "section:has(#live)"
PROGRESS = f"{LIVE} .progress"


class Stream:
    def __init__(self, response):
        self.response, self.skipped = response, 0

    async def batch(self):
        event = b""
        async with asyncio.timeout(TIMEOUT_S):
            while not event.endswith(b"\n\n"):
                event += await self.response.content.readuntil(b"\n\n")
        batch = json.loads(event.removeprefix(b"data: "))
        self.skipped += batch["skipped"]
        return batch["messages"]

    async def through(self, topic):
        """Return the messages up to the first one of a topic."""
        messages = []
        while not messages or messages[-1]["topic"] != topic:
            messages += await self.batch()
        return messages


@asynccontextmanager
async def watching(operator, *filters):
    async with operator.request("POST", "/messages", given={"filters": filters}) as response:
        stream = Stream(response)
        assert await stream.batch() == []
        yield stream


def is_watched(broker, topic=b"a"):
    return broker.core.router.route(topic).is_observed


async def test_each_matching_message_is_shown_once_with_its_publisher(broker, tmp_path, caplog):
    caplog.set_level(logging.INFO)
    device = await broker.connect(b"device", clean=True)
    device.publish(b"a/old", b"retained", qos=0, retain=True)
    await device.deliver(b"a/1", b"before")  # the route is cached
    async with admin_listener_of(broker, tmp_path) as operator:
        async with watching(operator, "a/#", "+/1") as stream:
            await device.deliver(b"a/1", "geöffnet".encode())
            await device.deliver(b"b/2", b"other")
            device.publish(b"b/1", b"\xff\x00", qos=0, retain=True)
            await device.quiet()
            await operator.call("publish", topic="a/end")
            text, binary, end = await stream.through("a/end")
        await until(
            lambda: broker.core.router.publish(b"a/1", b"", 0) or not is_watched(broker, b"a/1")
        )
    assert text == {
        "at_ms": broker.clock.now_ms(),
        "topic": "a/1",
        "origin": "device",
        "qos": 1,
        "retain": False,
        "payload_bytes": 9,
        "encoding": "utf-8",
        "payload": "geöffnet",
    }
    assert (binary["encoding"], binary["payload"], binary["retain"]) == ("base64", "/wA=", True)
    assert end["origin"] == ""
    assert "watches the messages of ['a/#', '+/1']" in caplog.text
    assert "geöffnet" not in caplog.text


async def test_a_watcher_is_no_subscriber(tmp_path):
    async with (
        running(receipts=["cmd/#"]) as broker,
        admin_listener_of(broker, tmp_path) as operator,
    ):
        backend = await broker.subscriber(b"backend", b"$events/dropped/#")
        device = await broker.connect(b"device", clean=True, version=5)
        async with watching(operator, "#", "$odd/#") as stream:
            device.publish(b"$odd/1", b"1", qos=1)
            assert (await device.next(Puback)).reason == Reason.NO_MATCHING_SUBSCRIBERS
            _, answer = await operator.call("publish", topic="cmd/1", payload="open")
            assert answer["result"] == {"offset": 0, "has_subscribers": False}
            assert [one["topic"] for one in await stream.through("cmd/1")] == ["$odd/1", "cmd/1"]
            (receipt,) = await backend.payloads(1)
            assert json.loads(receipt)["reason"] == "no_subscriber"
            _, answer = await operator.call("problems")
            assert [one["client_id"] for one in answer["result"]["problems"]] == ["device"]


@pytest.mark.parametrize(("limit", "value"), [("QUEUE_MESSAGES_MAX", 5), ("QUEUE_BYTES_MAX", 20)])
async def test_a_slow_watcher_gets_the_newest_messages_and_the_number_of_the_others(
    broker, tmp_path, monkeypatch, limit, value
):
    monkeypatch.setattr(watchers, limit, value)
    async with admin_listener_of(broker, tmp_path) as operator, watching(operator, "#") as stream:
        for number in range(100, 150):
            broker.core.router.publish(b"a", b"%d" % number, 0)
        messages = await stream.through("a")
    assert [one["payload"] for one in messages] == ["145", "146", "147", "148", "149"]
    assert stream.skipped == 45


@pytest.mark.parametrize(
    "given",
    [
        {},
        {"filters": []},
        {"filters": "a"},
        {"filters": [""]},
        {"filters": ["a", "a/#/b"]},
        {"filters": ["\ud800"]},
        {"filters": ["$share/g/a"]},
        {"filters": ["a"] * 101},
    ],
    ids=lambda value: ascii(value)[:30],
)
async def test_a_bad_request_is_refused(broker, tmp_path, given):
    async with admin_listener_of(broker, tmp_path) as operator:
        assert (await operator.ask("POST", "/messages", given=given))[0] == 400
    assert not is_watched(broker)


async def test_watching_needs_the_right_to_publish_and_a_free_place(broker, tmp_path, monkeypatch):
    monkeypatch.setattr("broker_ext.admin.routes.WATCHERS_MAX", 1)
    given = {"filters": ["#"]}
    async with admin_listener_of(broker, tmp_path) as operator:
        assert (await operator.ask("POST", "/messages", token="", given=given))[0] == 401
        async with watching(operator, "b"):
            assert (await operator.ask("POST", "/messages", given=given))[0] == 503
        monkeypatch.setattr(Routes, "_caller", lambda *_: Caller("reader", may_write=False))
        assert (await operator.ask("POST", "/messages", given=given))[0] == 401
    assert not is_watched(broker)


@pytest.mark.unix_socket
async def test_a_standby_names_the_node_to_watch(broker, tmp_path):
    cluster = broker.core.cluster = FakeCluster()
    async with controlled(broker, tmp_path):
        cluster.name, broker.core.is_loaded = "site-2", False
        done = await command(tmp_path, "subscribe", "#")
    assert (done.exit_code, "ask node site-1" in done.stderr) == (1, True)


@pytest.mark.unix_socket
async def test_the_command_prints_one_harmless_line_for_each_message(broker, tmp_path, monkeypatch):
    monkeypatch.setattr(watchers, "QUEUE_MESSAGES_MAX", 5)
    payloads = [b"lost", "ä\x1b[2J\n\u202e\x9b".encode(), b"\xff\x00", b"", b"x" * 300_000, b"late"]
    async with controlled(broker, tmp_path):
        printing = asyncio.ensure_future(command(tmp_path, "subscribe", "a/+", "--count", "4"))
        await until(lambda: is_watched(broker, b"a/1"))
        for payload in payloads:
            broker.core.router.publish(b"a/\x07", payload, 0, origin=b"dev\r", retain=not payload)
        done = await printing
    assert [line.split("  ", 1)[1] for line in done.stdout.splitlines()] == [
        r"'a/\x07'  (from 'dev\r')  ä\x1b[2J\n\u202e\x9b",
        r"'a/\x07'  (from 'dev\r', binary)  ff 00",
        r"'a/\x07'  (from 'dev\r', retain, empty)",
        r"'a/\x07'  (from 'dev\r', first 262 kB of 300 kB)  " + "x" * PAYLOAD_BYTES_MAX,
    ]
    assert (done.exit_code, "has skipped 1 message\n" in done.stderr) == (0, True)


@contextmanager
def subscribed(data, *words):
    """Run `subscribe` in a process of its own, from the moment at which it watches."""
    program = [sys.executable, "-c", "from broker_ext.cli import main; main()"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with background([*program, "subscribe", "--data", str(data), *words], **pipes) as process:
        assert process.stderr.readline().startswith("watching")
        yield process


@pytest.mark.campaign
@pytest.mark.unix_socket
@pytest.mark.parametrize("end", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_the_command_ends_at_ctrl_c_and_with_its_broker(tmp_path, end):
    with (
        serving("--data", str(tmp_path), "--bind", "127.0.0.1:0") as broker,
        subscribed(tmp_path, "#", "--json") as watcher,
    ):
        call(tmp_path, "publish", topic="a", payload="\x1b\x7f")
        line = watcher.stdout.readline()
        assert (json.loads(line)["payload"], line.strip().isprintable()) == ("\x1b\x7f", True)
        (watcher if end == signal.SIGINT else broker.process).send_signal(end)
        ended = watcher.wait(TIMEOUT_S), watcher.stderr.read()
    assert ended == (
        (0, "") if end == signal.SIGINT else (1, "amqtt-durable: the broker has stopped\n")
    )


@pytest.mark.campaign
@pytest.mark.unix_socket
def test_a_frozen_watcher_delays_neither_publishers_nor_the_stop_and_counts_its_gap(tmp_path):
    with (
        serving("--data", str(tmp_path), "--bind", "127.0.0.1:0") as broker,
        subscribed(tmp_path, "#", "--json") as watcher,
        subscribed(tmp_path, "#"),  # whose output is never read
    ):
        for number in range(100):
            call(tmp_path, "publish", topic=str(number), payload="x" * 100_000)
        topics = []
        while "99" not in topics:
            topics.append(json.loads(watcher.stdout.readline())["topic"])
        assert broker.signal(signal.SIGTERM) == 0
        said = watcher.stderr.read().splitlines()
        assert "Traceback" not in broker.err.read()
    skipped = sum(int(line.split()[-2]) for line in said if "skipped" in line)
    assert 0 < skipped == 100 - len(topics)


@pytest.mark.campaign
@pytest.mark.linux("shards")
async def test_one_shard_shows_the_messages_of_all(tmp_path):
    def watch_a_shard():
        with subscribed(tmp_path / "shard-0", "#", "--count", "4", "--json") as watcher:
            for shard in range(2):
                with Device(broker.port, client_id_on(shard, 2)) as device:
                    for qos in (0, 1):
                        device.publish(f"from/{shard}/{qos}", b"1", qos=qos)
            return watcher.communicate(timeout=TIMEOUT_S)[0].splitlines()

    with served(tmp_path, 2) as broker:
        assert "--data DATA/shard-0" in (await command(tmp_path, "subscribe", "#")).stderr
        topics = sorted(json.loads(line)["topic"] for line in watch_a_shard())
    assert topics == ["from/0/0", "from/0/1", "from/1/0", "from/1/1"]


async def test_the_dashboard_lists_filters_and_pauses(broker, tmp_path, chromium):
    device = await broker.connect(b"device", clean=True)
    async with visited(broker, tmp_path, chromium, "/#live") as (page, _):
        await page.type("live_filter", "a/#/b")
        await page.shows("is not a valid topic filter", LIVE)
        await page.type("live_filter", "a/+")
        await page.shows("0 messages so far", LIVE)
        await device.deliver(b"b/1", b"other")
        await device.deliver(b"a/1", EVIL.encode() + b"\x1b")
        await device.deliver(b"a/2", b"\xff\x00")
        await page.lists(["a/2", "a/1"], LIVE)
        assert [row[1:3] for row in await page.rows(LIVE)] == [
            ["binary ff 00", "device"],
            [EVIL + r"\u001b", "device"],
        ]

        await page.click("Pause", LIVE)
        await page.shows("Paused", LIVE)
        await device.deliver(b"a/3", *[b"x"] * 149, b"y" * 200 + b"end")
        await page.shows("Paused, with 150 newer messages", LIVE)
        await page.lists(["a/2", "a/1"], LIVE)
        await page.click("Resume", LIVE)
        await page.lists(["a/3"] * 100, LIVE)
        await page.click("Payload", LIVE)
        await page.shows("yend", "dialog")
        await page.click("×", "dialog")  # noqa: RUF001 - the button's text

        await page.click("Stop", LIVE)
        await page.lacks("Watching", LIVE)
        await until(lambda: not is_watched(broker, b"a/1"))


async def test_the_dashboard_marks_a_gap_and_watches_again(broker, tmp_path, chromium, monkeypatch):
    monkeypatch.setattr(watchers, "QUEUE_MESSAGES_MAX", 1)
    async with visited(broker, tmp_path, chromium, "/#live") as (page, operator):
        await page.click("Watch", LIVE)
        await page.shows("Watching #", LIVE)
        for topic in (b"a", b"b", b"c"):
            broker.core.router.publish(topic, b"1", 0)
        await page.shows("has skipped 2 messages", LIVE)
        bind = operator.listener.url.removeprefix("http://")
        await operator.listener.stop()
        await page.shows("messages may be missing here", LIVE)
        await page.lacks("Watching", LIVE)
        async with admin_listener_of(broker, tmp_path, bind=bind):
            await page.shows("Watching #", LIVE)
            broker.core.router.publish(b"d", b"1", 0)
            await page.lists(["d", "c"], LIVE)


async def test_the_dashboard_watches_again_after_no_answer(broker, tmp_path, chromium, monkeypatch):
    poll, is_frozen = Routes._poll_watch, False

    async def slowly(routes, request):
        await until(lambda: not is_frozen)
        return await poll(routes, request)

    monkeypatch.setattr(Routes, "_poll_watch", slowly)
    async with visited(broker, tmp_path, chromium, "/#live") as (page, _):
        await page.script(
            "const { timeout } = AbortSignal;"
            "AbortSignal.timeout = (ms) => timeout.call(AbortSignal, ms === 15000 ? 1500 : ms)"
        )
        await page.click("Watch", LIVE)
        await page.shows("Watching #", LIVE)
        is_frozen = True
        await page.shows("The connection was lost", PROGRESS)
        is_frozen = False
        await page.shows("Watching #", LIVE)


async def test_the_status_line_keeps_a_burst_and_an_outage(broker, tmp_path, chromium):
    async with visited(broker, tmp_path, chromium, "/#live") as (page, operator):
        await page.click("Watch", LIVE)
        await page.shows("Watching #", LIVE)
        for _ in range(5000):
            broker.core.router.publish(b"burst", b"x" * 4000, 0)
        await page.shows("5,000 messages so far", PROGRESS)
        await page.click("Pause", LIVE)
        bind = operator.listener.url.removeprefix("http://")
        await operator.listener.stop()
        async with admin_listener_of(broker, tmp_path, bind=bind):
            await page.shows("The connection was lost on", PROGRESS)
            await page.shows("Watching #", LIVE)
            for _ in range(100):
                broker.core.router.publish(b"later", b"1", 0)
            await page.click("Resume", LIVE)
            await page.lists(["later"] * 100, LIVE)
            line = await page.text(PROGRESS)
    assert re.search(r"4,\d00 messages came too fast.* The connection was lost on", line), line


@asynccontextmanager
async def traffic(broker):
    async def publish():
        for number in itertools.count():
            broker.core.router.publish(b"a", b"%d" % number, 0)
            await asyncio.sleep(0.01)

    task = asyncio.create_task(publish())
    try:
        yield
    finally:
        task.cancel()


async def test_the_list_is_drawn_a_few_times_a_second_and_not_in_a_pause(
    broker, tmp_path, chromium
):
    record = """
        window.draws = [];
        new MutationObserver(() => draws.push(performance.now()))
            .observe(document.querySelector(".live"), {childList: true, subtree: true});
    """
    async with visited(broker, tmp_path, chromium, "/#live") as (page, _), traffic(broker):
        await page.click("Watch", LIVE)
        await page.rows(LIVE)
        await page.script(record)
        await page.comes_true("draws.length >= 6")
        assert await page.script("return draws[5] - draws[0]") > 5 * 250
        await page.click("Pause", LIVE)
        await page.shows("Paused", LIVE)
        await page.script(record)
        await page.comes_true(
            f"/with \\d{{3}} newer/.test(document.querySelector('{PROGRESS}').innerText)"
        )
        assert await page.script("return draws") == []


async def test_tab_passes_a_running_list_and_enters_a_paused_one(broker, tmp_path, chromium):
    async def after_the_list():
        await page.script("document.querySelector('.live').focus()")
        await page.press("\t")
        return await page.script(
            "const at = document.activeElement; return at.name || at.innerText"
        )

    async with visited(broker, tmp_path, chromium, "/#live") as (page, _), traffic(broker):
        await page.click("Watch", LIVE)
        await page.rows(LIVE)
        assert await after_the_list() == "topic"
        await page.click("Pause", LIVE)
        await page.shows("Paused", LIVE)
        assert await after_the_list() == "Payload"


@pytest.mark.nightly
async def test_several_windows_watch_and_publish(broker, tmp_path, chromium):
    first = chromium.current_window_handle
    async with visited(broker, tmp_path, chromium, "/#live") as (page, operator):
        try:
            for number in range(4):
                if number:
                    await asyncio.to_thread(chromium.switch_to.new_window, "window")
                    link = link_to(operator.listener.url, operator.token)
                    await asyncio.to_thread(chromium.get, link)
                    await page.click("Messages")
                await page.click("Watch", LIVE)
                await page.shows("Watching #", LIVE)
            await page.type("topic", "from/the/last")
            for window in chromium.window_handles:
                await asyncio.to_thread(chromium.switch_to.window, window)
                await page.lists(["from/the/last"], LIVE)
        finally:
            for window in set(chromium.window_handles) - {first}:
                await asyncio.to_thread(chromium.switch_to.window, window)
                await asyncio.to_thread(chromium.close)
            chromium.switch_to.window(first)


async def test_a_watch_outlasts_its_view_and_its_rows_outlast_stop(broker, tmp_path, chromium):
    async with visited(broker, tmp_path, chromium, "/#live") as (page, _):
        await page.type("live_filter", "a/+")
        await page.shows("Watching a/+", LIVE)
        await page.click("Sessions")
        await page.lacks("Live messages")
        broker.core.router.publish(b"a/1", b"1", 0)
        await page.click("Messages")
        await page.lists(["a/1"], LIVE)
        assert (
            await page.script("return document.querySelector('[name=live_filter]').value") == "a/+"
        )
        await page.click("Stop", LIVE)
        await page.shows("Stopped watching a/+. 1 message.", PROGRESS)
        await page.lists(["a/1"], LIVE)


@pytest.mark.parametrize("end", ["Lock", "leave"])
async def test_a_watch_ends_with_its_dashboard(broker, tmp_path, chromium, end):
    async with visited(broker, tmp_path, chromium, "/#live") as (page, _):
        await page.type("live_filter", "$events/#")
        await page.shows("A watch is no subscriber", LIVE)
        assert is_watched(broker, b"$events/a")
        await (page.click(end) if end == "Lock" else page.script("location = 'about:blank'"))
        await until(lambda: not is_watched(broker, b"$events/a"))


async def test_polled_watches_are_private_and_limited(broker, tmp_path, monkeypatch):
    monkeypatch.setattr(watches, "WATCHES_MAX", 1)
    monkeypatch.setattr(watches, "CHARACTERS_MAX", 10)
    given = {"filters": ["#"]}
    async with admin_listener_of(broker, tmp_path) as operator:
        assert (await operator.ask("POST", "/watches", token="", given=given))[0] == 401
        path = "/watches/" + (await operator.ask("POST", "/watches", given=given))[1]["id"]
        assert (await operator.ask("POST", "/watches", given=given))[0] == 503
        for method in ("POST", "DELETE"):
            assert (await operator.ask(method, path, token=""))[0] == 401
        for payload in (b"first", b"second"):
            broker.core.router.publish(b"a", payload, 0)
        async with asyncio.timeout(TIMEOUT_S):
            while not (batch := (await operator.ask("POST", path))[1])["messages"]:
                pass
        assert (batch["skipped"], [one["payload"] for one in batch["messages"]]) == (1, ["second"])

        monkeypatch.setattr(watches, "IDLE_S", 0)
        broker.core.router.publish(b"a", b"", 0)
        await until(lambda: not is_watched(broker))
        assert (await operator.ask("POST", path))[0] == 404
        assert (await operator.ask("POST", "/watches", given=given))[0] == 200
    assert not is_watched(broker)


@pytest.mark.unix_socket
async def test_the_command_says_that_events_need_a_subscriber(broker, tmp_path):
    async with controlled(broker, tmp_path):
        for topic, is_told in (("$events/a", True), ("a", False)):
            printing = asyncio.ensure_future(command(tmp_path, "subscribe", topic, "--count", "1"))
            await until(partial(is_watched, broker, topic.encode()))
            broker.core.router.publish(topic.encode(), b"1", 0)
            assert ("no subscriber" in (await printing).stderr) == is_told


async def test_text_stays_text_if_its_cut_splits_a_character(broker, tmp_path):
    text = "x" * (PAYLOAD_BYTES_MAX - 1) + "é"
    async with admin_listener_of(broker, tmp_path) as operator, watching(operator, "#") as stream:
        broker.core.router.publish(b"whole", text.encode()[-3:-1], 0)
        broker.core.router.publish(b"cut", text.encode(), 0)
        whole, cut = await stream.through("cut")
    assert (whole["encoding"], cut["encoding"]) == ("base64", "utf-8")
    assert cut["payload"] == text[:-1]
