"""Clients that leave each kind of pending notice in a real broker of 0.4.0."""

from broker_ext.wire import Property
from storage.maintenance.files import sidecar_file
from tests.releases.deployment import CENTURY_S
from tests.support.waiting import until

KEPT = {"version": 5, "expiry": CENTURY_S}
REPORTS = {
    "unchecked": (True, "409 generation-changed"),
    "gap": (True, "410 history-pruned"),
    "regenerated": (False, "409 generation-changed"),
    "limit": (False, "410 max_messages"),
    "expired": (False, "410 expired"),
    "deleted": (False, "410 deleted"),
    "publisher": (False, "410 deleted"),
    "missing": (False, None),
    "told": (True, None),
}
"""Session Present and the property ``resume`` that are due to each client."""


def report_of(client):
    """Return Session Present and the User Properties of a client's CONNACK."""
    pairs = client.connack.properties.all(Property.USER_PROPERTY)
    return [client.connack.session_present, {key.decode(): text.decode() for key, text in pairs}]


async def acknowledge_a_message(deployment, client):
    await client.subscribe(b"echo/" + client.client_id)
    sender = await deployment.connect(b"sender", clean=True)
    await sender.deliver(b"echo/" + client.client_id, b"1")
    await client.publishes(1)
    await client.disconnect()


async def _overflow(deployment, name, expiry=CENTURY_S, payloads=(b"1", b"2")):
    """Make an offline session lose its backlog."""
    await deployment.offline_session(
        name.encode(), name.encode(), clean=True, version=5, expiry=expiry
    )
    await (await deployment.connect(b"sender", clean=True)).deliver(name.encode(), *payloads)

    async def has_lost():
        return (await deployment.ask("session", client_id=name))["now"]["code"] == 410

    await until(has_lost)


async def fill(deployment):
    """Return the last report that each client got. The broker is killed with some online."""
    async with deployment.serving():
        for name in (b"unchecked", b"regenerated"):
            await deployment.offline_session(name, name, **KEPT)
    sidecar_file(deployment.data, deployment.kind).unlink()
    async with deployment.serving(on_generation_change="reset", max_messages=1):
        await deployment.connect(b"regenerated", **KEPT)
        await _overflow(deployment, "limit")
        await _overflow(deployment, "expired", expiry=3, payloads=[b"1"])
        await deployment.connect(b"expired", **KEPT)
        for name in ("deleted", "publisher", "told", "never-returned"):
            await deployment.offline_session(name.encode(), b"quiet", clean=True, **KEPT)
            await deployment.ask("forget", client_id=name)
    async with deployment.serving(on_history_pruned="skip", max_messages=1):
        await _overflow(deployment, "gap")
        await acknowledge_a_message(deployment, await deployment.connect(b"told", **KEPT))
        for _ in range(2):
            publisher = await deployment.connect(b"publisher", **KEPT)
            await publisher.deliver(b"value", b"1")
            await publisher.disconnect()
        clients = {name: await deployment.connect(name.encode(), **KEPT) for name in REPORTS}
        await clients["limit"].disconnect()
        await clients["deleted"].subscribe(b"quiet")
        return {name: report_of(client) for name, client in clients.items()}
