"""Subscriptions change while a lagging session reads the history.

The restart empties the cache of recent messages, so the session must read from the store.
``hang_read`` blocks that read until the test releases the returned gate.
"""

import pytest

from broker_ext.sessions import first_messages
from tests.support.mqtt import Broker


@pytest.mark.parametrize("change", ["subscribe", "unsubscribe"])
async def test_delivery_continues_when_a_change_is_saved_during_a_read(
    broker: Broker, change: str, monkeypatch
) -> None:
    """The read used the old filters, so the session must discard the result and read again."""
    monkeypatch.setattr(first_messages, "WAIT_MAX_S", 0)
    await broker.offline_session(b"device", b"a")
    await broker.offline_session(b"other", b"b")
    sensor = await broker.connect()
    await sensor.deliver(b"b", b"not for the device")
    await broker.restart()
    gate = broker.store.hang_read()
    device = await broker.connect(b"device")
    await gate.reached.wait()
    if change == "subscribe":
        await device.subscribe(b"c")
    else:
        await device.unsubscribe(b"x")
    gate.release()
    sensor = await broker.connect()
    await sensor.deliver(b"a", b"for the device")
    # the device sends nothing meanwhile: a packet of its own would have woken the session
    assert await device.payloads(1) == [b"for the device"]


async def test_a_read_with_the_old_filters_does_not_pass_a_message_of_a_new_filter(
    broker: Broker, monkeypatch
) -> None:
    monkeypatch.setattr(first_messages, "WAIT_MAX_S", 0)
    await broker.offline_session(b"device", b"a")
    await (await broker.connect()).deliver(b"a", b"old")
    await broker.restart()
    gate = broker.store.hang_read()
    device = await broker.connect(b"device")
    await gate.reached.wait()
    await device.subscribe(b"c")
    await (await broker.connect()).deliver(b"c", b"new")
    gate.release()
    assert await device.payloads(2) == [b"old", b"new"]
