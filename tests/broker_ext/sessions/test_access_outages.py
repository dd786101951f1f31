"""No message or will is lost while the server behind an ACL plugin fails or hangs.

A check is *undecided* if the server answers neither yes nor no, for example with HTTP 503.
"""

import asyncio
from dataclasses import replace
from itertools import chain, cycle, repeat
from types import SimpleNamespace

import pytest
from aiohttp import test_utils, web
from amqtt.contrib.http import RequestMethod, ResponseMode
from amqtt.plugins.base import BaseTopicPlugin

from broker_ext.admin.client import readiness
from broker_ext.metrics.counters import DropReason
from broker_ext.plugin import outages
from broker_ext.sessions import backoff
from broker_ext.sessions import wills as wills_module
from broker_ext.wire import Puback, Pubrec
from tests.broker_ext.sessions.acl import HOUR_MS, Acl, topics
from tests.broker_ext.sessions.wills import wills
from tests.support import amqtt_broker
from tests.support.mqtt import Hooks, running, will
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

MODES = [mode.value for mode in ResponseMode]


@pytest.fixture
def acl(broker, monkeypatch):
    return Acl(broker, monkeypatch)


@pytest.fixture
async def http(tmp_path, request):
    """A broker with amqtt's HTTP ACL plugin, and a mock of the plugin's server.

    ``status`` maps the action (1 = receive, 4 = subscribe) to an HTTP status. If ``status`` returns
    None, the server aborts the connection.
    """
    http = SimpleNamespace(status=lambda _: 200)

    async def answer(question):
        status = http.status((await question.json())["acc"])
        if status is None:
            question.transport.abort()
            return web.Response()
        if request.param == "text":
            return web.Response(text="ok", status=status)
        return web.json_response({"ok": True}, status=status)

    async with test_utils.RawTestServer(answer) as server:
        mode = ResponseMode(request.param)
        options = {"host": server.host, "port": server.port, "response_mode": mode}
        options["request_method"] = RequestMethod.POST
        plugins = {**amqtt_broker.ANONYMOUS, "amqtt.contrib.http.TopicAuthHttpPlugin": options}
        async with amqtt_broker.running(tmp_path, plugins=plugins) as http.broker:
            yield http


def in_turn(answers):
    return lambda *_: next(answers)


@pytest.mark.main_path
@pytest.mark.parametrize("http", ["status", "json"], indirect=True)
async def test_all_messages_arrive_if_every_second_acl_request_fails(http):
    client = await http.broker.subscriber(b"c", b"a")
    http.status = in_turn(cycle([503, 200]))
    for payload in topics(b"a", 10):
        http.broker.core.router.publish(b"a", payload, 1)
    for payload in topics(b"a", 10):
        assert await client.payloads(1) == [payload]


@pytest.mark.main_path
@pytest.mark.parametrize("http", MODES, indirect=True)
@pytest.mark.parametrize(("status", "dropped"), [(503, 0), (429, 0), (None, 0), (403, 1)])
async def test_only_a_definite_no_drops_a_message(http, status, dropped):
    core = http.broker.core
    await http.broker.subscriber(b"c", b"a")
    http.status = lambda action: status if action == 1 else 200
    core.router.publish(b"a", b"", 1)
    while not (core.metrics.forbidden or core.losses.denied):  # noqa: ASYNC110 - a turn, not a time
        await asyncio.sleep(0)
    assert core.metrics.forbidden == dropped


@pytest.fixture
def _short_pauses(monkeypatch):
    monkeypatch.setattr(backoff, "RECHECK_MS_MIN", 1)
    monkeypatch.setattr(backoff, "RECHECK_MS_MAX", 1)


@pytest.mark.usefixtures("_short_pauses")
@pytest.mark.parametrize("http", MODES, indirect=True)
@pytest.mark.parametrize(("qos", "status"), [(1, 503), (2, 503), (1, None)])
async def test_publishes_wait_in_order_until_the_server_is_back(http, qos, status, caplog):
    subscriber = await http.broker.subscriber(b"c", b"a")
    device = await http.broker.connect(b"device")
    http.status = in_turn(chain([status] * 5, repeat(200)))
    await device.deliver(b"a", *topics(b"a", 3), qos=qos)
    assert http.broker.core.metrics.dropped_publish_denied == 0
    assert await subscriber.payloads(3) == topics(b"a", 3)
    assert caplog.text.count("the access server fails") == 1


