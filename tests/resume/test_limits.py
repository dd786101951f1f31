"""A limit deletes messages only from the consumers that exceed it, and spares all others."""

import random

import pytest

from broker_ext.wire import Disconnect
from broker_ext.wire.properties import Properties, Property
from storage.topics.filters import matches
from tests.resume.steps import backend, prune, publish, resumes
from tests.storage.harness import Backend
from tests.support.mqtt import Broker, running
from tests.support.retention import run_retention

__all__ = ["backend"]


# -------------------------------------------------------------------------- limits per session


@pytest.mark.parametrize(
    ("option", "limits"),
    [
        ("max_held_messages", {"max_held_messages": 20}),
        ("max_held_bytes", {"max_held_bytes": 20 * 26}),
    ],
)
async def test_only_the_session_over_its_backlog_limit_is_reset(
    backend: Backend, option: str, limits: dict[str, int], caplog: pytest.LogCaptureFixture
) -> None:
    async with running(backend, **limits) as broker:
        await broker.offline_session(b"victim", b"alarm")
        await publish(broker, b"alarm", 3)
        await broker.offline_session(b"hog", b"flood/#")
        await publish(broker, b"flood/a", 15)
        await prune(broker)
        assert await broker.snapshot(b"hog") is not None
        assert not broker.core.metrics.resets
        await publish(broker, b"flood/b", 10)
        await prune(broker)
        assert broker.core.metrics.resets == {option: 1}
        assert f"reset client='hog' code=410 reason='{option}'" in caplog.text
        await broker.restart(**limits)
        assert not await resumes(broker, b"hog", 25)
        assert await resumes(broker, b"victim", 3)


async def test_the_backlog_limit_also_resets_an_online_session_that_does_not_acknowledge(
    backend: Backend,
) -> None:
    async with running(backend, max_held_messages=20, max_inflight=1) as broker:
        slow = await broker.connect(b"slow", version=5)
        await slow.subscribe(b"a")
        await broker.offline_session(b"other", b"b")
        await publish(broker, b"b", 5)
        await publish(broker, b"a", 30)
        await prune(broker)
        assert len(await slow.publishes(1, ack=False)) == 1
        end = await slow.next(Disconnect)
        assert end.properties is not None
        assert end.properties.get(Property.REASON_STRING) == b"resume: 410 max_held_messages"
        await slow.closed()
        slow = await broker.connect(b"slow", version=5)
        assert not slow.connack.session_present
        assert await resumes(broker, b"other", 5)


@pytest.mark.promise("P18")
@pytest.mark.parametrize("cap", ["max_held_messages", "max_messages"])
async def test_qos0_and_expired_messages_cause_no_reset(backend: Backend, cap: str) -> None:
    """The broker has not promised to deliver these messages."""
    async with running(backend, **{cap: 20}) as broker:
        await broker.offline_session(b"dev", b"a")
        publisher = await broker.connect(b"publisher", version=5)
        short = Properties(((Property.MESSAGE_EXPIRY_INTERVAL, 1),))
        for number in range(50):
            publisher.publish(b"a", b"%d" % number, qos=number % 2, properties=short)
        for number in range(50, 60):
            publisher.publish(b"a", b"%d" % number, qos=0)
        for number in range(60, 65):
            publisher.publish(b"a", b"%d" % number, qos=1)
        await publisher.until_ping()
        broker.clock.advance(ms=2_000)
        await prune(broker)
        assert not broker.core.metrics.resets
        device = await broker.connect(b"dev")
        assert device.connack.session_present
        assert await device.payloads(15) == [b"%d" % number for number in range(50, 65)]


@pytest.mark.thorough
async def test_backlogs_are_not_scanned_while_no_session_can_be_over_the_limit(
    backend: Backend,
) -> None:
    """The number of reads does not grow with the number of offline sessions."""
    async with running(backend, max_held_messages=100) as broker:
        for number in range(30):
            await broker.offline_session(b"%d" % number, b"a/%d" % number)
        await publish(broker, b"a/1", 60)
        reads = broker.store.reads
        await prune(broker)
        await prune(broker)
        assert broker.store.reads <= reads + 4


# ------------------------------------------------------------------------ limits of the history


@pytest.mark.parametrize("cap", [{"max_messages": 50}, {"max_bytes": 60_000}])
async def test_a_flood_resets_only_its_subscriber(
    backend: Backend, cap: dict[str, int], caplog: pytest.LogCaptureFixture
) -> None:
    async with running(backend, **cap) as broker:
        await broker.offline_session(b"victim", b"alarm", b"alarm/#")
        await publish(broker, b"alarm", 3, 1000)
        await broker.offline_session(b"hog", b"flood")
        for _ in range(5):
            await publish(broker, b"flood", 20, 1000)
            await prune(broker)
            state = await broker.store.log()
            assert state.messages <= 50 or "max_messages" not in cap
            assert state.bytes <= 60_000 or "max_bytes" not in cap
            hog = await broker.connect(b"hog")
            if not hog.connack.session_present:
                broker.clock.advance(ms=121_000)  # staying online proves that it read the CONNACK
                await hog.subscribe(b"flood")
            await hog.disconnect()
        assert broker.core.metrics.resets[next(iter(cap))] >= 1
        assert f"reset client='hog' code=410 reason='{next(iter(cap))}'" in caplog.text
        assert await resumes(broker, b"victim", 3)


