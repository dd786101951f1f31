"""Losses and gap events are recorded when a given-up or restored shard skips part of the shared
log.

The fixture ``disk`` sets the free disk space of shard 1. With the fixture ``patient``, no shard
ever considers another shard down. ``trimmed`` waits until a record has been deleted from the shared
log.
"""

import json
import shutil
from unittest.mock import AsyncMock

import pytest

from broker_ext.shards.log.stream import SharedStream
from tests.broker_ext.shards.in_process import sharded
from tests.broker_ext.shards.short_timers import _quick_timers, disk, patient, short_timeouts  # noqa: F401
from tests.broker_ext.shards.steps import trimmed
from tests.support.waiting import until

# ruff: noqa: F811 - fixtures

pytestmark = [pytest.mark.thorough, pytest.mark.promise("P15")]

GROUP, ELSEWHERE = b"$share/g/t", b"$share/elsewhere/t"


@pytest.fixture
async def shards(tmp_path):
    async with sharded(tmp_path, receipts=("t",)) as running:
        await running.offline_session(0, ELSEWHERE)
        yield running


async def assert_recorded(shards, backend, reason):
    async def losses():
        found = [lost for one in shards if one.is_running for lost in await one.store.losses()]
        return [(lost.client_id, lost.reason) for lost in found if lost.kind == "skipped"]

    assert await until(losses) == [(GROUP, reason)]
    gaps = set()
    while gaps != {None, GROUP.decode()}:
        (gap,) = map(json.loads, await backend.payloads(1))
        assert gap["reason"] == reason
        assert gap["client_id"] or (gap["shard"], gap["shards"]) == (1, 2)
        gaps.add(gap["client_id"])


@pytest.mark.usefixtures("short_timeouts")
@pytest.mark.parametrize("clean", [False, True])
async def test_giving_up_a_shard_records_a_loss_for_its_groups(shards, clean):
    backend = await shards.subscriber(0, b"$events/gap/#")
    await shards.subscriber(1, GROUP, clean=clean)
    await shards[1].crash()
    await (await shards.connect(0)).deliver(b"t", b"waits for shard 1")
    await until(lambda: not shards[0].member.effects.table.membership(GROUP, 1).active_members)
    await shards[0].shard.give_up(1)
    await assert_recorded(shards, backend, "shard-given-up")


@pytest.mark.usefixtures("short_timeouts")
async def test_a_loss_is_recorded_even_if_the_member_had_left_the_stalled_shard(disk, shards):
    backend = await shards.subscriber(0, b"$events/gap/#")
    member = await shards.subscriber(1, GROUP, clean=True)
    await disk.fill(shards[1])
    await (await shards.connect(0)).deliver(b"t", b"waits for shard 1")
    table = shards[0].member.effects.table
    await until(lambda: not table.membership(GROUP, 1).active_members)
    await member.disconnect()
    await until(lambda: not table.membership(GROUP, 1).has_members)
    await shards[1].crash()
    await until(lambda: shards[0].member.watch.is_down(1))
    await shards[0].shard.give_up(1)
    await assert_recorded(shards, backend, "shard-given-up")


@pytest.mark.usefixtures("patient")
async def test_a_restored_shard_reports_a_gap_even_if_the_log_was_not_trimmed(shards, monkeypatch):
    monkeypatch.setattr(SharedStream, "trim", AsyncMock())
    backend = await shards.subscriber(0, b"$events/gap/#")
    await shards[1].stop()
    shards[1].backend.back_up()
    shards[1].backend.restore()
    await shards[1].start()
    (gap,) = map(json.loads, await backend.payloads(1))
    assert (gap["reason"], gap["shard"]) == ("shard-restored", 1)


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("reason", ["shard-given-up", "shard-restored"])
async def test_a_shard_that_returns_without_its_store_records_the_loss_itself(shards, reason):
    await shards[1].stop()
    shards[1].backend.back_up()
    await shards[1].start()
    backend = await shards.subscriber(0, b"$events/gap/#")
    await shards.subscriber(1, GROUP)
    publisher = await shards.connect(0)
    await publisher.deliver(b"t", b"stored on shard 1")
    stored = shards[0].member.writer.last
    await publisher.deliver(b"other", b"m")
    await trimmed(shards, 0, stored)
    await shards[1].crash()
    if reason == "shard-restored":
        shards[1].backend.restore()
    else:
        shutil.rmtree(shards.folder / "1")
        (shards.folder / "1").mkdir()
        await shards[0].member.stream.mark_given_up(1, is_given_up=True)
    await shards[1].start()
    await assert_recorded(shards, backend, reason)


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("restarts", [False, True])
async def test_receipts_say_in_flight_for_messages_from_before_a_restore(
    shards, monkeypatch, restarts
):
    monkeypatch.setattr(SharedStream, "trim", AsyncMock())
    backend = await shards.subscriber(0, b"$events/dropped/#")
    name = await shards.offline_session(1, b"t")
    publisher = await shards.connect(0)
    await publisher.deliver(b"t", b"in the backup")
    await shards.settle()
    await shards[1].stop()
    shards[1].backend.back_up()
    await shards[1].start()
    await publisher.deliver(b"t", b"in the log")
    assert await (await shards.connect(name)).payloads(2) == [b"in the backup", b"in the log"]
    await shards[1].stop()
    shards[1].backend.restore()
    await shards[1].start()
    await publisher.deliver(b"t", b"never sent")
    await shards.settle()
    if restarts:
        await shards[1].crash()
        await shards[1].start()
    assert await shards[1].core.forget(name)
    receipts = map(json.loads, await backend.payloads(3))
    assert [one["in_flight"] for one in receipts] == [True, True, False]
