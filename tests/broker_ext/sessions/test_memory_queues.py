"""Clean sessions and groups queue a burst in memory, each within its limit and all within one."""

import pytest

from broker_ext.config.settings import Settings, read_settings
from broker_ext.delivery import queue_limit
from broker_ext.wire import Puback
from tests.support.mqtt import running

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
async def test_a_stuck_queue_is_rarely_measured_and_regains_its_room(prefix, monkeypatch):
    measurements = []
    shorten = queue_limit._shorten
    monkeypatch.setattr(
        queue_limit, "_shorten", lambda *given: measurements.append(1) or shorten(*given)
    )
    async with running(max_inflight=1, max_total_queued_bytes=100_000) as broker:
        stuck = await broker.subscriber(b"stuck", prefix + b"a", clean=True)
        other = await broker.subscriber(b"other", b"b", clean=True)
        source = await broker.connect(clean=True)
        await source.deliver(b"a", *numbered(200, 1000))
        for _ in range(10):  # these pass through a queue, but do not stay
            await source.deliver(b"b", *numbered(2, 1000))
            assert await received(other) == numbered(2, 1000)
        assert len(measurements) == 1
        await source.deliver(b"b", *numbered(30, 1000))  # the stuck queue yields
        assert await received(other) == numbered(30, 1000)
        assert len(await received(stuck)) < 55
        await source.deliver(b"a", *numbered(60, 1000))
        assert await received(stuck) == numbered(60, 1000)
