"""``keep: latest`` in in-memory queues: a slow subscriber skips values, but always gets one.

Under this rule, a newer message replaces the queued message of the same topic.
"""

import pytest

from broker_ext.config.filters import FilterRule
from broker_ext.wire import Properties, Puback, Publish
from broker_ext.wire.properties import Property
from tests.support.mqtt import running

LATEST = (FilterRule(b"dash/#", keep_latest=True),)
ONE_AT_A_TIME = Properties(((Property.RECEIVE_MAXIMUM, 1),))


@pytest.mark.parametrize("name", [b"#", b"$share/g/#"])
@pytest.mark.parametrize(
    ("filler_bytes", "newer", "gets"),
    [(1500, b"v2", b"v2"), (1500, b"v10", b"v10"), (5000, b"v2", b"v2"), (5000, b"v10", b"v1")],
)
async def test_the_older_value_is_dropped_only_if_the_newer_value_fits_the_queue(
    name, filler_bytes, newer, gets
):
    async with running(filters=LATEST, max_queued_bytes=1000) as broker:
        device = await broker.subscriber(
            b"dev", name, clean=True, version=5, properties=ONE_AT_A_TIME
        )
        publisher = await broker.connect(b"pub", clean=True)
        await publisher.deliver(b"other", b"fills the window")
        first = await device.next(Publish)
        await publisher.deliver(b"dash/t", b"v1")
        await publisher.deliver(b"other", bytes(filler_bytes))
        await publisher.deliver(b"dash/t", newer)
        device.send(Puback(first.packet_id))
        assert sorted(await device.payloads(2)) == [bytes(filler_bytes), gets]
        await device.quiet()
        metrics = broker.core.metrics
        assert (metrics.superseded, metrics.dropped_queue) == ((1, 0) if gets == newer else (0, 1))


async def fill_socket(broker, publisher):
    """Pause writing to the device as if its socket were full. Return a function that resumes."""
    peer = broker.session(b"dev").peer
    peer.pause_writing()
    await publisher.quiet()
    return peer.resume_writing


@pytest.mark.parametrize("clean", [True, False])
@pytest.mark.parametrize(("published", "granted"), [(0, 0), (0, 1), (1, 0)])
async def test_the_newest_with_qos_0_waits_for_a_full_socket(clean, published, granted):
    async with running(filters=LATEST) as broker:
        device = await broker.subscriber(b"dev", (b"#", granted), clean=clean)
        publisher = await broker.connect(b"pub", clean=True)
        drain = await fill_socket(broker, publisher)
        for topic, payload in [(b"dash/t", b"t1"), (b"dash/u", b"u1"), (b"other", b"plain")]:
            await publisher.deliver(topic, payload, qos=published)
        await publisher.deliver(b"dash/t", b"t2", b"t3", qos=published)
        await publisher.quiet()
        drain()
        assert await device.payloads(3) == [b"u1", b"plain", b"t3"]
        await device.quiet()
        assert (broker.core.metrics.superseded, broker.core.metrics.dropped_qos0) == (2, 0)
        window = broker.session(b"dev").subscriber.window
        assert (window.unsent_bytes, window.qos0_bytes) == (0, 0)


async def test_the_newest_with_qos_0_keeps_its_place_behind_a_backlog():
    async with running(filters=LATEST, max_inflight=1) as broker:
        device = await broker.subscriber(b"dev", b"#")
        publisher = await broker.connect(b"pub", clean=True)
        drain = await fill_socket(broker, publisher)
        backlog = [b"%d" % number for number in range(50)]
        await publisher.deliver(b"other", *backlog)
        await publisher.deliver(b"dash/t", b"t1", b"t2", qos=0)
        await publisher.quiet()
        subscriber = broker.session(b"dev").subscriber
        assert len(subscriber.sender.deferred) == 1
        drain()
        assert await device.payloads(51) == [*backlog, b"t2"]
        await device.quiet()
        assert (subscriber.window.unsent_bytes, subscriber.window.qos0_bytes) == (0, 0)


async def test_the_topics_that_wait_for_a_socket_are_bounded():
    async with running(filters=LATEST, max_queued_bytes=500) as broker:
        device = await broker.subscriber(b"dev", (b"#", 0), clean=True)
        publisher = await broker.connect(b"pub", clean=True)
        drain = await fill_socket(broker, publisher)
        for value in (b"a1", b"b1", b"c1", b"a2", b"c2"):
            await publisher.deliver(b"dash/" + value[:1], value, qos=0)
        await publisher.quiet()
        drain()
        assert await device.payloads(2) == [b"b1", b"a2"]
        await device.quiet()
        assert (broker.core.metrics.superseded, broker.core.metrics.dropped_qos0) == (1, 2)
