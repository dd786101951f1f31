"""A Mosquitto bridge reports its state under $SYS, and only under its own client id."""

import shutil

import pytest

from broker_ext.admin.problems import problems
from broker_ext.wire import Puback
from tests.broker_ext.shards.in_process import sharded
from tests.broker_ext.shards.short_timers import _quick_timers  # noqa: F401
from tests.broker_ext.shards.steps import trimmed
from tests.support import amqtt_broker
from tests.support.mqtt import running, will
from tests.support.waiting import until

STATES = b"$SYS/broker/connection/+/state"


def state_of(client_id):
    return STATES.replace(b"+", client_id)


def offline(client_id):
    return will(state_of(client_id), b"0", retain=True)


async def report_online(bridge):
    bridge.publish(state_of(bridge.client_id), b"1", retain=True)
    return (await bridge.next(Puback)).reason


@pytest.mark.parametrize("has_plugin", [False, True])
@pytest.mark.parametrize("version", [4, 5])
async def test_the_state_and_the_will_are_delivered_and_retained(version, has_plugin):
    async with running() as broker:
        broker.slow = has_plugin
        watcher = await broker.subscriber(b"watcher", STATES)
        shed = await broker.connect(b"shed", version=version, will=offline(b"shed"))
        assert await report_online(shed) == 0
        shed.abort()
        assert await watcher.payloads(2) == [b"1", b"0"]
        assert await (await broker.subscriber(b"late", STATES)).payloads(1) == [b"0"]


async def test_a_state_without_a_subscriber_is_no_problem():
    async with running() as broker:
        await report_online(await broker.connect(b"shed"))
        assert (await problems(broker.core))["problems"] == []


@pytest.mark.parametrize("topic", [state_of(b"shed"), b"$SYS/broker/connection/other/uptime"])
async def test_no_other_topic_or_client_gets_through(topic):
    async with running() as broker:
        watcher = await broker.subscriber(b"watcher", b"$SYS/#")
        other = await broker.connect(b"other", will=will(topic))
        await other.deliver(topic, b"1")
        other.abort()
        await until(lambda: broker.core.metrics.dropped_publish_denied == 2)
        await watcher.quiet()


@pytest.mark.parametrize("is_allowed", [False, True])
async def test_the_acl_decides(tmp_path, is_allowed):
    acl = tmp_path / "acl"
    rule = "pattern write $SYS/broker/connection/%c/state" if is_allowed else "topic readwrite #"
    acl.write_text(f"topic read $SYS/#\n{rule}\n")
    options = {"access": {"acl_file": str(acl), "allow_anonymous": True}}
    async with amqtt_broker.running(tmp_path / "data", plugins={}, options=options) as broker:
        watcher = await broker.subscriber(b"watcher", STATES)
        shed = await broker.connect(b"shed", will=offline(b"shed"))
        await report_online(shed)
        shed.abort()
        if is_allowed:
            assert await watcher.payloads(2) == [b"1", b"0"]
        else:
            await until(lambda: broker.core.metrics.dropped_publish_denied == 2)
            (row,) = (await problems(broker.core))["problems"]
            assert row["text"].startswith("2 messages denied by the ACL")
        await watcher.quiet()


@pytest.mark.thorough
async def test_the_state_reaches_all_shards_and_a_shard_that_rejoins(tmp_path):
    async with sharded(tmp_path) as shards:
        watcher = await shards.subscriber(1, STATES)
        name = shards.name_on(0)
        shed = await shards.connect(name, will=offline(name))
        await report_online(shed)
        shed.abort()
        assert await watcher.payloads(2) == [b"1", b"0"]
        await shards.settle()
        await trimmed(shards, 0, 1)
        await shards[1].stop()
        shutil.rmtree(tmp_path / "1")
        (tmp_path / "1").mkdir()
        await shards[0].shard.give_up(1)
        await shards[1].start()
        assert await (await shards.subscriber(1, STATES)).payloads(1) == [b"0"]
