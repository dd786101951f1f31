"""``health`` and ``problems`` report the limits on retained messages and on subscriptions."""

from pathlib import Path

import pytest

from broker_ext.admin.health import Health
from broker_ext.admin.problems import problems
from broker_ext.metrics.problem_tables import RECENT_MS
from broker_ext.wire import Puback
from tests.broker_ext.shards.in_process import sharded
from tests.support.mqtt import running

pytestmark = pytest.mark.thorough


async def retain(client, topic, size):
    client.publish(topic, bytes(size), retain=True)
    await client.next(Puback)


async def warning(broker):
    is_ready, report = await Health(broker.core, Path(), lambda: True).ready()
    assert is_ready
    return next((one["reason"] for one in report["checks"] if one["name"] == "retained"), None)


async def listed(broker):
    rows = (await problems(broker.core))["problems"]
    return {(row["client_id"], row["kind"]): row["text"] for row in rows}


async def test_the_defaults_keep_400_pictures():
    async with running() as broker:
        camera = await broker.connect(b"camera")
        for number in range(400):
            await retain(camera, b"pictures/%d" % number, 200_000)
        assert len(broker.core.retained) == 400
        assert await warning(broker) is None


@pytest.mark.parametrize("limit", [{"max_retained_messages": 10}, {"max_retained_bytes": 1000}])
async def test_health_warns_from_nine_tenths_of_a_limit(limit):
    async with running(**limit) as broker:
        camera = await broker.connect(b"camera")
        for number in range(9):
            assert await warning(broker) is None
            await retain(camera, b"%d" % number, 99)
        assert await warning(broker) == f"the retained messages use 90% of {next(iter(limit))}"
        assert await listed(broker) == {}
        await retain(camera, b"0", 0)
        assert await warning(broker) is None


@pytest.mark.main_path
@pytest.mark.parametrize("version", [4, 5])
async def test_a_value_that_outgrows_the_limit_is_reported(version):
    async with running(max_retained_bytes=1000) as broker:
        camera = await broker.connect(b"camera", version=version)
        await retain(camera, b"picture", 100)
        await retain(camera, b"picture", 1000)
        text = (await listed(broker))["camera", "retained_full"]
        assert "max_retained_bytes" in text
        assert "'picture'" in text
        assert (await warning(broker)).endswith("a new message did not fit")
        broker.clock.advance(ms=RECENT_MS)
        assert (await listed(broker), await warning(broker)) == ({}, None)


@pytest.mark.parametrize("option", ["max_retained_messages", "max_retained_bytes"])
async def test_disabled_retained_messages_are_no_problem(option):
    async with running(**{option: 0}) as broker:
        await retain(await broker.connect(b"camera"), b"picture", 100)
        assert (await listed(broker), await warning(broker)) == ({}, None)


@pytest.mark.parametrize("version", [4, 5])
async def test_only_the_shard_of_the_publisher_lists_it(tmp_path, version):
    async with sharded(tmp_path, max_retained_bytes=1000) as shards:
        camera = await shards.connect(1, version=version)
        await retain(camera, b"picture", 1000)
        await shards.settle()
        assert await listed(shards[0]) == {}
        assert list(await listed(shards[1])) == [(camera.client_id.decode(), "retained_full")]
        assert await warning(shards[1])


async def test_a_client_at_max_subscriptions_is_listed():
    async with running(max_subscriptions=2) as broker:
        panel = await broker.subscriber(b"panel", b"a", b"b")
        await panel.subscribe(b"a")
        assert await listed(broker) == {}
        await panel.subscribe(b"c")
        text = (await listed(broker))["panel", "subscriptions_full"]
        assert "'c'" in text
        assert "max_subscriptions" in text
