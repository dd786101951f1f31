"""Compaction keeps up under load, and no session is reset because of an outdated backlog count."""

import asyncio

import pytest

from broker_ext.retention import compaction
from broker_ext.sessions import subscriber
from broker_ext.wire import Puback
from storage.api import Retain
from storage.engine import batch
from storage.engine.consumers.journal import Journal
from tests.resume.steps import backend, prune, publish, resumes  # noqa: F401
from tests.support.mqtt import running

pytestmark = pytest.mark.thorough

# ruff: noqa: F811 - the fixture is imported


@pytest.mark.main_path
async def test_traffic_of_many_times_max_bytes_resets_nobody(backend, monkeypatch):
    monkeypatch.setattr(compaction, "STEP_BYTES_MIN", 10_000)
    async with running(backend, max_bytes=100_000, prune_interval_s=3600) as broker:
        await broker.offline_session(b"device", b"f/1/cmd/#")
        await publish(broker, b"f/1/cmd/set", 1)
        reader = await broker.subscriber(b"backend", b"f/+/up")
        gateway = await broker.connect(b"gateway")
        for number in range(100):
            broker.clock.advance(ms=1)
            await gateway.deliver(b"f/%d/up" % number, *[bytes(1000)] * 5)
            await reader.payloads(5)
            assert (await broker.store.log()).bytes <= 100_000
        assert not broker.core.metrics.resets
        assert await resumes(broker, b"device", 1)


async def test_publishers_wait_at_max_bytes_while_retention_is_behind(backend, monkeypatch):
    monkeypatch.setattr(compaction, "STEP_BYTES_MIN", 10_000)
    async with running(backend, max_bytes=45_000) as broker:
        reader = await broker.subscriber(b"backend", b"a")
        gateway = await broker.connect(b"gateway")
        async with broker.core.retention.compaction._running:
            for _ in range(5):
                await gateway.deliver(b"a", bytes(10_000))
                await reader.payloads(1)
            gateway.publish(b"a", b"waits")
            await reader.quiet()
            await broker.core.committer.drain()
            assert broker.core.committer.last == 5
        await gateway.next(Puback)
        assert await reader.payloads(1) == [b"waits"]
        assert not broker.core.metrics.resets


@pytest.mark.parametrize("option", ["max_messages", "max_held_messages"])
async def test_a_session_that_caught_up_since_it_was_counted_is_not_reset(backend, option):
    async with running(backend, **{option: 20}) as broker:
        await broker.offline_session(b"hog", b"b")
        await broker.offline_session(b"backend", b"a")
        await publish(broker, b"a", 60)
        await publish(broker, b"b", 25)
        backlogs, has_caught_up = broker.store.backlogs, False

        async def overtaken(*arguments):
            nonlocal has_caught_up
            found = await backlogs(*arguments)
            if not has_caught_up:
                has_caught_up = True
                assert await resumes(broker, b"backend", 60)
                await broker.core.committer.drain()
            return found

        broker.store.backlogs = overtaken
        await prune(broker)
        assert broker.core.metrics.resets == {option: 1}
        assert await resumes(broker, b"backend", 0)


@pytest.mark.main_path
@pytest.mark.promise("P1")
async def test_a_retained_message_is_not_acknowledged_while_its_write_fails(backend, monkeypatch):
    retried = asyncio.Event()
    async with running(backend) as broker:
        publisher = await broker.connect(b"publisher")
        broker.core.committer.on_health = lambda _: retried.set()
        with monkeypatch.context() as patch:
            patch.setitem(batch._OPERATIONS, Retain, lambda *_: 1 / 0)
            publisher.publish(b"state", b"on", retain=True)
            answer = asyncio.ensure_future(publisher.next(Puback))
            await asyncio.wait_for(retried.wait(), 20)
            assert not (await asyncio.wait([answer], timeout=0.1))[0]
        await answer
        assert [one.payload for one in await broker.store.retained()] == [b"on"]


