"""A CONNECT whose client leaves before the CONNACK harms neither the session nor its owner."""

import asyncio

import pytest

from broker_ext.wire import Connack, Property
from tests.broker_ext.sessions.wills import delayed, pass_time, wills


async def begin_connect(broker, **options):
    client = await broker.dial()
    client.send(client.connect_packet(b"c", **options))
    return client


async def abandon_connect_at(broker, gate, **options):
    client = await begin_connect(broker, **options)
    await gate.reached.wait()
    await client.cut()
    gate.release()
    await broker.turns(lambda: not broker.core.registry.is_connecting(b"c"))


async def test_the_expiry_that_an_abandoned_connect_has_found_is_still_reported(broker):
    await (await broker.subscriber(b"c", b"t", version=5, expiry=1)).disconnect()
    await broker.settled()
    broker.clock.advance(ms=2000)
    await abandon_connect_at(broker, broker.store.hang_submit())
    client = await broker.connect(b"c", version=5)
    assert (b"resume", b"410 expired") in client.connack.properties.all(Property.USER_PROPERTY)


async def test_an_abandoned_clean_start_does_not_disconnect_the_owner(broker):
    owner = await broker.subscriber(b"c", b"t")
    await broker.turns(lambda: broker.is_idle(b"c"))
    await abandon_connect_at(broker, broker.store.hang_read(), clean=True)
    await owner.quiet()


@pytest.mark.parametrize("nth", [1, 2], ids=["at its Acquire", "at the deletion of the will"])
async def test_an_abandoned_connect_does_not_cancel_a_delayed_will(broker, nth):
    watcher = await broker.subscriber(b"watcher", b"w")
    await (await delayed(broker, 30)).cut()
    await broker.settled()
    await abandon_connect_at(broker, broker.store.hang_submit(nth=nth))
    assert await wills(broker) == [b"gone"]
    pass_time(broker, 30)
    assert await watcher.payloads(1) == [b"gone"]


async def test_a_client_that_publishes_and_leaves_takes_over_from_its_dead_connection(broker):
    watcher = await broker.subscriber(b"watcher", b"t")
    await broker.connect(b"c")
    broker.authenticating = asyncio.Event()
    client = await begin_connect(broker)
    client.publish(b"t", b"reading", 0)
    await client.close()
    connections = broker.core.connection_set.connections
    await broker.turns(lambda: any(one.has_hung_up for one in connections))
    broker.authenticating.set()
    assert await watcher.payloads(1) == [b"reading"]


async def test_a_slow_login_is_not_abandoned_while_its_client_waits(broker):
    slow_login = broker.authenticating = asyncio.Event()
    first = await begin_connect(broker)
    await broker.turns(lambda: broker.core.registry._authenticating)
    broker.authenticating = None
    second = await broker.connect(b"c")
    slow_login.set()
    assert (await first.next(Connack)).reason == 0
    await second.closed()