async def test_only_the_largest_backlog_is_reset_if_that_is_enough(backend: Backend) -> None:
    async with running(backend, max_messages=64) as broker:
        for name, count in ((b"small", 10), (b"large", 30), (b"middle", 20)):
            await broker.offline_session(name, name)
            await publish(broker, name, count)
        await prune(broker)
        assert not broker.core.metrics.resets
        await broker.offline_session(b"new", b"new")
        await publish(broker, b"new", 5)
        await prune(broker)
        assert broker.core.metrics.resets == {"max_messages": 1}
        assert not await resumes(broker, b"large", 30)
        for name, count in ((b"small", 10), (b"middle", 20), (b"new", 5)):
            assert await resumes(broker, name, count)


async def test_unneeded_messages_are_deleted_before_any_session_is_reset(backend: Backend) -> None:
    """One old queued message must not keep all later messages in the history."""
    async with running(backend, max_messages=20) as broker:
        await broker.offline_session(b"old", b"a")
        await publish(broker, b"a", 1)
        client = await broker.subscriber(b"live", b"b/#")
        await publish(broker, b"b/1", 60)
        await client.payloads(60)
        await client.quiet()
        await prune(broker)
        assert (await broker.store.log()).messages <= 20
        assert not broker.core.metrics.resets
        assert await resumes(broker, b"old", 1)


async def test_a_group_with_the_largest_backlog_loses_its_oldest_messages(
    backend: Backend, caplog: pytest.LogCaptureFixture
) -> None:
    """MQTT cannot tell a group about a reset, so the group skips. No session loses a message."""
    async with running(backend, max_messages=32) as broker:
        await broker.offline_session(b"victim", b"a")
        await publish(broker, b"a", 3)
        await broker.offline_session(b"worker", b"$share/team/jobs")
        await publish(broker, b"jobs", 30)
        await prune(broker)
        assert not broker.core.metrics.resets
        assert "max_messages takes the oldest 3 messages queued for [b'jobs']" in caplog.text
        (lost,) = broker.core.registry.losses.recent
        assert (lost.kind, lost.reason, lost.after, lost.through) == (
            "skipped",
            "max_messages",
            3,
            6,
        )
        assert (lost.messages, broker.core.metrics.gaps) == (3, 1)
        await broker.restart(max_messages=32)
        assert await resumes(broker, b"victim", 3)
        worker = await broker.connect(b"worker")
        assert worker.connack.session_present
        jobs = await worker.payloads(27)
        assert [int(job[:3]) for job in jobs] == list(range(3, 30))
        assert list(broker.core.losses.recent) == [lost]


@pytest.mark.promise("P11")
async def test_a_full_disk_postpones_the_reset_of_an_online_session_and_spares_others(
    backend: Backend,
) -> None:
    """Ending an online session needs a write, which would wait for the space it is to free."""
    async with running(backend, max_messages=20, max_inflight=1) as broker:
        await broker.offline_session(b"victim", b"a")
        await publish(broker, b"a", 3)
        hog = await broker.subscriber(b"hog", b"b")
        await publish(broker, b"b", 30)
        await hog.publishes(1, ack=False)
        publisher = await broker.connect(b"publisher", clean=True)
        broker.store.fill()
        publisher.publish(b"b", b"too much")
        await broker.turns(lambda: broker.core.committer.full)
        await run_retention(broker.core)
        assert not broker.core.metrics.resets
        broker.store.heal()
        await publisher.until_ping()
        await prune(broker)
        assert broker.core.metrics.resets == {"max_messages": 1}
        assert await resumes(broker, b"victim", 3)


@pytest.mark.thorough
async def test_all_sessions_that_share_an_oversized_backlog_are_reset(backend: Backend) -> None:
    async with running(backend, max_messages=20) as broker:
        await broker.offline_session(b"victim", b"a")
        await publish(broker, b"a", 2)
        for number in range(12):
            await broker.offline_session(b"%d" % number, b"b")
        await publish(broker, b"b", 30)
        await prune(broker)
        assert broker.core.metrics.resets == {"max_messages": 12}
        assert await resumes(broker, b"victim", 2)


# ---------------------------------------------------------------------------------- max_age