@pytest.mark.parametrize("ending", ["caught up", "too long", "near the limit"])
@pytest.mark.parametrize("many", ["RETURNING_MIN", "RETURNING_FILTERS_MIN"])
async def test_blocks_are_not_rewritten_while_a_fleet_returns(backend, monkeypatch, ending, many):
    monkeypatch.setattr(compaction, many, 1)
    monkeypatch.setattr(subscriber, "AHEAD_MIN", 1)
    async with running(backend, max_inflight=2) as broker:
        await broker.offline_session(b"slow", b"a")
        await broker.offline_session(b"fast", b"b")
        for topic in (b"a", b"b") * 10:
            broker.core.router.publish(topic, b"x", 1)
        await broker.core.committer.drain()
        broker.clock.advance(ms=compaction.YOUNG_MS)
        await prune(broker)
        slow, fast = await broker.connect(b"slow"), await broker.connect(b"fast")
        await fast.payloads(10)
        await fast.quiet()
        await prune(broker)
        assert (await broker.store.log()).messages == 20
        if ending == "caught up":
            await slow.payloads(10)
            await slow.quiet()
        elif ending == "too long":
            broker.clock.advance(ms=int(compaction.RETURN_S_MAX * 1000))
        else:
            broker.core.retention.compaction.messages_max = 20
        await prune(broker)
        assert (await broker.store.log()).messages == (0 if ending == "caught up" else 10)


async def test_a_young_block_with_unsent_messages_causes_no_scan_of_windows(backend, monkeypatch):
    scans, in_flight = [], Journal.in_flight

    def counted(journal):
        scans.append(journal)
        return in_flight(journal)

    monkeypatch.setattr(Journal, "in_flight", counted)
    async with running(backend, prune_interval_s=3600) as broker:
        await broker.offline_session(b"device", b"a")
        await publish(broker, b"a", 3)
        await prune(broker)
        assert not scans
        broker.clock.advance(ms=compaction.YOUNG_MS)
        await prune(broker)
        assert scans
        assert await resumes(broker, b"device", 3)


async def test_a_deletion_is_recorded_although_its_compaction_run_is_cancelled(
    backend, monkeypatch
):
    options = {"max_age_s": 100, "receipts": ("a",), "prune_interval_s": 3600}
    async with running(backend, on_history_pruned="skip", **options) as broker:
        await broker.offline_session(b"device", b"a")
        await publish(broker, b"a", 1)
        broker.clock.advance(ms=200_000)
        committer = broker.core.committer
        delete = committer.delete

        async def cancelled_meanwhile(op):
            run.cancel()
            return await delete(op)

        monkeypatch.setattr(committer, "delete", cancelled_meanwhile)
        run = asyncio.create_task(broker.core.retention.compaction.run())
        await asyncio.wait([run])
        await committer.deletions.wait()
        assert committer.deletions.through == 1


@pytest.mark.parametrize(("forces", "expected"), [(False, [10, 20, 30, 35]), (True, [35])])
async def test_a_flood_is_compacted_in_parts_unless_space_is_needed(
    backend, monkeypatch, forces, expected
):
    monkeypatch.setattr(compaction, "PRUNE_MESSAGES_MAX", 10)
    async with running(backend, prune_interval_s=3600) as broker:
        await broker.offline_session(b"backend", b"a")
        gateway = await broker.connect(b"gateway")
        for _ in range(7):
            await gateway.deliver(b"a", *[b"reading"] * 5)
        await (await broker.connect(b"backend", clean=True)).quiet()
        broker.clock.advance(ms=1)
        compactor, commits = broker.core.retention.compaction, []
        compactor.on_pruned = lambda pruned: commits.append((pruned.floor, compactor.is_behind))
        assert (await compactor.run(forces=forces)).messages == 0
        assert commits == [(floor, floor <= 20) for floor in expected]
