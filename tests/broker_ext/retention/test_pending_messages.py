"""Limits count only the messages that a session still needs, and only those stay on disk."""

import asyncio

import pytest

from broker_ext.admin.sessions import session
from broker_ext.config.filters import FilterRule
from broker_ext.wire import Puback, Publish
from storage.rows.meta import read_counters
from tests.broker_ext.admin.steps import samples
from tests.resume.steps import backend, prune  # noqa: F401
from tests.support.mqtt import running

pytestmark = pytest.mark.thorough

# ruff: noqa: F811 - the fixture is imported

LATEST = {"filters": (FilterRule(b"dash/#", keep_latest=True),)}


def numbers(count):
    return [b"%d" % number for number in range(count)]


@pytest.mark.main_path
@pytest.mark.parametrize("option", ["max_held_messages", "max_messages"])
@pytest.mark.parametrize("restarts", [False, True])
async def test_queued_qos0_is_dropped_before_a_session_is_reset(backend, option, restarts):
    async with running(backend, **{option: 100}) as broker:
        await broker.offline_session(b"device", b"t/#")
        publisher = await broker.connect(b"publisher", clean=True)
        await publisher.deliver(b"t/cmd", *numbers(90))
        for _ in range(3):
            await publisher.deliver(b"t/telemetry", *numbers(200), qos=0)
            await publisher.quiet()
            await prune(broker)
        assert not broker.core.metrics.resets
        kept = (await broker.store.backlog(b"device")).qos0_messages
        assert 0 < kept <= 10
        if restarts:
            await broker.restart(**{option: 100})
        device = await broker.connect(b"device")
        assert await device.payloads(90 + kept) == numbers(90) + numbers(200)[-kept:]


@pytest.mark.main_path
@pytest.mark.parametrize("option", ["max_held_messages", "max_messages"])
@pytest.mark.parametrize("retain_for_s", [0.0, 3600.0])
async def test_superseded_messages_reset_no_session(backend, option, retain_for_s):
    async with running(backend, **LATEST, **{option: 20}, retain_for_s=retain_for_s) as broker:
        await broker.offline_session(b"device", b"dash/#", b"cmd")
        publisher = await broker.connect(b"publisher", clean=True)
        await publisher.deliver(b"cmd", b"open")
        await publisher.deliver(b"dash/x", *numbers(50))
        await prune(broker)
        device = await broker.connect(b"device")
        assert await device.payloads(2) == [b"open", b"49"]
        await device.quiet()


@pytest.mark.parametrize("restarts", [False, True])
async def test_keep_latest_applies_to_qos0(backend, restarts):
    async with running(backend, **LATEST, retain_for_s=3600.0) as broker:
        await broker.offline_session(b"screen", b"dash/#")
        publisher = await broker.connect(b"publisher", clean=True)
        await publisher.deliver(b"dash/x", b"promised")
        await publisher.deliver(b"dash/x", *numbers(50), qos=0)
        await publisher.deliver(b"dash/y", b"outdated", qos=0)
        await publisher.deliver(b"dash/y", b"new")
        if restarts:
            await broker.restart(**LATEST, retain_for_s=3600.0)
        assert (await broker.store.backlog(b"screen")).messages == 3
        screen = await broker.connect(b"screen")
        assert sorted(await screen.payloads(3)) == [b"49", b"new", b"promised"]
        await screen.quiet()


async def test_overlapping_filters_count_a_message_once_wherever_it_is_shown(backend):
    async with running(backend, max_held_messages=20) as broker:
        await broker.offline_session(b"device", b"a/#", b"+/b", b"a/b")
        publisher = await broker.connect(b"publisher", clean=True)
        await publisher.deliver(b"a/b", *numbers(20))
        await prune(broker)
        assert (await session(broker.core, client_id="device"))["waits"] == 20
        assert (await samples(broker))["session_waiting_messages", "device"] == 20
        await publisher.deliver(b"a/b", b"one too many")
        broker.clock.advance(ms=60_000)
        await prune(broker)
        (lost,) = broker.core.losses.recent
        assert (lost.reason, lost.messages) == ("max_held_messages", 21)


