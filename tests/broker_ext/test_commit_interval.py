"""Which clients wait for the commit interval.

The interval is an hour here, so a client that is wrongly made to wait fails its test.

The broker may keep a batch open for this interval, so that more messages share one commit.
"""

import pytest

from broker_ext.config.settings import read_settings
from broker_ext.wire import Puback
from storage.commit import policy
from tests.support.mqtt import running


@pytest.fixture
async def busy(monkeypatch):
    """A broker that has used up its immediate commits."""
    monkeypatch.setattr(policy, "UNAWAITED_S", 3600)
    async with running(commit_interval_s=3600, max_inflight=2) as broker:
        await broker.offline_session(b"offline", b"t")
        publisher = await broker.connect()
        for _ in range(policy.BURST_COMMITS):
            await publisher.deliver(b"t", b"earlier")
        yield broker


@pytest.mark.promise("P1")
async def test_independent_publishers_are_acknowledged_after_their_shared_commit(busy):
    backend = await busy.subscriber(b"backend", b"t")
    devices = [await busy.connect() for _ in range(2)]
    await busy.settled()
    busy.clock.advance(ms=1000)
    batches = busy.core.committer.batches
    for device in devices:
        device.publish(b"t", b"x")
        await device.quiet()
        await backend.quiet()
    await busy.settled()
    assert busy.core.committer.batches == batches + 1
    for device in devices:
        await device.next(Puback)


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("topic_filter", [b"t", b"$share/workers/t"])
async def test_a_publish_loop_does_not_wait(busy, qos, topic_filter):
    backend = await busy.subscriber(b"backend", (topic_filter, qos))
    device = await busy.connect()
    for _ in range(4):
        busy.clock.advance(ms=5)
        await device.deliver(b"t", b"x", qos=qos)
        assert await backend.payloads(1) == [b"x"]


async def test_the_reply_of_a_device_that_also_sends_readings_does_not_wait(busy):
    device = await busy.subscriber(b"device", b"request")
    busy.clock.advance(ms=1000)
    device.publish(b"t", b"reading")
    await device.quiet()
    backend = await busy.subscriber(b"backend", b"reply")
    await device.next(Puback)
    await backend.deliver(b"request", b"?")
    await device.payloads(1)
    await device.deliver(b"reply", b"!")
    assert await backend.payloads(1) == [b"!"]


@pytest.mark.parametrize("topic_filter", [b"t", b"$share/workers/t"])
async def test_a_subscriber_whose_window_is_full_does_not_wait(busy, topic_filter):
    backend = await busy.subscriber(b"backend", topic_filter)
    await busy.settled()
    for _ in range(9):
        busy.core.router.publish(b"t", b"x", 1)
    assert await backend.payloads(9) == [b"x"] * 9


async def test_a_plugin_that_awaits_its_publish_does_not_wait(busy):
    await busy.core.router.publish_and_wait(b"t", b"x", 1)
    assert busy.core.committer.head == policy.BURST_COMMITS + 1


async def test_qos0_is_delivered_before_its_commit_and_stored_at_a_stop(busy):
    online, sensor = await busy.subscriber(b"online", b"t"), await busy.connect()
    await busy.settled()
    sensor.publish(b"t", b"state", 0, retain=True)
    assert await online.payloads(1) == [b"state"]
    assert busy.core.committer.head < busy.core.committer.last
    await busy.restart()
    returning = await busy.connect(b"offline")
    assert (await returning.payloads(policy.BURST_COMMITS + 1))[-1] == b"state"
    assert busy.core.retained.get(b"t").payload == b"state"


@pytest.mark.promise("P1")
@pytest.mark.parametrize("repeated_by", ["client", "plugin"])
async def test_a_confirmed_deletion_survives_although_it_repeats_a_qos0_deletion(busy, repeated_by):
    await busy.core.router.retain_and_wait(b"state", b"on", 1)
    device = await busy.connect()
    device.publish(b"state", b"", 0, retain=True)
    await device.quiet()
    if repeated_by == "client":
        device.publish(b"state", b"", 1, retain=True)
        await device.next(Puback)
    else:
        assert not await busy.core.router.retain_and_wait(b"state", b"", 0)
    await busy.crash_and_restart()
    assert busy.core.retained.get(b"state") is None


async def test_repeating_a_committed_deletion_writes_nothing(busy):
    await busy.core.router.retain_and_wait(b"state", b"on", 1)
    await busy.core.router.retain_and_wait(b"state", b"", 1)
    assert not busy.core.router.publish(b"state", b"", 1, retain=True)


@pytest.mark.parametrize(("given", "seconds"), [(0, 0), (0.25, 0.25), ("50ms", 0.05), ("1s", 1)])
def test_the_interval_may_have_a_unit(given, seconds):
    assert read_settings({"commit_interval": given}).commit_interval_s == seconds


@pytest.mark.parametrize("given", [-1, 10, "2s", "fast", True, float("nan")])
def test_a_bad_interval_is_refused(given):
    with pytest.raises(ValueError, match=r"commit_interval .* must be"):
        read_settings({"commit_interval": given})
