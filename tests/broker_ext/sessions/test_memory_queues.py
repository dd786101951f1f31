"""Clean sessions and groups queue a burst in memory, each within its limit and all within one."""

import json

import pytest

from broker_ext.config.settings import Settings, read_settings
from broker_ext.delivery import queue_limit
from broker_ext.sessions.peer import DISCONNECTED
from broker_ext.wire import Puback, Publish
from tests.support.mqtt import running
from tests.support.waiting import until

pytestmark = pytest.mark.promise("P12")

OWN_AND_SHARED = pytest.mark.parametrize("prefix", [b"", b"$share/g/"])


def numbered(count, size=0):
    return [(b"%d" % n).ljust(size) for n in range(count)]


async def received(client):
    """Acknowledge all queued messages, and return their payloads."""
    payloads = []
    while packets := await client.until_ping() or await client.until_ping():  # a pong can overtake
        payloads += (one.payload for one in packets)
        client.send(*(Puback(one.packet_id) for one in packets))
    return payloads


@OWN_AND_SHARED
@pytest.mark.parametrize(
    ("count", "size"), [(1500, 0), pytest.param(20, 1 << 20, marks=pytest.mark.thorough)]
)
async def test_a_burst_waits_for_a_busy_subscriber(prefix, count, size):
    async with running(max_inflight=1 if size else 100) as broker:
        backend = await broker.subscriber(b"backend", prefix + b"t", clean=True)
        await (await broker.connect(clean=True)).deliver(b"t", *numbered(count, size))
        assert await backend.payloads(count) == numbered(count, size)


def test_qos_0_has_a_shorter_queue_unless_the_limit_is_set():
    assert (Settings().max_queued_bytes, Settings().qos0_bytes_max) == (128 << 20, 16 << 20)
    assert Settings(max_queued_bytes=1000).qos0_bytes_max == 1000
    assert read_settings({"max_queued_bytes": "128MiB"}).qos0_bytes_max == 128 << 20


@OWN_AND_SHARED
async def test_the_log_names_a_subscriber_at_its_first_drop(prefix, caplog):
    async with running(max_inflight=1, max_queued_messages=2) as broker:
        backend = await broker.subscriber(b"backend", prefix + b"t", clean=True)
        source = await broker.connect(clean=True)
        await source.deliver(b"t", *numbered(3))
        assert "too slowly" not in caplog.text
        await source.deliver(b"t", *numbered(5))
        assert await received(backend) == numbered(3)
    (line,) = [one for one in caplog.messages if "too slowly" in one]
    assert ("$share/g/t" if prefix else "backend") in line


@pytest.mark.parametrize(("stuck", "busy"), [(b"$share/g/a", b"b"), (b"a", b"$share/g/b")])
async def test_sessions_and_groups_share_the_total_and_the_largest_queue_yields(stuck, busy):
    async with running(max_inflight=1, max_total_queued_bytes=55_000) as broker:
        large = await broker.subscriber(b"large", stuck, clean=True)
        small = await broker.subscriber(b"small", busy, clean=True)
        source, pictures = await broker.connect(clean=True), numbered(6, 10_000)
        await source.deliver(b"a", *pictures)
        await source.deliver(b"b", *pictures[:3])
        assert await received(small) == pictures[:3]
        assert await received(large) == pictures[:4]


@OWN_AND_SHARED
async def test_a_queue_that_has_given_way_regains_its_room(prefix):
    async with running(max_inflight=1, max_total_queued_bytes=100_000) as broker:
        slow = await broker.subscriber(b"slow", prefix + b"a", clean=True)
        other = await broker.subscriber(b"other", b"b", clean=True)
        source = await broker.connect(clean=True)
        await source.deliver(b"a", *numbered(200, 1000))
        await source.deliver(b"b", *numbered(30, 1000))
        assert await received(other) == numbered(30, 1000)
        assert 30 < len(await received(slow)) < 40
        await source.deliver(b"a", *numbered(60, 1000))
        assert await received(slow) == numbered(60, 1000)
        assert broker.core.groups.queue_limit.bytes == 0


@pytest.mark.parametrize(("first", "second"), [(b"$share/g/a", b"b"), (b"a", b"$share/g/b")])
@pytest.mark.parametrize(
    ("stood_s", "moves", "counts"), [(30, False, (2, 5)), (29, False, (3, 4)), (30, True, (3, 4))]
)
async def test_a_queue_gives_way_first_after_30_s_without_moving(
    first, second, stood_s, moves, counts
):
    """Five pictures fit into the queues, and each subscriber has one more in flight."""
    async with running(max_inflight=1, max_total_queued_bytes=55_000) as broker:
        small = await broker.subscriber(b"small", first, clean=True)
        large = await broker.subscriber(b"large", second, clean=True)
        source, pictures = await broker.connect(clean=True), numbered(5, 10_000)
        await source.deliver(b"a", *pictures[: 3 + moves])
        broker.clock.advance(ms=stood_s * 1000)
        if moves:
            small.send(Puback((await small.next(Publish)).packet_id))
            await until(lambda: broker.core.metrics.delivered == 2)
        await source.deliver(b"b", *pictures)
        assert (len(await received(small)), len(await received(large))) == counts


