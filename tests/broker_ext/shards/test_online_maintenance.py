"""Maintenance of running shards: backups, scrubbing the log, new disks, and shared disk limits.

The fixture ``disk`` sets the free disk space of shard 1. ``trimmed`` waits until a record has been
deleted from the shared log.

A scrub removes old records from the shared log's files, where trimmed records can otherwise remain.
"""

import asyncio
import shutil
from dataclasses import replace

import pytest

from broker_ext.admin import shards as operations
from broker_ext.admin.errors import OperationRefused
from broker_ext.shards.log.stream import SharedStream
from storage.api.errors import StoreUnusable
from tests.broker_ext.shards.in_process import sharded
from tests.broker_ext.shards.short_timers import _quick_timers, disk, shards, short_timeouts  # noqa: F401
from tests.broker_ext.shards.steps import retain, retained, trimmed
from tests.broker_ext.shards.stores import files_of
from tests.support.retention import run_retention
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

# ruff: noqa: F811 - fixtures


async def test_a_backup_waits_until_the_store_has_what_was_acknowledged(shards, monkeypatch):
    await shards.offline_session(1, b"t")
    committer = shards[1].core.committer
    committer.bytes_max = -1  # its store seems to be busy
    await (await shards.connect(0)).deliver(b"t", b"m")
    with monkeypatch.context() as patch:
        patch.setattr(operations, "CATCH_UP_S", 0.1)
        with pytest.raises(OperationRefused, match="has not stored"):
            await operations.shard_catch_up(shards[1].core)
    committer.bytes_max = 1 << 20
    await operations.shard_catch_up(shards[1].core)
    assert (await shards[1].store.log()).messages == 1


@pytest.mark.parametrize(
    "log_max_bytes", [pytest.param(4 << 20, marks=pytest.mark.campaign), 1 << 30]
)
async def test_no_file_of_the_log_keeps_a_record_from_before_a_scrub(tmp_path, log_max_bytes):
    def has_secret():
        return any(b"open sesame" in content for content in files_of(shards.nats.folder).values())

    async with sharded(tmp_path, log_max_bytes=log_max_bytes) as shards:
        for index in range(2):
            await (await shards.connect(index)).deliver(b"t", b"open sesame")
        await until(has_secret)
        await shards[0].shard.scrub_log(lambda _: None)
        shards.nats.freeze()
        assert not has_secret()
        shards.nats.thaw()


@pytest.mark.usefixtures("short_timeouts")
async def test_a_scrub_names_the_stalled_shard_that_it_waits_for(disk, shards):
    await disk.fill(shards[1])
    reasons = []
    scrubbing = asyncio.ensure_future(shards[0].shard.scrub_log(reasons.append))
    await until(lambda: any("the shared log is kept for shard 1, w" in one for one in reasons))
    assert not scrubbing.done()
    await disk.free(shards[1])
    await scrubbing


async def test_shard_0_with_an_empty_disk_is_refused_and_joins_after_a_restore(shards):
    name, first = await shards.offline_session(1, b"t"), shards[0]
    await (await shards.connect(0)).deliver(b"t", b"kept")
    await trimmed(shards, 1, 1)
    await first.stop()
    shutil.rmtree(shards.folder / "0")
    (shards.folder / "0").mkdir()
    for _ in range(2):
        with pytest.raises(StoreUnusable, match=r"missed messages.*`restore --force` with that"):
            await first.start()
    first.backend.back_up()
    first.backend.restore()
    await first.start()
    await (await shards.connect(0)).deliver(b"t", b"new")
    assert await (await shards.connect(name)).payloads(2) == [b"kept", b"new"]


async def test_a_restored_shard_0_waits_for_the_state_of_one_that_starts_slowly(
    shards, monkeypatch
):
    async def slow_record(stream, number):
        if stream is shards[1].member.stream:
            await asyncio.sleep(0.3)
        return await record(stream, number)

    await shards[0].stop()
    shards[0].backend.back_up()
    await shards[0].start()
    publisher = await shards.connect(1)
    await retain(publisher, b"state", b"later")
    later = shards[1].member.writer.last
    await publisher.deliver(b"other", b"m")
    await trimmed(shards, 1, later)
    await shards.stop()
    shards[0].backend.restore()
    record = SharedStream.record
    monkeypatch.setattr(SharedStream, "record", slow_record)
    await shards.start()
    assert retained(shards[0]) == {b"state": b"later"}


async def test_a_shard_with_a_new_disk_can_be_given_up_right_after_its_refusal(shards):
    await shards.settle()
    await trimmed(shards, 0, 1)
    await shards[1].stop()
    shutil.rmtree(shards.folder / "1")
    (shards.folder / "1").mkdir()
    with pytest.raises(StoreUnusable, match="`shards --give-up 1`"):
        await shards[1].start()
    await until(lambda: shards[0].member.watch.phase(1) == "lost")
    await shards[0].shard.give_up(1)
    await shards[1].start()


async def test_a_shard_uses_what_the_others_leave_of_the_default_limit(shards):
    async def queue(topic, messages):
        await backend.deliver(topic, *[bytes(10_000)] * messages)
        await shards.settle()
        for one in shards:
            await run_retention(one.core)

    def limit_of(index):
        return shards[index].core.retention.compaction.bytes_max

    share = 500_000
    for one in shards:
        one.core.opened = replace(one.core.opened, bytes_max=share)
    await until(lambda: limit_of(1) == 2 * share)
    small, large = (
        await shards.offline_session(0, b"small"),
        await shards.offline_session(1, b"large"),
    )
    backend = await shards.connect(0)
    await queue(b"large", 80)
    await until(lambda: limit_of(0) == share)
    assert not shards[1].core.losses.recent
    await queue(b"small", 40)
    await until(lambda: limit_of(1) < 800_000)
    await run_retention(shards[1].core)
    returned = await asyncio.gather(shards.connect(small), shards.connect(large))
    assert [one.connack.session_present for one in returned] == [True, False]


async def test_the_lowest_retained_limit_of_any_shard_applies_to_all_shards(shards):
    async def kept_after(*topics):
        publisher = await shards.connect(0)
        for topic in topics:
            await retain(publisher, topic, bytes(1000))
        await shards.settle()
        assert retained(shards[0]) == retained(shards[1])
        return b"".join(sorted(retained(shards[0])))

    options = shards[1].settings.shards
    await shards[1].restart(shards=options, max_retained_bytes=2500)  # as a small disk lowers it
    assert await kept_after(b"a", b"b", b"c") == b"ab"
    await shards[0].crash_and_restart()
    assert await kept_after(b"d") == b"ab"
    await shards[1].restart(shards=options, max_retained_bytes=3500)
    assert await kept_after(b"e", b"f") == b"abe"
    await trimmed(shards, 0, 1)
    await shards[1].stop()
    shutil.rmtree(shards.folder / "1")
    (shards.folder / "1").mkdir()
    await shards[0].shard.give_up(1)
    await shards[1].start(shards=options, max_retained_bytes=1500)
    assert await kept_after(b"g") == b"abe"
