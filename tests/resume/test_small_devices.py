"""A device with a small receive buffer gets in after a restore, and is told of the restore."""

import pytest

from broker_ext.sessions.connack import REPORTS_MAX, UNANSWERED_MAX
from broker_ext.wire import Properties, Property, encode
from tests.broker_ext.shards.stores import command
from tests.storage.harness import OnDisk
from tests.support.mqtt import running

ONLY_RESUME = {b"resume": b"409 generation-changed"}


@pytest.fixture
async def broker(tmp_path):
    async with running(OnDisk("sqlite", tmp_path)) as broker:
        await broker.offline_session(b"valve", b"cmd")
        await broker.stop()
        await command("new-generation", "--data", tmp_path / "sqlite")
        await broker.start()
        yield broker


def report(client):
    return dict(client.connack.properties.all(Property.USER_PROPERTY))


@pytest.mark.parametrize(("maximum", "told"), [(128, ONLY_RESUME), (64, ONLY_RESUME), (32, {})])
async def test_resume_is_the_last_property_to_be_left_out(broker, maximum, told):
    limit = Properties(((Property.MAXIMUM_PACKET_SIZE, maximum),))
    valve = await broker.connect(b"valve", version=5, properties=limit)
    assert len(encode(valve.connack, 5)) <= maximum
    assert report(valve) == told


@pytest.mark.parametrize("hang_up", ["cut", "disconnect"])
async def test_a_device_that_keeps_hanging_up_gets_only_resume_until_the_notice_ends(
    broker, hang_up
):
    for _ in range(UNANSWERED_MAX):
        valve = await broker.connect(b"valve", version=5)
        assert len(encode(valve.connack, 5)) > 128
        await getattr(valve, hang_up)()
    for _ in range(REPORTS_MAX):
        valve = await broker.subscriber(b"valve", b"cmd", version=5)
        assert len(encode(valve.connack, 5)) <= 64
        assert report(valve) == ONLY_RESUME
        await valve.disconnect()
    await broker.core.forget(b"valve")
    valve = await broker.connect(b"valve", version=5)
    assert valve.connack.properties.get(Property.REASON_STRING)


async def test_a_device_that_uses_its_connections_always_gets_the_whole_report(broker):
    for _ in range(REPORTS_MAX):
        valve = await broker.subscriber(b"valve", b"cmd", version=5)
        assert report(valve).keys() == {b"resume", b"position", b"head", b"generation"}
        await valve.cut()
