"""The broker's own changes of subscriptions wait for a change that is being saved (P8)."""

import asyncio

import pytest

from broker_ext.sessions.peer import REFUSED, Grant
from broker_ext.wire import Puback, Suback, Unsuback, Unsubscribe
from tests.support.mqtt import publisher, running

pytestmark = pytest.mark.promise("P8")


async def test_a_subscribe_that_seems_to_change_nothing_waits_for_an_unsubscribe(broker):
    device = await broker.subscriber(b"c", b"t")
    await broker.settled()
    gate = broker.store.hang_submit()
    device.send(Unsubscribe(9, (b"t",)))
    await gate.reached.wait()
    of_plugin = asyncio.create_task(broker.session(b"c").subscriptions.subscribe([Grant(b"t", 1)]))
    await asyncio.sleep(0)
    gate.release()
    assert await of_plugin == [1]
    await device.next(Unsuback)
    assert [one.filter for one in (await broker.snapshot(b"c")).subscriptions] == [b"t"]


async def test_a_session_that_has_ended_gets_no_subscription(broker):
    device = await broker.connect(b"c", clean=True)
    session = broker.session(b"c")
    await device.cut()
    assert await session.subscriptions.subscribe([Grant(b"t", 1)]) == [REFUSED]


async def test_the_end_of_a_downgrade_does_not_undo_a_subscribe_that_is_being_saved():
    async with running(max_inflight=1) as broker:
        device = await broker.subscriber(b"c", b"t")
        await (await publisher(broker)).deliver(b"t", b"1", b"2")
        (first,) = await device.publishes(1, ack=False)
        await device.subscribe((b"t", 0))
        device.send(Puback(first.packet_id))
        await device.publishes(1, ack=False)
        await broker.settled()
        assert broker.session(b"c").subscriber.downgraded
        gate = broker.store.hang_submit()
        device.send_subscribe((b"t", 2))
        await gate.reached.wait()
        broker.session(b"c").checkpoint()
        gate.release()
        await device.next(Suback)
        assert [one.qos for one in (await broker.snapshot(b"c")).subscriptions] == [2]