async def test_max_age_resets_only_sessions_that_lose_a_message(
    backend: Backend, caplog: pytest.LogCaptureFixture
) -> None:
    async with running(backend, max_age_s=60.0) as broker:
        await broker.offline_session(b"quiet", b"never")
        await broker.offline_session(b"late", b"a")
        await publish(broker, b"a", 2)
        broker.clock.advance(ms=50_000)
        await broker.offline_session(b"young", b"a")
        await publish(broker, b"a", 3)
        broker.clock.advance(ms=20_000)
        await prune(broker)
        assert "reset client='late' code=410 reason='max_age'" in caplog.text
        assert broker.core.metrics.resets == {"max_age": 1}
        await broker.restart(max_age_s=60.0)
        assert not await resumes(broker, b"late", 2)
        assert await resumes(broker, b"quiet", 0)
        assert await resumes(broker, b"young", 3)


async def test_max_age_logs_a_loss_once_without_waiting_for_the_client_under_skip(
    backend: Backend, caplog: pytest.LogCaptureFixture
) -> None:
    async with running(backend, max_age_s=60.0, on_history_pruned="skip") as broker:
        await broker.offline_session(b"late", b"a")
        await publish(broker, b"a", 2)
        broker.clock.advance(ms=50_000)
        await publish(broker, b"a", 3)
        broker.clock.advance(ms=20_000)
        await prune(broker)
        await prune(broker)
        assert caplog.text.count("max_age deletes messages that sessions need") == 1
        await broker.restart(max_age_s=60.0, on_history_pruned="skip")  # empty the cache
        assert await resumes(broker, b"late", 3)
        assert broker.core.metrics.gaps == 1


# ------------------------------------------------------------------------------------ at random


TOPICS = (b"a", b"a/b", b"b", b"b/c", b"flood", b"flood/x")
FILTERS = (*TOPICS, b"a/#", b"+/c", b"#", b"flood/#", b"+")


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(6))
async def test_a_session_that_is_not_reset_has_lost_nothing(backend: Backend, seed: int) -> None:
    """Publish, prune and reconnect at random under small limits."""
    rng = random.Random(seed)  # noqa: S311 - it chooses steps
    caps = {"max_messages": rng.choice((8, 20, 40)), "max_held_messages": rng.choice((6, 100))}
    waiting: dict[bytes, list[bytes]] = {}
    filters: dict[bytes, tuple[bytes, ...]] = {}
    async with running(backend, **caps, max_inflight=rng.choice((1, 5, 100))) as broker:
        publisher = await broker.connect(b"publisher", clean=True)
        for number in range(120):
            step = rng.random()
            name = b"s%d" % rng.randrange(6)
            if step < 0.6:
                topic, payloads = rng.choice(TOPICS), [b"%d" % number] * rng.choice((1, 1, 4))
                await publisher.deliver(topic, *payloads)
                for client_id, wanted in filters.items():
                    if any(matches(topic_filter, topic) for topic_filter in wanted):
                        waiting[client_id] += payloads
            elif step < 0.75:
                await prune(broker)
            else:
                await visit(broker, name, rng, filters, waiting)
        for name in sorted(filters):
            await visit(broker, name, rng, filters, waiting, has_all=True)


async def visit(
    broker: Broker,
    name: bytes,
    rng: random.Random,
    filters: dict[bytes, tuple[bytes, ...]],
    waiting: dict[bytes, list[bytes]],
    *,
    has_all: bool = False,
) -> None:
    """Connect, receive some or all of the queued messages, and disconnect."""
    client = await broker.connect(name)
    if client.connack.session_present:
        count = len(waiting[name]) if has_all else rng.randint(0, len(waiting[name]))
        taken, waiting[name] = waiting[name][:count], waiting[name][count:]
        assert await client.payloads(count) == taken
    else:
        filters[name] = tuple(rng.sample(FILTERS, rng.randint(1, 3)))
        waiting[name] = []
        broker.clock.advance(ms=121_000)  # staying online proves that it read the CONNACK
        await client.subscribe(*filters[name])
    await client.until_ping()  # the broker has handled the acknowledgements
    if rng.random() < 0.5:
        await client.disconnect()
    else:
        await client.cut()


@pytest.mark.campaign
@pytest.mark.parametrize("limits", [{"max_messages": 700}, {"max_bytes": 30_000}])
@pytest.mark.parametrize("fleet", [4, 150])
async def test_resets_stop_when_the_history_fits(
    backend: Backend, limits: dict[str, int], fleet: int
) -> None:
    """Smaller backlogs survive, however many sessions share the largest backlog."""
    async with running(backend) as broker:
        for number in range(fleet):
            await broker.offline_session(b"updating-%d" % number, b"firmware")
        publisher = await broker.connect(b"publisher", clean=True)
        await publisher.deliver(b"firmware", *[bytes(33)] * 300)
        for number in range(3):
            await broker.offline_session(b"%d" % number, b"cmd/%d" % number)
            await publisher.deliver(b"cmd/%d" % number, *[b"%03d" % n * 11 for n in range(200)])
        await broker.restart(**limits)
        await prune(broker)
        assert sum(broker.core.metrics.resets.values()) == fleet
        assert [await resumes(broker, b"%d" % number, 200) for number in range(3)] == [True] * 3
