"""Clients that create every kind of stored state, and later check that state after an upgrade."""

from broker_ext.wire import Properties, Puback, Pubcomp, Publish, Pubrec, Pubrel
from broker_ext.wire.properties import Property
from tests.releases.deployment import CENTURY_S
from tests.support.mqtt import will
from tests.support.waiting import until

LONG_TOPIC = b"cmd/" + b"x" * 600
FIRMWARE = bytes(range(256)) * 8
SETTINGS = {b"settings/%d" % number for number in range(300)}
"""More retained messages than a session claims at once."""
TAG = (Property.USER_PROPERTY, (b"unit", b"mm"))


async def early(deployment):
    """Have history pruned, then leave sessions offline with a backlog."""
    backend = await deployment.connect(b"backend", clean=True, version=5)
    await backend.deliver(b"log/pruned", b"1", b"2")

    async def is_pruned():
        return (await deployment.ask("figures"))["history"]["floor"] == 2

    await until(is_pruned)
    await deployment.offline_session(
        b"offline", (b"cmd/#", 2), user=b"alice", version=5, expiry=CENTURY_S
    )
    await deployment.offline_session(b"watcher", b"status/+")
    await deployment.offline_session(b"unsubscribed", (b"quiet", 0))
    await backend.deliver(b"cmd/a", b"first")
    await backend.deliver(b"log/erased", b"1", b"2")
    backend.publish(b"log/erased", b"3")
    backend.publish(LONG_TOPIC, b"\xff\x00")
    for topic in sorted(SETTINGS):
        backend.publish(topic, b"on", retain=True)
    for _ in range(len(SETTINGS) + 2):
        await backend.next(Puback)


async def late(deployment):
    """Leave clients connected in the middle of their exchanges. Returns the packet ids."""
    backend = await deployment.connect(b"backend", clean=True, version=5)
    properties = Properties((TAG, (Property.MESSAGE_EXPIRY_INTERVAL, CENTURY_S)))
    backend.publish(b"cmd/b", b"tagged", properties=properties)
    backend.publish(b"cmd/b", b"at most once", qos=0)
    backend.publish(b"firmware/a", FIRMWARE, retain=True)
    backend.publish(b"firmware/b", FIRMWARE[::-1], retain=True)
    for _ in range(3):
        await backend.next(Puback)

    sender = await deployment.connect(b"sender")
    sender.publish(b"cmd/c", b"exactly once", qos=2, packet_id=77)
    await sender.next(Pubrec)

    busy = await deployment.connect(b"busy", version=5)
    identifier = Properties(((Property.SUBSCRIPTION_IDENTIFIER, 9),))
    await busy.subscribe((b"jobs", 2 | 0x08), properties=identifier)
    member = await deployment.connect(b"member")
    await member.subscribe((b"$share/workers/jobs", 2))
    await backend.deliver(b"jobs", b"received", b"sent", qos=2)
    ids = {}
    for client in (busy, member):
        received, sent = await client.publishes(2, ack=False)
        client.send(Pubrec(received.packet_id))
        await client.next(Pubrel)
        ids[client.client_id.decode()] = [received.packet_id, sent.packet_id]

    updating = await deployment.connect(b"updating")
    await updating.subscribe(b"firmware/+")
    await updating.publishes(2, ack=False)
    backend.publish(b"firmware/a", b"newer", retain=True)
    await backend.next(Puback)
    slow = await deployment.connect(b"slow")
    await slow.subscribe(b"settings/#")
    await slow.next(Publish)
    await deployment.connect(b"mortal", clean=True, user=b"bob", will=will(b"status/mortal"))

    async def is_settled():
        (queue,) = (row for row in await deployment.ask("outbox_backlog") if row["queue"] == "hook")
        return (queue["done"], queue["dead"], queue["claimed"]) == (1, 2, 1)

    await backend.deliver(b"orders", b"taken", b"rejected", b"rejected", b"unanswered")
    await until(is_settled)
    await deployment.ask(
        "outbox_reissue", message_id=await dead_letter(deployment), actor="operator"
    )
    await until(is_settled)
    return ids


async def dead_letter(deployment):
    """Return the id of the webhook's first dead letter."""
    return (await deployment.ask("outbox_dead_letters", queue="hook"))["dead_letters"][0]["id"]


async def come_back(deployment, ids, *, is_restored=False):
    """Reconnect every client, and assert that it resumes exactly where it stopped."""
    sender = await deployment.resume(b"sender")
    if not is_restored:  # else this could be a later message with the same id
        sender.publish(b"cmd/c", b"exactly once", qos=2, packet_id=77, dup=True)
        await sender.next(Pubrec)
    sender.send(Pubrel(77))
    await sender.next(Pubcomp)
    await sender.deliver(b"cmd/c", b"last", qos=2)

    offline = await deployment.resume(b"offline", user=b"alice", version=5)
    got = sorted(await offline.publishes(6), key=lambda one: one.qos)
    assert [(one.topic, one.payload, one.qos) for one in got] == [
        (b"cmd/b", b"at most once", 0),
        (b"cmd/a", b"first", 1),
        (LONG_TOPIC, b"\xff\x00", 1),
        (b"cmd/b", b"tagged", 1),
        (b"cmd/c", b"exactly once", 2),
        (b"cmd/c", b"last", 2),
    ]
    assert TAG in got[3].properties.pairs

    for name, (received, sent) in ids.items():
        client = await deployment.resume(name.encode())
        assert (await client.next(Pubrel)).packet_id == received
        again = await client.next(Publish)
        assert (again.payload, again.packet_id, again.dup) == (b"sent", sent, True)

    updating = await deployment.resume(b"updating")
    assert await updating.payloads(3) == [FIRMWARE, FIRMWARE[::-1], b"newer"]
    slow = await deployment.resume(b"slow")
    missing = set(SETTINGS)
    while missing:
        missing.discard((await slow.publishes(1))[0].topic)
    assert await (await deployment.resume(b"watcher")).payloads(1) == [b"gone"]
    await deployment.resume(b"unsubscribed")

    async def is_sent_again():
        return deployment.hooks == ["unanswered"]

    await until(is_sent_again)


async def resume_code(deployment, topic, generation):
    """Ask for a topic from the start of the history. Returns the SUBACK's reason code."""
    asked = [(b"resume-generation", generation.encode()), (b"resume-position", b"0")]
    properties = Properties(tuple((Property.USER_PROPERTY, pair) for pair in asked))
    reader = await deployment.connect(b"reader", clean=True, version=5)
    return (await reader.subscribe(topic, properties=properties))[0]
