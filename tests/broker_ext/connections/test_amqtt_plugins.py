"""amqtt's own ACL, $SYS, JWT and shadow plugins beside ours."""

import asyncio
import json
import time

import jwt
import pytest
from aiohttp import test_utils, web
from amqtt.contrib.http import RequestMethod

from broker_ext.admin.problems import problems_of
from broker_ext.plugin import topic_checks
from broker_ext.wire import Puback, Publish
from broker_ext.wire.properties import Properties, Property
from tests.support.amqtt_broker import ACL_PLUGIN, ANONYMOUS, SYS_PLUGIN, running
from tests.support.mqtt import will

ANY_NAME = "tests.broker_ext.plugin.auth_plugins.AnyName"

SECRET = "s" * 32
JWT = {
    "amqtt.contrib.jwt.UserAuthJwtPlugin": {"secret_key": SECRET, "user_claim": "user"},
    "amqtt.contrib.jwt.TopicAuthJwtPlugin": {
        "secret_key": SECRET,
        "publish_claim": "topics",
        "subscribe_claim": "topics",
        "receive_claim": "topics",
    },
}

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("no_listeners")]


def plugin_of(broker, path):
    return broker.broker.plugins_manager.get_plugin(path.rpartition(".")[2])


async def answer_to(client, topic, payload=b""):
    client.publish(topic, payload)
    return (await client.next(Puback)).reason


async def test_the_acl_plugin_decides_for_each_user_and_action(tmp_path):
    rules = {"publish_acl": {"alice": ["a/#"]}, "acl": {"bob": ["a/#"]}}
    async with running(tmp_path, plugins={ANY_NAME: {}, ACL_PLUGIN: rules}) as broker:
        alice = await broker.connect(b"a", user=b"alice", version=5, clean=True)
        bob = await broker.connect(b"b", user=b"bob", version=5)
        assert await bob.subscribe(b"a/1", b"b", b"$share/g/b") == b"\x01\x87\x87"
        assert await answer_to(alice, b"a/1", b"x") == 0
        assert await bob.payloads(1) == [b"x"]
        assert await answer_to(bob, b"a/1") == 0x87
        assert await alice.subscribe(b"a/1") == b"\x87"


async def test_a_host_program_may_change_the_lists_of_the_acl_plugin(tmp_path, monkeypatch):
    monkeypatch.setattr(topic_checks, "ANSWERS_S", 0.01)
    async with running(
        tmp_path, plugins={ANY_NAME: {}, ACL_PLUGIN: {"publish_acl": {"u": []}}}
    ) as broker:
        allowed = plugin_of(broker, ACL_PLUGIN).config.publish_acl["u"]
        client = await broker.connect(b"c", user=b"u", version=5)
        assert await answer_to(client, b"a") == 0x87
        allowed.append("a")
        assert await answer_to(client, b"a") == 0x10
        allowed.clear()
        await asyncio.sleep(0.02)
        assert await answer_to(client, b"a") == 0x87


async def test_sys_counts_stored_sessions_and_traffic(tmp_path):
    plugins = {**ANONYMOUS, SYS_PLUGIN: {"sys_interval": 3600}}
    async with running(tmp_path, plugins=plugins) as broker:
        for name in (b"1", b"2", b"3", b"forgotten", b"r"):
            await (await broker.subscriber(name, b"$share/g/a")).disconnect()
        await broker.core.forget(b"forgotten")
    async with running(tmp_path, plugins=plugins) as broker:
        reader = await broker.subscriber(b"r", (b"$SYS/broker/+/+/#", 0), (b"b", 0))
        publisher = await broker.connect(b"p", clean=True)
        await publisher.deliver(b"b", bytes(200), b"")
        await reader.publishes(2)
        plugin_of(broker, SYS_PLUGIN).broadcast_dollar_sys_topics()
        packets = [await reader.next(Publish), *await reader.until_ping()]
    values = {one.topic.decode().removeprefix("$SYS/broker/"): one.payload for one in packets}
    expected = {
        "clients/connected": 2,
        "clients/disconnected": 3,
        "clients/total": 5,
        "messages/publish/received": 2,
        "messages/publish/sent": 2,
        "messages/received": 5,
        "messages/sent": 7,
        "load/bytes/received": 2 * 15 + 28 + 208 + 7,
        "load/bytes/sent": 2 * 4 + 6 + 2 * 4 + 206 + 5,
    }
    assert {name: int(values[name]) for name in expected} == expected