@pytest.mark.parametrize(("paused", "count", "size"), [(1, 20, 0), (8, 3, 10_000)])
async def test_stuck_queues_that_hold_little_do_not_give_way_first(paused, count, size):
    """Eight queues with the same pictures hold these pictures only once."""
    async with running(max_inflight=1, max_total_queued_bytes=400_000) as broker:
        small = [await broker.subscriber(b"%d" % n, b"a", clean=True) for n in range(paused)]
        large = await broker.subscriber(b"large", b"b", clean=True)
        source = await broker.connect(clean=True)
        await source.deliver(b"a", *numbered(count, size))
        broker.clock.advance(ms=40_000)
        await source.deliver(b"b", *numbered(50, 10_000))
        assert [await received(one) for one in small] == [numbered(count, size)] * paused
        assert len(await received(large)) < 50


async def test_small_stuck_queues_give_way_first_if_together_they_hold_much():
    async with running(max_inflight=1, max_total_queued_bytes=200_000) as broker:
        source = await broker.connect(clean=True)
        for name in numbered(10):
            await broker.subscriber(name, name, clean=True)
            await source.deliver(name, *numbered(2, 10_000))
        broker.clock.advance(ms=30_000)
        large = await broker.subscriber(b"large", b"b", clean=True)
        await source.deliver(b"b", *numbered(15, 10_000))
        assert await received(large) == numbered(15, 10_000)


async def test_the_messages_in_flight_of_a_dead_member_do_not_give_way():
    async with running(max_inflight=10, max_total_queued_bytes=25_000) as broker:
        await broker.subscriber(b"hung", b"$share/g/t", clean=True)
        source, pictures = await broker.connect(clean=True), numbered(10, 10_000)
        await source.deliver(b"t", *pictures)
        spare = await broker.subscriber(b"spare", b"$share/g/t", clean=True)
        peer = broker.session(b"spare").peer
        peer.pause_writing()
        broker.session(b"hung").client.close(DISCONNECTED)
        await until(lambda: broker.core.groups.groups[b"$share/g/t"].unassigned)
        await source.deliver(b"t", b"last")
        peer.resume_writing()
        assert await spare.payloads(11) == [*pictures, b"last"]


async def reasons(backend, count):
    return [json.loads(one)["reason"] for one in await backend.payloads(count)]


@OWN_AND_SHARED
async def test_a_long_queue_ends_in_steps_and_each_message_gets_a_receipt(prefix, monkeypatch):
    monkeypatch.setattr(queue_limit, "STEP_MESSAGES", 10)
    async with running(max_inflight=1, receipts=("t",)) as broker:
        backend = await broker.subscriber(b"backend", b"$events/dropped/#")
        await broker.subscriber(b"stuck", prefix + b"t", clean=True)
        await (await broker.connect(clean=True)).deliver(b"t", *numbered(95))
        broker.session(b"stuck").client.close(DISCONNECTED)
        assert broker.core.metrics.dropped_session_ended == 10
        assert await reasons(backend, 95) == ["session_ended"] * 95
        await backend.quiet()
        assert broker.core.groups.queue_limit.bytes == 0


@OWN_AND_SHARED
async def test_a_stop_does_not_postpone_the_end_of_a_queue(prefix, monkeypatch):
    monkeypatch.setattr(queue_limit, "STEP_MESSAGES", 1)
    async with running(max_inflight=1) as broker:
        await broker.subscriber(b"stuck", prefix + b"t", clean=True)
        await (await broker.connect(clean=True)).deliver(b"t", *numbered(500))
        metrics = broker.core.metrics
    assert metrics.dropped_session_ended == 500


@OWN_AND_SHARED
async def test_a_stuck_queue_drops_its_messages_as_they_expire(prefix, monkeypatch):
    monkeypatch.setattr(queue_limit, "STEP_MESSAGES", 3)
    settings = read_settings(
        {"max_inflight": 1, "receipts": ["t"], "filters": {"t": {"expire_after": "10s"}}}
    )
    async with running(max_inflight=1, receipts=("t",), filters=settings.filters) as broker:
        backend = await broker.subscriber(b"backend", b"$events/dropped/#")
        stuck = await broker.subscriber(b"stuck", prefix + b"t", clean=True)
        source = await broker.connect(clean=True)
        await source.deliver(b"t", *numbered(11))
        broker.clock.advance(ms=5000)
        await source.deliver(b"t", *numbered(7))
        for count in (10, 7):
            broker.clock.advance(ms=5000)
            broker.session(b"stuck").checkpoint()
            broker.core.groups.checkpoint()
            assert await reasons(backend, count) == ["expired"] * count
            await backend.quiet()
        assert await received(stuck) == numbered(1)
        assert broker.core.groups.queue_limit.bytes == 0
