"""Publishing through the admin API."""

import asyncio
import json
import logging

import pytest

from broker_ext.admin.client import PAYLOAD_BYTES_MAX
from broker_ext.admin.operations import OPERATIONS, Caller, Operations
from broker_ext.wire import Property
from tests.broker_ext.admin.control_socket import command, controlled
from tests.support.mqtt import running


async def publish(broker, *, may_write=True, **arguments):
    operations = Operations(broker.core, OPERATIONS)
    body = json.dumps(arguments).encode()
    return await operations.answer("publish", body, Caller("test", may_write))


async def test_the_response_comes_after_the_commit_and_the_message_survives_a_crash(broker):
    await broker.offline_session(b"device", b"cmd/#")
    await broker.core.committer.drain()
    commit = broker.store.hang_submit()
    publishing = asyncio.ensure_future(publish(broker, topic="cmd/1", payload="öffnen"))
    await asyncio.wait([publishing], timeout=0.05)
    assert (broker.core.committer.last, publishing.done()) == (1, False)
    commit.release()
    assert await publishing == (200, {"result": {"offset": 1, "has_subscribers": True}})
    await broker.crash_and_restart()
    assert await (await broker.connect(b"device")).payloads(1) == ["öffnen".encode()]


async def test_a_retained_message_without_subscribers_survives_a_crash(broker):
    _, answer = await publish(broker, topic="state", payload="on", qos=0, retain=True)
    assert answer["result"] == {"offset": 0, "has_subscribers": False, "retained": "stored"}
    await broker.crash_and_restart()
    assert await (await broker.subscriber(b"late", b"state")).payloads(1) == [b"on"]


async def test_bytes_and_properties_arrive_and_are_not_logged(broker, caplog):
    caplog.set_level(logging.INFO)
    device = await broker.subscriber(b"device", (b"cmd", 2), version=5)
    status, _ = await publish(
        broker,
        topic="cmd",
        payload="/wBzZWNyZXQ=",
        encoding="base64",
        qos=2,
        expiry_s=60,
        content_type="text/plain",
        response_topic="reply",
        correlation_data="NDI=",
        user_properties=[["key", "hidden"], ["key", "2"]],
    )
    (message,) = await device.publishes(1)
    assert (status, message.payload, message.qos) == (200, b"\xff\x00secret", 2)
    assert set(message.properties.pairs) == {
        (Property.MESSAGE_EXPIRY_INTERVAL, 60),
        (Property.CONTENT_TYPE, b"text/plain"),
        (Property.RESPONSE_TOPIC, b"reply"),
        (Property.CORRELATION_DATA, b"42"),
        (Property.USER_PROPERTY, (b"key", b"hidden")),
        (Property.USER_PROPERTY, (b"key", b"2")),
    }
    assert "test asked for publish topic='cmd'" in caplog.text
    assert not any(secret in caplog.text for secret in ("/wBz", "NDI=", "hidden"))


@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        ({"topic": ""}, 400),
        ({"topic": "a/#"}, 400),
        ({"topic": "a\0"}, 400),
        ({"topic": "\ud800"}, 400),
        ({"topic": "$SYS/a"}, 400),
        ({"topic": "a" * 70_000}, 400),
        ({"topic": "a/" * 1000}, 400),
        ({"qos": 3}, 400),
        ({"expiry_s": -1}, 400),
        ({"payload": "\ud800"}, 400),
        ({"payload": "no base64", "encoding": "base64"}, 400),
        ({"response_topic": "+"}, 400),
        ({"correlation_data": "x" * 70_000}, 400),
        ({"user_properties": [["a", "\0"]]}, 400),
        ({"payload": "x" * (PAYLOAD_BYTES_MAX + 1)}, 413),
        ({"may_write": False}, 401),
    ],
    ids=lambda value: ascii(value)[:30],
)
async def test_a_bad_request_publishes_nothing(broker, arguments, status):
    await broker.offline_session(b"device", b"#")
    assert (await publish(broker, **{"topic": "a", **arguments}))[0] == status
    assert (await broker.history(), broker.core.metrics.published) == ([], 0)


async def test_the_limits_of_the_broker_apply():
    async with running(max_qos=1, max_retained_messages=1, max_packet_bytes=100_000) as broker:
        assert (await publish(broker, topic="a", qos=2))[0] == 400
        assert (await publish(broker, topic="a", payload="x" * 100_000))[0] == 413
        assert (await publish(broker, topic="a", payload="1", retain=True))[0] == 200
        assert (await publish(broker, topic="b", payload="1", retain=True))[0] == 409


async def test_nothing_is_published_while_the_store_cannot_write(broker):
    await broker.offline_session(b"device", b"a")
    broker.core.committer.failing_since = 0.0
    assert (await publish(broker, topic="a"))[0] == 503
    broker.core.committer.failing_since = None
    assert await broker.history() == []


async def test_the_command_says_what_became_of_the_retained_message(broker, tmp_path):
    async with controlled(broker, tmp_path):
        for payload, said in (
            ("on", "was stored"),
            ("off", "was replaced"),
            ("", "was deleted"),
            ("", "no retained message"),
        ):
            assert said in (await command(tmp_path, "publish", "a", payload, "--retain")).stdout
        assert "retained" not in (await command(tmp_path, "publish", "a", "on")).stdout