@pytest.mark.usefixtures("_short_pauses")
@pytest.mark.parametrize("http", ["json"], indirect=True)
async def test_health_warns_while_a_publish_waits_beyond_the_grace_period(
    http, tmp_path, monkeypatch
):
    async def warnings():
        health = await asyncio.to_thread(readiness, tmp_path)
        assert health["ready"]
        return [one["state"] for one in health["checks"] if one["name"] == "topics"]

    async def is_healthy():
        return not await warnings()

    monkeypatch.setattr(outages, "PROBE_PAUSE_S", 0)
    monkeypatch.setattr(outages, "RECOVERY_S", 0.5)
    http.broker.core.registry.settings = replace(http.broker.core.settings, denial_grace_s=0)
    device = await http.broker.connect(b"device")
    await device.deliver(b"a", b"before")
    assert await warnings() == []
    http.status = lambda _: 503
    device.publish(b"a", b"reading", 1)
    assert await until(warnings) == ["warning"]
    assert await device.until_ping() == []
    http.status = lambda _: 200
    await device.next(Puback)
    assert http.broker.core.metrics.dropped_publish_denied == 0
    await until(is_healthy)


@pytest.mark.parametrize("http", ["json"], indirect=True)
async def test_a_stopped_acl_plugin_does_not_disconnect_publishers(http, caplog):
    device = await http.broker.connect(b"device")
    await http.broker.broker.plugins_manager.get_plugin("TopicAuthHttpPlugin").http.close()
    device.publish(b"a", b"reading", 1)
    assert await device.until_ping() + await device.until_ping() == []
    assert list(http.broker.core.registry.owners) == [b"device"]
    assert "its plugin has stopped" in caplog.text


@pytest.mark.parametrize("http", ["json"], indirect=True)
@pytest.mark.parametrize(("status", "code"), [(503, 0x80), (403, 0x87)])
async def test_an_undecided_subscribe_gets_0x80_and_keeps_the_old_subscription(http, status, code):
    client = await http.broker.subscriber(b"c", b"a", version=5)
    http.status = lambda action: status if action == 4 else 200
    assert await client.subscribe(b"a") == bytes([code])
    http.broker.core.router.publish(b"a", b"still subscribed", 1)
    assert await client.payloads(1) == [b"still subscribed"]


@pytest.fixture
def publishing(broker, monkeypatch):
    """A mock ACL that answers ``answers[topic]`` for a PUBLISH. None means undecided."""
    plugin = SimpleNamespace(answers={b"bad": None, b"good": True}, questions=0)

    async def may_publish(_, topic):
        plugin.questions += 1
        return plugin.answers[topic]

    broker.slow = True
    monkeypatch.setattr(Hooks, "may_publish", may_publish)
    return plugin


@pytest.mark.parametrize(("qos", "answer"), [(1, Puback), (2, Pubrec)])
async def test_an_undecided_publish_is_not_acknowledged(broker, publishing, qos, answer):
    subscriber = await broker.subscriber(b"c", b"bad")
    device = await broker.connect(b"device")
    device.publish(b"bad", b"reading", qos)
    assert await device.until_ping() == []
    device = await broker.connect(b"device")
    publishing.answers[b"bad"] = True
    device.publish(b"bad", b"reading", qos)
    await device.next(answer)
    assert await subscriber.payloads(1) == [b"reading"]
    await subscriber.quiet()
    assert broker.core.metrics.dropped_publish_denied == 0


@pytest.mark.usefixtures("_short_pauses")
async def test_a_topic_that_stays_undecided_delays_its_publisher_only_once(broker, publishing):
    subscriber = await broker.subscriber(b"c", b"#")
    device = await broker.connect(b"device")
    for topic in (b"bad", b"good", b"bad", b"good"):
        device.publish(topic, topic, 1)
    await until(lambda: publishing.questions >= 5)
    assert await device.until_ping() == []
    broker.clock.advance(ms=HOUR_MS)
    assert await subscriber.payloads(2) == [b"good"] * 2
    assert broker.core.metrics.dropped_publish_denied == 2


async def test_an_undecided_qos0_message_is_dropped_and_delays_no_later_message(broker, publishing):
    subscriber = await broker.subscriber(b"c", b"#")
    device = await broker.connect(b"device")
    device.publish(b"bad", b"bad", 0)
    device.publish(b"good", b"good", 1)
    assert await subscriber.payloads(1) == [b"good"]
    assert (publishing.questions, broker.core.metrics.dropped_publish_denied) == (3, 1)


