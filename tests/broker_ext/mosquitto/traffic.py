"""Creates every kind of session state in Mosquitto, and checks that state after the import."""

from broker_ext.wire import Properties, Puback, Pubcomp, Publish, Pubrec, Pubrel
from broker_ext.wire.properties import Property

CENTURY_S = 100 * 365 * 86_400
TAG = (Property.USER_PROPERTY, (b"unit", b"mm"))
IDENTIFIER = (Property.SUBSCRIPTION_IDENTIFIER, 300)
ODD_TOPICS = [b"/lead", b"a//b", b"trail/", b"$own/x", "größe".encode()]
QUEUE_MAX = 10


async def fill(broker):
    """Create the state. Mosquitto must run with max_queued_messages set to QUEUE_MAX."""
    backend = await broker.connect(b"backend", clean=True, version=5)
    backend.publish(b"state", b"on", retain=True)
    await backend.next(Puback)
    await broker.offline_session(b"odd", *ODD_TOPICS)
    await broker.offline_session(b"full", b"bulk")
    await backend.deliver(b"bulk", *(b"%d" % number for number in range(QUEUE_MAX)))
    await broker.offline_session(b"late", b"bulk", (b"meter", 2))
    await backend.deliver(b"bulk", b"dropped for full")
    for topic in ODD_TOPICS:
        await backend.deliver(topic, b"\xff\x00")

    modern = await broker.connect(b"modern", version=5, expiry=CENTURY_S)
    modern.send_subscribe(b"state", b"tagged", properties=Properties((IDENTIFIER,)))
    await modern.until_ping()
    await modern.disconnect()
    backend.publish(b"tagged", b"7", properties=Properties((TAG,)))
    await backend.next(Puback)

    busy = await broker.connect(b"busy")
    await busy.subscribe((b"jobs", 2))
    await backend.deliver(b"jobs", b"received", b"sent", qos=2)
    assert [one.packet_id for one in await busy.publishes(2, ack=False)] == [1, 2]
    busy.send(Pubrec(1))
    await busy.next(Pubrel)
    await busy.unsubscribe(b"jobs")

    sender = await broker.connect(b"sender")
    sender.publish(b"meter", b"unreleased", qos=2, packet_id=77)
    await sender.next(Pubrec)


async def come_back(broker):
    """Each client gets exactly what Mosquitto had for it, and its subscriptions work."""
    sender = await broker.resume(b"sender")
    sender.publish(b"meter", b"unreleased", qos=2, packet_id=77, dup=True)
    sender.send(Pubrel((await sender.next(Pubrec)).packet_id))
    await sender.next(Pubcomp)
    writable = [topic for topic in ODD_TOPICS if not topic.startswith(b"$")]
    for topic in (b"bulk", *writable):
        await sender.deliver(topic, b"new")

    full, late, odd = [await broker.resume(name) for name in (b"full", b"late", b"odd")]
    assert await full.payloads(QUEUE_MAX + 1) == [*(b"%d" % n for n in range(QUEUE_MAX)), b"new"]
    assert await late.payloads(3) == [b"dropped for full", b"unreleased", b"new"]
    wanted = [(topic, b"\xff\x00") for topic in ODD_TOPICS] + [(t, b"new") for t in writable]
    assert [(one.topic, one.payload) for one in await odd.publishes(len(wanted))] == wanted

    state, tagged = await (await broker.resume(b"modern", version=5)).publishes(2)
    assert (state.payload, state.retain, state.properties.pairs) == (b"on", True, (IDENTIFIER,))
    assert (tagged.payload, tagged.dup, {*tagged.properties.pairs}) == (b"7", 0, {TAG, IDENTIFIER})

    busy = await broker.resume(b"busy")
    assert (await busy.next(Pubrel)).packet_id == 1
    again = await busy.next(Publish)
    assert (again.payload, again.packet_id, again.qos, again.dup) == (b"sent", 2, 2, True)

    await sender.subscribe(b"state")
    assert await sender.payloads(1) == [b"on"]
