"""The events, webhook requests and resume properties of a release, found by causing each kind."""

import json

from broker_ext.wire import Properties, Puback, Suback, Subscribe
from broker_ext.wire.properties import Property
from tests.broker_ext.sinks.receiver import answering
from tests.releases.bridged import bridges_to
from tests.releases.deployment import Deployment
from tests.releases.surface import keys
from tests.support.waiting import until

LATE_EVENTS = {"expired", "gap", "bridge_session_lost"}
"""All other kinds are published before the last of these."""
HEADERS_OF_AIOHTTP = {"accept", "accept-encoding", "content-length", "host"}
PROPERTIES = Properties(
    (
        (Property.PAYLOAD_FORMAT_INDICATOR, 1),
        (Property.MESSAGE_EXPIRY_INTERVAL, 3600),
        (Property.CONTENT_TYPE, b"text/plain"),
        (Property.RESPONSE_TOPIC, b"reply"),
        (Property.CORRELATION_DATA, b"17"),
        (Property.USER_PROPERTY, (b"unit", b"mm")),
    )
)


async def sent(folder, python=None):
    """Run a broker with a webhook and a bridge through a crash, and list what the broker sends."""
    site, hub = (Deployment(folder / name, "sqlite", python) for name in ("site", "hub"))
    site.folder.mkdir()
    hub.folder.mkdir()
    secret = folder / "secret"
    secret.touch(0o600)
    secret.write_text("a secret for the signature")
    async with hub.serving(), answering() as receiver:
        hook = {"type": "webhook", "filters": ["cmd"], "url": receiver.url}
        options = {
            "events": True,
            "receipts": ["cmd"],
            "bridges": bridges_to(hub),
            "sinks": {"hook": hook | {"secret_file": str(secret)}},
        }
        async with site.serving(**options):
            await site.offline_session(b"observer", b"$events/#")
            await _cause_events(site)
            found = await _resume_properties(site)
            request, *_ = await receiver.count(1)
            await _until_bridged(site)
        await hub.ask("forget", client_id="site")
        async with site.serving(**options):
            found |= await _events(site)
    headers = {name.lower() for name in request.headers} - HEADERS_OF_AIOHTTP
    found.update(f"webhook header {name}" for name in headers)
    return {*found, *keys("webhook body ", json.loads(request.body))}


async def _cause_events(site):
    await site.offline_session(b"expiring", b"cmd", version=5, expiry=1)
    await site.offline_session(b"deleted", b"cmd")
    await site.offline_session(b"ending", b"cmd")
    device = await site.connect(b"device", clean=True, version=5)
    await device.subscribe(b"cmd")
    backend = await site.connect(b"backend", clean=True, version=5)
    for reason in (0, 0x80):
        backend.publish(b"cmd", b"open", properties=PROPERTIES)
        (command,) = await device.publishes(1, ack=False)
        device.send(Puback(command.packet_id, reason))
    await site.ask("forget", client_id="deleted")
    await site.connect(b"ending", clean=True)


async def _until_bridged(site):
    async def has_crossed():
        return (await site.ask("bridges"))[0]["sent"]

    await (await site.connect(b"sensor", clean=True)).deliver(b"1/reading", b"21")
    await until(has_crossed)


async def _events(site):
    observer, found, missing = await site.resume(b"observer"), set(), set(LATE_EVENTS)
    while missing:
        (message,) = await observer.publishes(1)
        kind = message.topic.decode().split("/")[1]
        missing.discard(kind)
        found.update(keys(f"event {kind} ", json.loads(message.payload)))
    return found


async def _resume_properties(site):
    reset = await site.connect(b"deleted", version=5)
    follower, accepted = await _follow(site, {b"previous-count": b"1", b"with-time": b"1"})
    await reset.deliver(b"log/a", b"1")
    packets = [reset.connack, accepted, *await follower.publishes(1)]
    generation = dict(accepted.properties.all(Property.USER_PROPERTY))[b"generation"]
    for claimed in (generation, generation[::-1]):
        _, refused = await _follow(
            site, {b"resume-generation": claimed, b"resume-position": b"999"}
        )
        packets.append(refused)
    found = set()
    for packet in packets:
        for name, value in packet.properties.all(Property.USER_PROPERTY):
            line = f"property {type(packet).__name__.upper()} {name.decode()}"
            found.add(f"{line} = {value.decode()}" if name == b"resume" else line)
    return found


async def _follow(site, asked):
    follower = await site.connect(b"follower", clean=True, version=5)
    properties = Properties(tuple((Property.USER_PROPERTY, pair) for pair in asked.items()))
    follower.send(Subscribe(1, [(b"log/a", 0x21)], properties))
    return follower, await follower.next(Suback)