def login(user, *topics):
    claims = {"user": user, "topics": topics, "exp": time.time() + 3600}
    signed = jwt.encode(claims, jwt.Key.load(SECRET, "HS256"))
    return {"user": user.encode(), "password": signed.encode()}


@pytest.mark.parametrize("delay_s", [0, 1])
async def test_a_will_is_published_if_the_token_allows_it(tmp_path, delay_s):
    delay = Properties(((Property.WILL_DELAY_INTERVAL, delay_s),))
    async with running(tmp_path, plugins=JWT) as broker:
        reader = await broker.subscriber(b"reader", b"t/#", **login("backend", "t/#"))
        for topic in (b"t/other", b"t/own"):
            last = will(topic, topic)._replace(properties=delay)
            device = await broker.connect(topic, version=5, will=last, **login("d", "t/own"))
            device.abort()
            await broker.left(topic)
        assert await reader.payloads(1) == [b"t/own"]
        await broker.core.wills.settle()
        assert broker.core.metrics.wills == 1
        assert broker.context.get_session("t/own").password is None


async def test_a_will_allowed_by_a_token_survives_a_restart_and_the_token_is_not_stored(tmp_path):
    backend, device = login("backend", "t/#"), login("d", "t/own")
    options = {"will_recovery_delay": 0}
    async with running(tmp_path, plugins=JWT) as broker:
        await broker.subscriber(b"reader", b"t/#", **backend)
        for topic in (b"t/other", b"t/own"):
            await broker.connect(topic, will=will(topic, topic), **device)
        await broker.plugin.on_broker_pre_shutdown()
    stored = [one.read_bytes() for one in tmp_path.rglob("*") if one.is_file()]
    assert device["password"] not in b"".join(stored)
    async with running(tmp_path, plugins=JWT, options=options) as broker:
        assert await (await broker.connect(b"reader", **backend)).payloads(1) == [b"t/own"]
        await broker.core.wills.settle()
        assert broker.core.metrics.wills == 1


async def test_the_puback_of_a_shadow_update_says_whether_it_was_applied(tmp_path):
    plugins = {
        **ANONYMOUS,
        "amqtt.contrib.shadows.ShadowPlugin": {"connection": f"sqlite+aiosqlite:///{tmp_path}/s"},
        "amqtt.contrib.shadows.ShadowTopicAuthPlugin": {},
    }
    update = b"$shadow/lamp/main/update"
    async with running(tmp_path / "data", plugins=plugins) as broker:
        lamp = await broker.subscriber(b"lamp", update + b"/accepted", user=b"lamp", version=5)
        other = await broker.connect(b"other", user=b"other", version=5)
        assert await answer_to(other, update, b'{"state": {"reported": {"other": 1}}}') == 0x87
        assert await answer_to(lamp, update, b'{"state": {"reported": {"on": 1}}}') == 0
        (accepted,) = await lamp.payloads(1)
        assert json.loads(accepted)["state"]["reported"] == {"on": 1}
        assert problems_of(broker.core, b"lamp") == []
        assert await answer_to(lamp, b"$shadow/nothing") == 0x90
        assert "reserved" in problems_of(broker.core, b"lamp")[0]["text"]


async def test_a_backlog_outlives_a_503_behind_the_http_plugin(tmp_path):
    status = 200

    async def answer(_):
        return web.json_response({"ok": True}, status=status)

    payloads = [b"%d" % n for n in range(50)]
    async with test_utils.RawTestServer(answer) as server:
        options = {"host": server.host, "port": server.port, "request_method": RequestMethod.POST}
        http = {"amqtt.contrib.http.TopicAuthHttpPlugin": options}
        async with running(tmp_path, plugins={**ANONYMOUS, **http}) as broker:
            await (await broker.subscriber(b"device", b"cmd/#")).disconnect()
            backend = await broker.connect(b"backend", clean=True)
            for payload in payloads:
                await backend.deliver(b"cmd/1", payload)
            status = 503
            device = await broker.connect(b"device")
            await device.quiet()
            status = 200
            assert await device.payloads(50) == payloads
