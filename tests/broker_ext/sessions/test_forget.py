"""The admin operation ``forget`` deletes sessions by client id, user or time offline."""

from typing import Any

from broker_ext.admin.session_changes import forget
from broker_ext.wire import Disconnect, Properties, Puback
from broker_ext.wire.properties import Property
from tests.support.mqtt import Broker, will
from tests.support.retention import run_retention

ADMINISTRATIVE = 0x98
DAY_MS = 86_400_000
DELAYED = will(b"gone")._replace(properties=Properties(((Property.WILL_DELAY_INTERVAL, 3600),)))


async def forgotten(broker: Broker, **which: Any) -> int:
    return int((await forget(broker.core, **which))["forgotten"])


async def test_forget_deletes_an_offline_session_and_its_backlog(durable_broker: Broker) -> None:
    broker = durable_broker
    await broker.offline_session(b"dev", b"a")
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(b"a", b"old")
    assert await forgotten(broker, client_id="dev") == 1
    assert await forgotten(broker, client_id="dev") == 0
    assert await broker.snapshot(b"dev") is None
    broker.clock.advance(ms=1)
    await run_retention(broker.core)
    assert await broker.history() == [], "nobody needs it any more"
    await publisher.deliver(b"a", b"nobody waits")
    assert await broker.history() == []
    client = await broker.connect(b"dev")
    assert not client.connack.session_present
    await client.quiet()
    assert broker.core.metrics.resumed == 0


async def test_forget_frees_the_client_id_for_another_user(durable_broker: Broker) -> None:
    broker = durable_broker
    alice = await broker.connect(b"dev", user=b"alice")
    await alice.disconnect()
    bob = await broker.dial()
    assert (await bob.connect(b"dev", user=b"bob")).reason == 5
    assert await forgotten(broker, client_id="dev") == 1
    await broker.connect(b"dev", user=b"bob")


async def test_forget_disconnects_an_online_client_and_publishes_its_will(
    durable_broker: Broker,
) -> None:
    """The end of the session also ends the will's delay [MQTT5-3.1.3-9]."""
    broker = durable_broker
    watcher = await broker.subscriber(b"watcher", b"gone")
    client = await broker.connect(b"dev", version=5, will=DELAYED)
    await client.subscribe(b"a")
    assert await forgotten(broker, client_id="dev") == 1
    assert await broker.snapshot(b"dev") is None
    assert (await client.next(Disconnect)).reason == ADMINISTRATIVE
    await client.closed()
    assert await watcher.payloads(1) == [b"gone"]


async def test_forget_disconnects_a_clean_session(broker: Broker) -> None:
    client = await broker.connect(b"dev", clean=True)
    assert await forgotten(broker, client_id="dev") == 1
    await client.closed()


async def test_forget_publishes_the_delayed_will_of_an_offline_client(
    durable_broker: Broker,
) -> None:
    broker = durable_broker
    watcher = await broker.subscriber(b"watcher", b"gone")
    client = await broker.connect(b"dev", version=5, will=DELAYED)
    await client.cut()
    await broker.turns(lambda: b"dev" not in broker.core.registry.owners)
    await watcher.quiet()
    assert await forgotten(broker, client_id="dev") == 1
    assert await watcher.payloads(1) == [b"gone"]


async def test_forget_keeps_the_retained_messages_of_the_client(durable_broker: Broker) -> None:
    """Retained messages are no part of a session (section 4.1)."""
    broker = durable_broker
    client = await broker.connect(b"dev")
    client.publish(b"a", b"kept", retain=True)
    await client.next(Puback)
    await forgotten(broker, client_id="dev")
    assert broker.core.retained.may_have(b"a")


async def test_forget_selects_sessions_by_user_and_time_offline(durable_broker: Broker) -> None:
    broker = durable_broker
    for client_id, user in ((b"a1", b"ann"), (b"b1", b"bob"), (b"a2", b"ann"), (b"a3", b"ann")):
        await (await broker.connect(client_id, user=user)).disconnect()
        broker.clock.advance(ms=DAY_MS)
    await broker.connect(b"a3", user=b"ann")

    async def left() -> list[bytes]:
        await broker.core.committer.drain()
        found = await broker.store.inner.consumers()
        return [consumer.client_id for consumer in found if not consumer.notice.is_reset]

    assert await forgotten(broker, user="ann", older_than_ms=3 * DAY_MS) == 1
    assert await left() == [b"a2", b"a3", b"b1"]
    assert await forgotten(broker, older_than_ms=3 * DAY_MS) == 1
    assert await left() == [b"a2", b"a3"]
    assert await forgotten(broker, user="nobody") == 0
    assert await forgotten(broker, user="ann") == 2
    assert await left() == []