class DeniesWithNone(BaseTopicPlugin):
    async def topic_filtering(self, *, topic=None, **_):
        return topic != "a/secret" or None


async def test_none_from_a_custom_plugin_denies_the_message_without_pausing_delivery(tmp_path):
    plugins = {**amqtt_broker.ANONYMOUS, f"{__name__}.DeniesWithNone": {}}
    async with amqtt_broker.running(tmp_path, plugins=plugins) as broker:
        client = await broker.subscriber(b"c", b"a/#")
        for topic in (b"a/secret", b"a/open"):
            broker.core.router.publish(topic, topic, 1)
        assert await client.payloads(1) == [b"a/open"]
        assert broker.core.metrics.forbidden == 1


async def test_a_plugin_that_contradicted_itself_is_asked_more_often(broker, acl, monkeypatch):
    client = await broker.subscriber(b"c", b"a/#")
    answers = chain([False, True], [False] * 10, repeat(True))
    monkeypatch.setattr(Hooks, "may_receive", in_turn(answers))
    await acl.publish(*topics(b"a", 3))
    assert await client.payloads(2) == topics(b"a", 2)


@pytest.mark.parametrize("recovers", [True, False])
async def test_an_undecided_topic_waits_for_the_grace_period(broker, acl, monkeypatch, recovers):
    client = await broker.subscriber(b"c", b"a/#")
    answers = {b"a/0": None, b"a/1": True}
    monkeypatch.setattr(Hooks, "may_receive", lambda _, topic: asyncio.sleep(0, answers[topic]))
    await acl.publish(*answers)
    await broker.turns(lambda: broker.core.losses.denied or broker.core.metrics.forbidden)
    assert broker.core.metrics.forbidden == 0
    await acl.wait(HOUR_MS // 2)
    await acl.paused()
    if recovers:
        answers[b"a/0"] = True
    await acl.wait(HOUR_MS // 2)
    assert await client.payloads(1) == [b"a/0" if recovers else b"a/1"]
    assert broker.core.metrics.forbidden == (0 if recovers else 1)


async def test_two_short_outages_a_day_apart_drop_nothing(broker, acl):
    await broker.offline_session(b"c", b"a/#")
    await acl.publish(*topics(b"a", 5))
    acl.denied = (b"a",)
    await (await broker.connect(b"c")).disconnect()
    broker.clock.advance(ms=24 * HOUR_MS)
    client = await broker.connect(b"c")
    await acl.wait()
    assert broker.core.metrics.forbidden == 0
    assert broker.core.losses.denied[b"c"] > broker.clock.now_ms()
    await acl.allow()
    assert await client.payloads(5) == topics(b"a", 5)


async def test_a_later_subscription_does_not_hide_a_dropped_backlog(broker, acl):
    await broker.offline_session(b"c", b"a/#")
    await acl.publish(*[b"a/1"] * 50)
    acl.denied = (b"a/#",)
    client = await broker.subscriber(b"c", b"a/1")
    await acl.publish(b"a/1")
    await client.payloads(1)
    await acl.wait(HOUR_MS)
    assert [lost.messages for lost in broker.core.losses.recent] == [50]
    assert broker.core.metrics.forbidden == 50


@pytest.mark.parametrize(("granted", "qos"), [(0, 0), (0, 1), (1, 0)])
async def test_unqueued_qos_0_of_a_paused_subscription_is_counted_as_forbidden(
    monkeypatch, granted, qos
):
    async with running(queue_qos0=False) as broker:
        acl = Acl(broker, monkeypatch)
        await broker.offline_session(b"c", (b"a/#", granted), b"a/1")
        acl.denied = (b"a/#",)
        for connections in (1, 2):
            client = await broker.connect(b"c")
            await acl.publish(b"a/0", b"a/1", qos=qos)
            assert await client.payloads(1) == [b"a/1"]
            await client.quiet()
            assert broker.core.metrics.forbidden == connections
        await acl.allow()
        await acl.publish(b"a/2", qos=qos)
        assert await client.payloads(1) == [b"a/2"]
        assert broker.core.metrics.forbidden == 2


@pytest.fixture
async def hung(monkeypatch):
    """A request that never returns, and advances the event loop's time to trigger timeouts."""
    loop = asyncio.get_running_loop()

    async def request(seconds):
        time = loop.time
        monkeypatch.setattr(loop, "time", lambda: time() + seconds)
        await asyncio.Event().wait()

    return request


async def test_a_hung_request_pauses_only_its_own_subscription(broker, acl, monkeypatch, hung):
    await broker.offline_session(b"c", b"a", b"b")
    await acl.publish(b"a", b"b")
    hangs_s = [10, 5]  # popped from the end: the check at CONNECT, then the first recheck

    async def may_subscribe(_, name):
        return await hung(hangs_s.pop()) if name == b"a" and hangs_s else True

    monkeypatch.setattr(Hooks, "may_subscribe", may_subscribe)
    client = await broker.connect(b"c")
    assert await client.payloads(1) == [b"b"]
    await acl.wait()
    await client.quiet()
    await acl.wait()
    assert await client.payloads(1) == [b"a"]


class WillPlugin:
    """A mock ACL that returns ``answer`` for every will, or raises it if it is an exception."""

    def __init__(self, broker, answer=None):
        self.broker, self.answer = broker, answer
        self.sessions = []
        broker.core.wills.permits = self.permits

    async def permits(self, _, session):
        self.sessions.append(session)
        if isinstance(self.answer, Exception):
            raise self.answer
        return self.answer

    async def wait(self, ms=30_000):
        self.broker.clock.advance(ms=ms)
        self.broker.core.wills.publish_due()
        await self.broker.core.wills.settle()


async def drop_connection(broker, client_id=b"c"):
    await (await broker.connect(client_id, will=will(b"w"))).cut()
    await broker.core.wills.settle()


@pytest.mark.parametrize("http", MODES, indirect=True)
async def test_a_503_does_not_delete_a_will(http):
    client = await http.broker.connect(b"c", will=will(b"w"))
    http.status = in_turn(chain([503] * 3, repeat(200)))
    client.abort()
    await http.broker.left(b"c")
    await http.broker.core.wills.settle()
    assert getattr(http.broker.core.metrics, DropReason.PUBLISH_DENIED) == 0


@pytest.mark.parametrize("answer", [None, ConnectionRefusedError()])
async def test_a_will_is_published_after_an_outage(broker, answer):
    plugin = WillPlugin(broker, answer)
    await drop_connection(broker)
    for _ in range(100):
        await plugin.wait(1000)
    assert len(plugin.sessions) == len([0, 1, 2, 4, 8, 16, 32, 62, 92])
    assert all(plugin.sessions)
    plugin.answer = True
    await plugin.wait()
    assert (broker.core.metrics.wills, await wills(broker)) == (1, [])


async def test_undecided_wills_are_bounded_in_time_and_number(broker, monkeypatch):
    monkeypatch.setattr(wills_module, "UNDECIDED_MAX", 1)
    plugin = WillPlugin(broker)
    await drop_connection(broker)
    await drop_connection(broker, b"one too many")
    await plugin.wait(HOUR_MS - 1)
    assert await wills(broker) == [b"gone"]
    await plugin.wait()
    assert await wills(broker) == []
    assert getattr(broker.core.metrics, DropReason.PUBLISH_DENIED) == 2


async def test_an_undecided_will_outlives_a_crash(durable_broker):
    WillPlugin(durable_broker)
    await drop_connection(durable_broker)
    await durable_broker.core.committer.drain()
    await durable_broker.crash_and_restart(publish_wills_after_crash=False)
    await WillPlugin(durable_broker, answer=True).wait(150_000)
    assert durable_broker.core.metrics.wills == 1


@pytest.mark.main_path
@pytest.mark.promise("P9")
@pytest.mark.parametrize("clean", [False, True])
@pytest.mark.parametrize("takes_over", [False, True])
async def test_an_undecided_will_is_discarded_when_its_client_reconnects(broker, clean, takes_over):
    plugin = WillPlugin(broker)
    await (broker.connect(b"c", will=will(b"w")) if takes_over else drop_connection(broker))
    await broker.connect(b"c", clean=clean)
    plugin.answer = True
    await plugin.wait()
    assert (broker.core.metrics.wills, await wills(broker)) == (0, [])


async def test_a_hung_request_about_a_will_does_not_lock_its_client_out(broker, hung):
    broker.core.wills.permits = lambda *_: hung(5)
    await broker.connect(b"c", will=will(b"w"))
    await broker.connect(b"c")
    assert await wills(broker) == []
