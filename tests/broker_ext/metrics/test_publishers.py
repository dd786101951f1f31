"""The heaviest publishers are named in `problems` and in a loss, in bounded memory."""

import pytest

from broker_ext.admin.losses import losses
from broker_ext.admin.problems import problems
from broker_ext.metrics.publishers import COUNTED_MAX, PERIOD_MS, PERIODS, Publishers
from tests.broker_ext.shards.in_process import sharded
from tests.broker_ext.shards.short_timers import _quick_timers  # noqa: F401
from tests.support.mqtt import running
from tests.support.retention import run_retention


def test_top_publishers_are_found_among_more_clients_than_are_tracked():
    publishers = Publishers(0)
    for number in range(5 * COUNTED_MAX):
        publishers.count(b"%d" % number, b"a", 10)
        if number > COUNTED_MAX and not number % 500:
            publishers.count(b"chatty", b"a", 0)
        if number == 2 * COUNTED_MAX:
            publishers.count(b"camera", b"a", 10_000)
        assert len(publishers._present) <= COUNTED_MAX
    assert publishers.behind([b"#"], "messages")[0] == (b"chatty", 32, 0)
    assert publishers.behind([b"#"], "bytes")[0] == (b"camera", 1, 10_000)


async def test_problems_lists_the_recent_top_publishers_by_messages_and_bytes(broker):
    async def listed():
        report = await problems(broker.core)
        return [tuple(row.values()) for row in report["publishers"]]

    for number in range(10):
        await (await broker.connect(b"meter-%d" % number)).deliver(b"a", b"1", b"2")
    await (await broker.connect(b"camera")).deliver(b"a", b"x" * 9000)
    runaway = await broker.connect(b"runaway")
    for _ in range(PERIODS):
        await runaway.deliver(b"nobody/listens", *[b""] * 100)
        assert ("camera", 1, 9000) in await listed()
        assert len(await listed()) == 5
        broker.clock.advance(ms=PERIOD_MS)
        await broker.core._sample()
    assert await listed() == [("runaway", 200, 0)]
    since_ms = (await problems(broker.core))["publishers_since_ms"]
    assert since_ms == broker.clock.now_ms() - (PERIODS - 1) * PERIOD_MS


@pytest.mark.parametrize(
    ("limit", "topic_filter"),
    [("max_held_messages", b"meters/#"), ("max_messages", b"$share/g/meters/#")],
)
async def test_a_loss_names_the_publishers_of_its_backlog_even_after_a_restart(
    disk, limit, topic_filter
):
    async with running(disk, **{limit: 50}) as broker:
        await broker.offline_session(b"backend", topic_filter)
        viewer, camera = await broker.subscriber(b"viewer", b"video"), await broker.connect(b"cam")
        for _ in range(3):
            await camera.deliver(b"video", *[b"frame"] * 40)
            await viewer.publishes(40)
        await viewer.quiet()
        await (await broker.connect(b"quiet")).deliver(b"meters/1", b"1")
        await (await broker.connect(b"runaway")).deliver(b"meters/2", *[b"22"] * 100)
        await run_retention(broker.core)
        await broker.restart()
        assert (await losses(broker.core))["recent"][0]["publishers"] == [
            {"client_id": "runaway", "messages": 100, "bytes": 200},
            {"client_id": "quiet", "messages": 1, "bytes": 1},
        ]


@pytest.mark.thorough
@pytest.mark.parametrize("topic_filter", [b"meters/#", b"$share/g/meters/#"])
async def test_a_loss_names_a_publisher_of_another_shard(tmp_path, topic_filter):
    async with sharded(tmp_path, max_messages=50) as shards:
        await shards.offline_session(0, topic_filter)
        runaway = await shards.connect(1)
        await runaway.deliver(b"meters/2", *[b"22"] * 100)
        await shards.settle()
        await run_retention(shards[0].core)
        assert (await losses(shards[0].core))["recent"][0]["publishers"] == [
            {"client_id": runaway.client_id.decode(), "messages": 100, "bytes": 200}
        ]
