"""A backend that sends commands, and reads events and receipts from a persistent session."""

import json
from base64 import b64decode

from broker_ext.wire import Properties, Property, Puback
from storage.api.reports import DROPPED_PREFIX

OPTIONS = {"events": True, "receipts": ("cmd/#",)}


async def listen(broker, topic_filter=b"$events/#"):
    """Make the backend's session, which stays offline until ``heard``."""
    await broker.offline_session(b"backend", (topic_filter, 2))


async def settled(broker):
    """Wait until the broker has published all that is due."""
    await broker.core.committer.drain()
    await broker.core.event_service.reports.published()
    await broker.core.committer.drain()


async def heard(broker, *kinds):
    """Return the events since the last call, without those of backend and sender."""
    await settled(broker)
    client = await broker.connect(b"backend", version=5)
    assert client.connack.session_present
    events = []
    while True:
        await settled(broker)
        owed = await broker.store.backlog(b"backend", broker.clock.now_ms())
        if not owed.messages:
            break
        for packet in await client.publishes(owed.messages):
            event = json.loads(packet.payload) | {"on": packet.topic}
            if event.get("correlation_data") is not None:
                event["id"] = b64decode(event["correlation_data"])
                assert packet.properties.get(Property.CORRELATION_DATA) == event["id"]
            events.append(event)
        await client.quiet()
    await client.disconnect()
    await client.gone()
    return [
        event
        for event in events
        if event.get("client_id") not in ("backend", "sender")
        and event["event"] in (kinds or [event["event"]])
    ]


async def receipts(broker):
    """Return (subscriber, Correlation Data, "delivered" or the reason) of the new receipts."""
    events = await heard(broker, "delivered", "dropped", "gap")
    return [(e["client_id"], e.get("id", "gap"), e.get("reason", "delivered")) for e in events]


async def send(broker, topic, *ids, expiry=None, payload=b""):
    """Publish a command with QoS 1 for each Correlation Data."""
    client = await broker.connect(b"sender", clean=True, version=5)
    for one in ids:
        pairs = [(Property.CORRELATION_DATA, one)]
        if expiry is not None:
            pairs.append((Property.MESSAGE_EXPIRY_INTERVAL, expiry))
        client.publish(topic, payload or one, properties=Properties(tuple(pairs)))
        await client.next(Puback)
    await client.disconnect()
    await client.gone()


async def assert_nothing_is_left(broker):
    await settled(broker)
    assert await broker.store.check() == []
    assert [
        c for c in await broker.store.consumers() if c.client_id.startswith(DROPPED_PREFIX)
    ] == []
