"""Bridges, webhooks, receipts and limits, with clients on other shards.

``answering`` runs the HTTP endpoint of a webhook.
"""

import json

import pytest

from broker_ext.config.filters import filter_rules
from broker_ext.config.sinks import WebhookSettings
from broker_ext.wire import Properties, Property, Puback, Publish
from tests.broker_ext.bridges.steps import IN, OUT, bridged, connected
from tests.broker_ext.shards.in_process import sharded
from tests.broker_ext.shards.short_timers import _quick_timers  # noqa: F401
from tests.broker_ext.sinks.receiver import answering
from tests.support.mqtt import running
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

GROUP = b"$share/g/t/#"


@pytest.mark.promise("P17")
async def test_one_bridge_carries_the_messages_of_all_shards_both_ways(tmp_path):
    reserved = {"pattern": "#", "qos": 1, "local_prefix": "$shadow/", "remote_prefix": "cloud/"}
    async with running() as hub:
        bridges = bridged(hub.port, OUT, IN, reserved, local_state_topic="uplink")
        async with sharded(tmp_path, bridges=bridges) as shards:
            await connected(shards[0])
            assert not shards[1].core.bridges.bridges
            there = await hub.subscriber(b"backend", (b"out/#", 2), b"cloud/#")
            device = await shards.subscriber(1, (b"in/#", 2))
            await device.deliver(b"out/a", b"up", qos=2)
            await device.deliver(b"$shadow/pump", b"reserved")
            assert await there.payloads(2) == [b"up", b"reserved"]
            await there.deliver(b"in/a", b"1", b"2", qos=2)
            assert await device.payloads(2) == [b"1", b"2"]
            await until(lambda: shards[1].core.retained.get(b"uplink").payload == b"1")


@pytest.mark.promise("P17")
async def test_a_webhook_gets_the_messages_of_all_shards_once(tmp_path):
    async with answering() as receiver:
        hook = WebhookSettings(name="alerts", filters=("t/#",), url=receiver.url, body="raw")
        async with sharded(tmp_path, sinks=(hook,)) as shards:
            await shards[0].stop()
            await (await shards.connect(1)).deliver(b"t/a", b"while shard 0 is down")
            await shards[0].start()
            await (await shards.connect(0)).deliver(b"t/a", b"later")
            bodies = [request.body for request in await receiver.count(2)]
            assert sorted(bodies) == [b"later", b"while shard 0 is down"]
            assert not shards[1].core.sinks.sinks


async def test_receipts_of_a_session_and_a_member_reach_another_shard(tmp_path):
    async with sharded(tmp_path, receipts=("t/#",)) as shards:
        backend = await shards.subscriber(0, b"$events/#")
        readers = [await shards.subscriber(1, name) for name in (b"t/#", GROUP)]
        backend.publish(b"t/cmd", b"open")
        await backend.next(Puback)
        for reader in readers:
            await reader.publishes(1)
        receipts = [json.loads(payload) for payload in await backend.payloads(2)]
        assert {(one["event"], one["topic"], one["client_id"]) for one in receipts} == {
            ("delivered", "t/cmd", reader.client_id.decode()) for reader in readers
        }
        await shards.settle()
        await backend.quiet()


async def test_the_expiry_receipt_says_in_flight_if_another_shard_had_sent_the_message(tmp_path):
    rules = filter_rules({"t/job": {"expire_after": 60}})
    one_at_a_time = Properties(((Property.RECEIVE_MAXIMUM, 1),))
    async with sharded(tmp_path, receipts=("t/#",), filters=rules) as shards:
        backend = await shards.subscriber(0, b"$events/dropped/#")
        first = await shards.subscriber(0, GROUP)
        second = await shards.subscriber(1, b"own", version=5, properties=one_at_a_time)
        await backend.deliver(b"own", b"fills the window")
        await backend.deliver(b"t/job", b"job")
        await first.next(Publish)
        own = await second.next(Publish)
        await second.subscribe(GROUP)
        await first.disconnect()
        await until(lambda: shards[1].core.groups.groups[GROUP].in_flight)
        await shards.settle()

        shards[1].clock.advance(ms=61_000)
        second.send(Puback(own.packet_id))

        (receipt,) = map(json.loads, await backend.payloads(1))
        assert (receipt["reason"], receipt["in_flight"]) == ("expired", True)


async def test_filter_rules_apply_to_the_private_copies_of_a_group(tmp_path):
    rules = filter_rules({"t/state": {"keep": "latest"}, "t/cmd": {"expire_after": 60}})
    async with sharded(tmp_path, filters=rules) as shards:
        name, publisher = await shards.offline_session(1, GROUP), await shards.connect(0)
        await publisher.deliver(b"t/state", b"old", b"new")
        await publisher.deliver(b"t/cmd", b"expires")
        await shards.settle()
        shards[1].clock.advance(ms=61_000)
        await publisher.deliver(b"t/other", b"last")
        assert await (await shards.connect(name)).payloads(2) == [b"new", b"last"]


async def test_max_held_messages_resets_only_the_session_over_the_limit_with_410(tmp_path):
    async with sharded(tmp_path, max_held_messages=10) as shards:
        hoarder, bystander = (
            await shards.offline_session(1, b"t/#"),
            await shards.offline_session(1, b"t/few"),
        )
        publisher = await shards.connect(0)
        await publisher.deliver(b"t/few", b"kept")
        await publisher.deliver(b"t/many", *[b"m"] * 20)
        await shards.settle()

        async def is_reset():
            shards[1].clock.advance(ms=1000)
            shards[1].core.retention.wake()
            return await shards[1].snapshot(hoarder) is None

        await until(is_reset)
        connack = (await shards.connect(hoarder, version=5)).connack
        told = dict(connack.properties.all(Property.USER_PROPERTY))
        assert (connack.session_present, told[b"resume"]) == (False, b"410 max_held_messages")
        assert await (await shards.connect(bystander)).payloads(1) == [b"kept"]