@pytest.mark.parametrize("topic_filter", [b"jobs", b"$share/g/jobs"])
@pytest.mark.parametrize("limits", [{}, {"max_messages": 30}, {"max_held_messages": 30}])
async def test_one_unacknowledged_message_keeps_no_later_ones(backend, topic_filter, limits):
    async with running(backend, **limits) as broker:
        worker = await broker.subscriber(b"worker", topic_filter)
        publisher = await broker.connect(b"publisher", clean=True)
        await publisher.deliver(b"jobs", b"first")
        await worker.next(Publish)
        for _ in range(5):
            await publisher.deliver(b"jobs", *numbers(20))
            await worker.payloads(20)
            await worker.quiet()
            broker.clock.advance(ms=6000)
            await prune(broker)
            assert (await broker.store.log()).messages == 1
        await worker.cut()
        await broker.crash_and_restart(**limits)
        worker = await broker.connect(b"worker")
        assert await worker.payloads(1) == [b"first"]
        await worker.quiet()
        await prune(broker)
        assert (await broker.store.log()).messages == 0
        assert not broker.core.losses.recent


async def test_a_search_for_backlogs_holds_up_no_compaction(backend):
    async with running(backend, max_held_messages=5) as broker:
        await broker.offline_session(b"device", b"t")
        reader = await broker.subscriber(b"reader", b"live")
        publisher = await broker.connect(b"publisher", clean=True)
        await publisher.deliver(b"t", *numbers(10))
        searches = asyncio.Event()

        async def for_ever(*_):
            searches.set()
            await asyncio.Event().wait()

        broker.store.candidates_above = for_ever
        broker.core.retention.wake()
        await searches.wait()
        await publisher.deliver(b"live", *numbers(10))
        await reader.payloads(10)
        await reader.quiet()
        await broker.core.committer.drain()
        broker.clock.advance(ms=1)
        broker.core.retention.wake()
        compaction = broker.core.retention.compaction
        await broker.turns(lambda: compaction.state.head == 20)
        assert compaction.state.messages == 10


async def test_the_end_of_a_denial_with_acknowledgements_pending_is_no_loss(backend):
    async with running(backend) as broker:
        broker.core.router.checks_acl = True
        device = await broker.subscriber(b"device", b"cmd", b"answers")
        publisher = await broker.connect(b"publisher", clean=True)
        denials = broker.session(b"device").denials
        await denials.deny([b"cmd"])
        await publisher.deliver(b"cmd", *numbers(3))
        await publisher.deliver(b"answers", *numbers(5))
        await device.payloads(5)
        await device.quiet()
        await prune(broker)
        await publisher.deliver(b"answers", b"last")
        device.send(Puback((await device.next(Publish)).packet_id))
        device.send_subscribe(b"cmd")
        got = [await device.any() for _ in range(4)]
        assert [one.payload for one in got if isinstance(one, Publish)] == numbers(3)
        assert (await broker.snapshot(b"device")).loss is None
        assert (await broker.store.inner._read(lambda txn: read_counters(txn).lost)) == 0


@pytest.mark.parametrize("limit", [{"max_messages": 40}, {"max_age_s": 3600.0}])
async def test_a_limit_does_not_look_at_sessions_without_a_backlog(backend, limit, monkeypatch):
    async with running(backend, **limit) as broker:
        for number in range(20):
            await broker.offline_session(b"%d" % number, b"f/%d" % number)
        await broker.offline_session(b"hoarder", b"t")
        counted, backlogs = set(), broker.store.backlogs
        broker.store.backlogs = lambda ids, now_ms: counted.update(ids) or backlogs(ids, now_ms)
        monkeypatch.delattr(type(broker.store), "backlog_owners")
        reader = await broker.subscriber(b"reader", b"live")
        publisher = await broker.connect(b"publisher", clean=True)
        await publisher.deliver(b"live", b"moves the floor")
        await reader.payloads(1)
        await publisher.deliver(b"t", *numbers(50))
        await prune(broker)
        assert len(counted) == len(broker.core.metrics.resets) == ("max_messages" in limit)


async def test_a_group_with_a_stalled_member_skips_only_what_the_limit_needs(backend):
    async with running(backend, max_messages=400, max_inflight=5) as broker:
        await broker.offline_session(b"device", b"cmd")
        worker = await broker.subscriber(b"worker", b"$share/g/jobs")
        publisher = await broker.connect(b"publisher", clean=True)
        await publisher.deliver(b"cmd", b"open")
        await publisher.deliver(b"jobs", *numbers(450))
        await prune(broker)
        assert not broker.core.metrics.resets
        skipped = sum(lost.messages for lost in broker.core.losses.recent)
        assert 50 < skipped < 100
        got = await worker.payloads(450 - skipped)
        assert got[:5] == numbers(5)
        assert got[-300:] == numbers(450)[-300:]
        device = await broker.connect(b"device")
        assert await device.payloads(1) == [b"open"]


