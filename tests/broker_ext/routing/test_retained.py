"""The warning that the retained messages have reached a limit."""

import pytest

from tests.support.mqtt import running

WARNING = "the limit of retained messages is reached"


async def retain(client, *topics):
    for topic in topics:
        client.publish(topic, b"on", 1, retain=True)
    for _ in topics:
        await client.any()


@pytest.mark.parametrize("version", [4, 5])
async def test_a_full_store_is_logged_once_an_hour(caplog, version):
    async with running(max_retained_messages=1) as broker:
        device = await broker.connect(b"device", version=version)
        await retain(device, *[b"known", b"new"] * 5)
        assert caplog.text.count(WARNING) == 1
        broker.clock.advance(ms=3_600_000)
        await retain(device, *[b"known", b"new"] * 5)
        assert caplog.text.count(WARNING) == 2


async def test_disabled_retained_messages_are_logged_only_once(caplog):
    async with running(max_retained_messages=0) as broker:
        device = await broker.connect(b"device")
        for _ in range(2):
            await retain(device, b"state")
            broker.clock.advance(ms=3_600_000)
        assert caplog.text.count(WARNING) == 1
