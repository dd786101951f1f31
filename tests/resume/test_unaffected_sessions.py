"""Limits and damaged messages do not harm unrelated consumers and messages."""

import asyncio

import pytest

from broker_ext.retention import history_limit
from broker_ext.retention.compaction import Admission
from broker_ext.wire import Puback
from storage.api.errors import EntryDamaged
from tests.resume.steps import backend, prune, publish, resumes  # noqa: F401
from tests.storage.engine.raw import KINDS, Files
from tests.storage.harness import everything, message
from tests.support.mqtt import running
from tests.support.retention import run_retention

# ruff: noqa: F811 - the fixture is imported


@pytest.mark.parametrize("kind", KINDS)
async def test_reads_see_new_commits_after_a_read_found_damage(kind, tmp_path):
    files = Files(kind, tmp_path / "data")
    db = files.database()
    await db.open()
    await db.subscriber(b"dev", b"t")
    await db.append_each(*[message()] * 5)
    await db.prune()
    await db.store.close()
    files.flip_block(1, -1)
    await db.reopen()
    try:
        with pytest.raises(EntryDamaged) as kept:
            await db.store.read(
                0, everything, filters=[b"t"], subscribed=True, entries_max=9, bytes_max=999
            )
        await db.append(message())
        assert (await db.store.log()).head == 6
        assert kept.value.offset == 1
    finally:
        await db.store.close()


@pytest.mark.parametrize("kind", KINDS)
async def test_a_reset_for_damage_leaves_the_store_readable(kind, tmp_path):
    files = Files(kind, tmp_path / "data")
    async with running(files) as broker:
        await broker.offline_session(b"dev", b"t")
        await broker.offline_session(b"other", b"u")
        await publish(broker, b"t", 5)
        broker.clock.advance(ms=6000)
        await prune(broker)
        await broker.stop()
        files.flip_block(1, -1)
        await broker.start()
        await (await broker.connect(b"dev")).closed()
        await publish(broker, b"u", 1)
        assert len(await broker.store.fetch([6])) == 1
        await broker.stop()
        files.flip_block(1, -1)  # undo the damage for the final check
        await broker.start()


@pytest.mark.parametrize("kind", KINDS)
async def test_a_group_receives_a_message_queued_before_a_damaged_message(kind, tmp_path):
    files = Files(kind, tmp_path / "data")
    async with running(files) as broker:
        await broker.offline_session(b"worker", b"$share/g/t")
        await publish(broker, b"t", 5, size=0)
        await broker.stop()
        files.flip_block(4, -1)
        await broker.start()
        worker = await broker.connect(b"worker")
        assert await worker.payloads(1) == [b"000"]
        await broker.stop()
        files.flip_block(4, -1)  # undo the damage for the final check
        await broker.start()


@pytest.mark.parametrize("option", ["max_messages", "max_held_messages"])
async def test_a_bridge_is_not_reset_for_its_own_messages(backend, option):
    async with running(backend, **{option: 20}) as broker:
        bridge = await broker.subscriber(b"bridge", (b"a", 1 | 4), version=5)  # No Local
        await bridge.deliver(b"a", *[b"x"] * 30)
        await bridge.quiet()
        broker.clock.advance(ms=1)
        await run_retention(broker.core)
        assert not broker.core.metrics.resets


@pytest.mark.parametrize("acknowledges", [True, False])
async def test_deliveries_of_an_ended_subscription_reset_no_other_session(backend, acknowledges):
    async with running(backend, max_messages=20) as broker:
        await broker.offline_session(b"device", b"cmd")
        await publish(broker, b"cmd", 1)
        hog = await broker.subscriber(b"hog", b"a")
        count = 19 if acknowledges else 30
        await publish(broker, b"a", count)
        got = await hog.publishes(count, ack=False)
        await hog.unsubscribe(b"a")
        await prune(broker)
        if acknowledges:
            hog.send(*[Puback(one.packet_id) for one in got])
            await hog.quiet()
            await publish(broker, b"cmd", 10)
            await prune(broker)
        assert (await broker.snapshot(b"device")).subscriptions


@pytest.mark.parametrize("replies", ["never", "before the grace", "in the grace"])
async def test_a_subscriber_may_catch_up_at_a_limit(backend, replies, monkeypatch):
    monkeypatch.setattr(history_limit, "GRACE_S", 1)
    async with running(backend, max_messages=20) as broker:
        await broker.offline_session(b"device", b"cmd")
        service = await broker.subscriber(b"service", b"a")
        await publish(broker, b"a", 30)
        got = await service.publishes(30, ack=False)
        compaction, in_grace = broker.core.retention.compaction, asyncio.Event()
        admit = compaction.admit

        def watched(admission):
            admit(admission)
            if admission is Admission.SUBSCRIBERS:
                in_grace.set()

        compaction.admit = watched
        if replies == "before the grace":
            admit(Admission.PAUSED)
            await service.deliver(b"cmd", b"reply")
        pruning = asyncio.ensure_future(prune(broker))
        await in_grace.wait()
        if replies == "in the grace":
            await service.deliver(b"cmd", b"reply")
        service.send(*[Puback(one.packet_id) for one in got])
        await pruning
        assert not broker.core.metrics.resets