async def test_max_held_messages_drops_no_qos0_of_other_sessions(backend):
    async with running(backend, max_held_messages=20) as broker:
        await broker.offline_session(b"abandoned", b"#")
        await broker.offline_session(b"device", b"dev/1")
        publisher = await broker.connect(b"publisher", clean=True)
        await publisher.deliver(b"dev/1", *numbers(5), qos=0)
        await publisher.deliver(b"telemetry", *numbers(40), qos=0)
        await publisher.quiet()
        await prune(broker)
        kept = (await broker.store.backlog(b"abandoned")).messages
        assert 0 < kept <= 20
        device = await broker.connect(b"device")
        assert await device.payloads(5) == numbers(5)
        await device.disconnect()
        await device.gone()
        await prune(broker)
        assert (await broker.store.log()).messages == kept


@pytest.mark.parametrize("name", [b"t", b"$share/g/t"])
async def test_a_gap_is_recorded_once_before_its_subscriber_returns(backend, name):
    async with running(backend, max_age_s=100, on_history_pruned="skip") as broker:
        await broker.offline_session(b"device", name)
        publisher = await broker.connect(b"publisher", clean=True)
        for _ in range(3):
            await publisher.deliver(b"t", b"x")
            broker.clock.advance(ms=101_000)
            await prune(broker)
        assert [(one.kind, one.reason) for one in broker.core.losses.recent] == [
            ("skipped", "max_age")
        ]


@pytest.mark.parametrize("lagging", ["group", "online", "offline"])
async def test_stored_qos0_stays_for_a_session_that_lags_but_not_for_a_group(backend, lagging):
    async with running(backend, max_inflight=1) as broker:
        await broker.offline_session(b"screen", b"t")
        slow = await broker.subscriber(b"slow", b"$share/g/t" if lagging == "group" else b"t")
        publisher = await broker.connect(b"publisher", clean=True)
        await publisher.deliver(b"t", *numbers(3))
        await publisher.deliver(b"t", *numbers(50), qos=0)
        await publisher.quiet()
        if lagging == "offline":
            await slow.cut()
        broker.core.registry.checkpoint()
        broker.clock.advance(ms=6000)
        await prune(broker)
        assert (await broker.store.log()).messages == 53
        screen = await broker.connect(b"screen")
        assert len(await screen.payloads(53)) == 53
        await screen.disconnect()
        await screen.gone()
        await prune(broker)
        assert (await broker.store.log()).messages == (3 if lagging == "group" else 53)
        if lagging != "group":
            slow = slow if lagging == "online" else await broker.connect(b"slow")
            assert await slow.payloads(53) == [*numbers(3), *numbers(50)]


@pytest.mark.parametrize(
    ("limit", "spared", "count"),
    [({"max_bytes": 100_000}, b"sensor", 50), ({"max_messages": 50}, b"camera", 6)],
)
async def test_qos0_is_dropped_from_the_backlog_that_fills_the_limit(backend, limit, spared, count):
    async with running(backend, **limit) as broker:
        for name in (b"sensor", b"camera", b"firmware"):
            await broker.offline_session(name, name)
        publisher = await broker.connect(b"publisher", clean=True)
        await publisher.deliver(b"firmware", bytes(60_000))  # the most bytes, but no QoS 0
        await publisher.deliver(b"camera", *[bytes(6000)] * 5, qos=0)
        await publisher.deliver(b"sensor", *numbers(50), qos=0)
        await publisher.quiet()
        await prune(broker)
        await publisher.deliver(b"camera", bytes(12_000), qos=0)
        await publisher.quiet()
        await prune(broker)
        assert (await broker.store.log()).messages < 57
        assert (await broker.store.backlog(spared)).messages == count
        assert not broker.core.metrics.resets


@pytest.mark.parametrize(("option", "limit"), [("messages", 320), ("bytes", 40_000)])
async def test_one_count_of_a_backlog_drops_its_whole_surplus(backend, monkeypatch, option, limit):
    monkeypatch.setattr("storage.engine.deletion.removal.DROP_MAX", 4)
    async with running(backend, **{f"max_held_{option}": limit}) as broker:
        await broker.offline_session(b"abandoned", b"#")
        publisher = await broker.connect(b"publisher", clean=True)
        await publisher.deliver(b"t", *[bytes(1000)] * 20, *[bytes(100)] * 380, qos=0)
        await publisher.quiet()
        counts, backlogs = [], broker.store.backlogs
        monkeypatch.setattr(
            broker.store, "backlogs", lambda *args: counts.append(args) or backlogs(*args)
        )
        await prune(broker)
        assert len(counts) == 2  # the search, and the check before the first drop
        kept = getattr(await broker.store.backlog(b"abandoned"), option)
        assert 0.9 * limit < kept <= limit * 15 / 16
