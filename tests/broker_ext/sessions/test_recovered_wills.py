"""Recovered wills: the wills of connections that ended with a restart, a crash or a lost node.

A recovered will never replaces a newer retained message. An event records each outcome.
"""

from __future__ import annotations

import pytest

from broker_ext.sessions.peer import NODE_LOST
from storage.api import RETAINED, Entry, StoreWill, Will
from tests.broker_ext.sessions.wills import delayed, pass_time, wills
from tests.support.mqtt import will

pytestmark = pytest.mark.promise("P9")


async def application(broker, client_id, *, retain=True):
    last_words = will(b"state", b"offline", retain=retain)
    client = await broker.connect(client_id, clean=True, will=last_words)
    await set_state(client)
    return client


async def set_state(client):
    client.publish(b"state", b"online", retain=True)
    await client.any()


async def recover(broker):
    """Recover the wills. Return the payloads that were published, and the retained payload."""
    listener = await broker.connect(clean=True)
    await listener.subscribe((b"state", 0))
    await listener.until_ping()
    broker.recover_wills()
    await wills(broker)
    heard = [packet.payload for packet in await listener.until_ping()]
    return heard, broker.core.retained.get(b"state").payload


def outcomes(broker):
    events = broker.core.events.after(kind="will_recovered")
    return [(event.client_id, event.about["outcome"]) for event in events]


@pytest.mark.parametrize("restarts", [0, 2])
@pytest.mark.parametrize("outage", ["restart", "crash_and_restart"])
async def test_a_newer_retained_message_stays(durable_broker, outage, restarts):
    broker = durable_broker
    await application(broker, b"first")
    await getattr(broker, outage)()
    await set_state(await broker.connect(b"second", clean=True))
    for _ in range(restarts):
        await getattr(broker, outage)()
    assert await recover(broker) == ([], b"online")
    assert outcomes(broker) == [("first", "superseded")]
    assert await wills(broker) == []


async def test_the_will_of_the_last_connection_replaces_its_state(durable_broker):
    broker = durable_broker
    await application(broker, b"first")
    await broker.restart()
    await application(broker, b"second")
    await broker.restart()
    assert await recover(broker) == ([b"offline"], b"offline")
    assert ("second", "published") in outcomes(broker)
    assert len(outcomes(broker)) == 2


async def test_recovered_wills_that_share_a_topic_are_all_published(broker):
    await application(broker, b"a")
    await application(broker, b"b")
    await broker.crash_and_restart()
    assert await recover(broker) == ([b"offline"] * 2, b"offline")
    assert outcomes(broker) == [("a", "published"), ("b", "published")]


async def test_a_will_without_retain_is_published(broker):
    await application(broker, b"first", retain=False)
    await broker.restart()
    await set_state(await broker.connect(b"second", clean=True))
    assert await recover(broker) == ([b"offline"], b"online")
    (event,) = broker.core.events.after(kind="will_recovered")
    assert event.about == {"outcome": "published", "topic": "state"}


@pytest.mark.parametrize("outage", ["restart", "crash_and_restart", "node lost", "noticed late"])
async def test_a_program_under_a_new_id_supersedes_its_will(broker, outage):
    await application(broker, b"first", retain=False)
    if outage == "node lost":
        broker.session(b"first").peer.finish(NODE_LOST)
    elif outage != "noticed late":
        await getattr(broker, outage)()
    await application(broker, b"second", retain=False)
    if outage == "noticed late":
        broker.session(b"first").peer.finish(NODE_LOST)
    assert await recover(broker) == ([], b"online")
    assert outcomes(broker) == [("first", "superseded")]
    assert await wills(broker) == [b"offline"]  # that of the second connection


@pytest.mark.parametrize("returning", [1, 4, 5])
async def test_each_client_under_a_new_id_supersedes_one_of_several_equal_wills(broker, returning):
    for number in range(5):
        await application(broker, b"old-%d" % number, retain=False)
    await broker.crash_and_restart()
    for number in range(returning):
        await application(broker, b"new-%d" % number, retain=False)
    assert await recover(broker) == ([b"offline"] * (5 - returning), b"online")


async def test_a_program_under_a_new_id_supersedes_its_wills_of_two_restarts(broker):
    for client_id in (b"first", b"second"):
        await application(broker, client_id, retain=False)
        await broker.crash_and_restart()
    await application(broker, b"third", retain=False)
    assert await recover(broker) == ([], b"online")


@pytest.mark.parametrize("other", ["old id", "other user", "other payload", "has left"])
async def test_another_client_does_not_supersede_a_will(broker, other):
    async def device(client_id, payload=b"offline", user=b"fleet"):
        return await broker.connect(client_id, clean=True, will=will(b"state", payload), user=user)

    await set_state(await device(b"dead"))
    if other == "old id":
        await device(b"other")
    await broker.crash_and_restart()
    client = await device(
        b"other",
        payload=b"other" if other == "other payload" else b"offline",
        user=b"guest" if other == "other user" else b"fleet",
    )
    if other == "has left":
        await client.disconnect()
        await client.closed()
    assert await recover(broker) == ([b"offline"], b"online")
    assert outcomes(broker) == [("dead", "published")]


@pytest.mark.parametrize(("client_id", "delay_s"), [(b"device", 150), (b"", 10)])
async def test_a_will_waits_for_a_client_that_can_return(broker, client_id, delay_s):
    client = await broker.dial()
    await client.connect(client_id, clean=True, will=will(b"w"))
    await broker.crash_and_restart()
    pass_time(broker, delay_s - 1)
    assert await wills(broker) == [b"gone"]
    pass_time(broker, 1)
    assert await wills(broker) == []


@pytest.mark.parametrize("returns", [False, True])
async def test_the_will_of_a_lost_node_is_published_unless_superseded(broker, returns):
    await application(broker, b"first")
    broker.session(b"first").peer.finish(NODE_LOST)
    if returns:
        await application(broker, b"second")
    assert await recover(broker) == (([], b"online") if returns else ([b"offline"], b"offline"))


@pytest.mark.parametrize("returns", [False, True])
async def test_a_will_stored_without_a_boot_number_is_published_unless_superseded(broker, returns):
    message = Entry(0, b"state", b"offline", 1, RETAINED)
    await broker.core.committer.apply(StoreWill(Will(b"old", bytes(16), b"", message, number=1)))
    await set_state(await broker.connect(clean=True))
    await broker.restart()
    if returns:
        await application(broker, b"second")
    assert await recover(broker) == (([], b"online") if returns else ([b"offline"], b"offline"))


async def test_a_discarded_recovered_will_produces_an_event(broker):
    await broker.connect(b"a", will=will(b"w"))
    await broker.restart(publish_wills_after_crash=False)
    broker.recover_wills()
    assert outcomes(broker) == [("a", "discarded")]


async def test_an_ordinary_will_produces_no_recovery_event(broker):
    await broker.offline_session(b"l", b"w")
    await (await delayed(broker)).cut()
    pass_time(broker, 30)
    assert await broker.history() == [b"gone"]
    assert outcomes(broker) == []
