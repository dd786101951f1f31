"""A bridge takes a PINGRESP as the confirmation of its retained QoS 0 messages."""

import pytest

from broker_ext.connections import pings
from broker_ext.sessions.connack import IS_BRIDGE
from broker_ext.wire import Connack, Connect, Pingreq, Pingresp, Properties, Property, Publish
from storage.api.errors import StoreUnavailable
from storage.commit import policy
from tests.support.mqtt import running

OPEN = Publish(1, b"door", 0, b"open", None)
DELETED = Publish(1, b"door", 0, b"", None)


async def bridge_of(broker, version=5):
    if version == 5:
        marked = Properties(((Property.USER_PROPERTY, IS_BRIDGE),))
        return await broker.connect(b"bridge", version=5, properties=marked)
    bridge = await broker.dial()
    bridge.send(Connect(version, b"bridge", clean_start=False, is_bridge=True))
    await bridge.next(Connack)
    return bridge


@pytest.mark.parametrize("has_plugin", [False, True])
@pytest.mark.parametrize("version", [4, 5])
async def test_a_confirmed_value_and_deletion_survive_a_crash(version, has_plugin, monkeypatch):
    monkeypatch.setattr(policy, "UNAWAITED_S", 0.05)
    async with running() as broker:
        broker.slow = has_plugin
        for change, expected in (OPEN, [b"open"]), (DELETED, []):
            bridge = await bridge_of(broker, version)
            bridge.send(change, Pingreq())
            await bridge.next(Pingresp)
            await broker.crash_and_restart()
            assert [one.payload for one in await broker.store.retained()] == expected


async def test_pings_wait_for_a_running_commit_and_request_none():
    async with running() as broker:
        bridge, device = await bridge_of(broker), await broker.connect()
        committer = broker.core.committer
        await broker.settled()
        gate, batches = broker.store.hang_submit(), committer.batches
        bridge.send(OPEN, Pingreq())
        await broker.turns(lambda: committer.open_batch.ops)
        await device.quiet()
        assert not gate.reached.is_set()
        committer.request_commit()
        await gate.reached.wait()
        bridge.send(Pingreq())
        device.send(OPEN._replace(topic=b"window"))
        await device.quiet()  # a client that is no bridge does not wait
        await bridge.deliver(b"nobody/listens", b"the PUBACK comes first")
        gate.release()
        await bridge.next(Pingresp)
        await bridge.next(Pingresp)
        await bridge.quiet()  # the device's message is none of the bridge's concern
        assert committer.batches == batches + 1


@pytest.mark.parametrize("fault", ["stalls", "fails"])
async def test_each_ping_is_answered_while_the_store_cannot_write(fault, monkeypatch):
    monkeypatch.setattr(policy, "UNAWAITED_S", 0.01)
    monkeypatch.setattr(pings, "WAIT_MAX_S", 0.05)
    async with running() as broker:
        bridge = await bridge_of(broker)
        await broker.settled()
        if fault == "stalls":
            broker.store.hang_submit()
        else:
            broker.store.fail_submit(StoreUnavailable("I/O error"), times=1000)
        for count in 1, 2 * pings.WAITING_MAX:
            bridge.send(OPEN, *[Pingreq()] * count)
            for _ in range(count):
                await bridge.next(Pingresp)
        assert not await broker.store.retained()
