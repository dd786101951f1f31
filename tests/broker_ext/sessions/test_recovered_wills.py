"""Recovered wills: the wills of connections that ended with a restart, a crash or a lost node.

A recovered will never replaces a newer retained message. An event records each outcome.
"""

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
    assert outcomes(broker) == [("second", "published")]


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


async def device(broker, client_id, payload=b"offline", *, retain=False, clean=True, **more):
    last_words = will(b"state", payload, retain=retain)
    client = await broker.connect(client_id, clean=clean, will=last_words, **more)
    await set_state(client)
    return client


async def leave(client):
    await client.disconnect()
    await client.closed()


@pytest.mark.parametrize("other", ["old id", "other user", "resumed session"])
async def test_another_client_does_not_supersede_a_will(broker, other):
    await device(broker, b"dead", user=b"fleet")
    if other == "old id":
        await device(broker, b"other", user=b"fleet")
    elif other == "resumed session":
        await leave(await device(broker, b"other", clean=False, user=b"fleet"))
    await broker.crash_and_restart()
    user = b"guest" if other == "other user" else b"fleet"
    await device(broker, b"other", clean=other != "resumed session", user=user)
    assert await recover(broker) == ([b"offline"], b"online")
    assert outcomes(broker) == [("dead", "published")]


async def test_a_will_stays_cancelled_after_its_program_has_left_normally(broker):
    await device(broker, b"first")
    await broker.crash_and_restart()
    await leave(await device(broker, b"second"))
    await broker.crash_and_restart()
    assert await recover(broker) == ([], b"online")


@pytest.mark.parametrize("runs", [[b"a", b"b", b"c"], [b"a", b"a", b"a"]])
@pytest.mark.parametrize("clean", [False, True])
async def test_a_job_that_runs_again_and_again_cancels_one_will(broker, runs, clean):
    for number in range(4):
        await device(broker, b"dead-%d" % number)
    await broker.crash_and_restart()
    for client_id in runs:
        await leave(await device(broker, client_id, clean=clean))
    assert await recover(broker) == ([b"offline"] * 3, b"online")


@pytest.mark.parametrize("clean", [False, True])
async def test_no_will_is_left_if_a_new_id_returns_before_the_old_ids(broker, clean):
    for client_id in (b"fixed-0", b"random-0", b"fixed-1"):
        await device(broker, client_id, clean=clean)
    await broker.crash_and_restart()
    for client_id in (b"random-1", b"fixed-0", b"fixed-1"):
        await device(broker, client_id, clean=clean)
    assert await recover(broker) == ([], b"online")


async def test_a_newcomer_cancels_the_equal_will_that_is_due_first(broker):
    await device(broker, b"fixed")
    await (await broker.dial()).connect(b"", clean=True, will=will(b"state", b"offline"))
    await broker.crash_and_restart()
    await device(broker, b"new")
    pass_time(broker, 10)
    await wills(broker)
    await device(broker, b"fixed")
    assert [outcome for _, outcome in outcomes(broker)] == ["superseded"]


async def test_the_successor_on_a_lost_node_needs_a_successor_too(broker):
    for client_id in (b"first", b"dead"):
        await device(broker, client_id)
    await broker.crash_and_restart()
    await device(broker, b"second")
    broker.session(b"second").peer.finish(NODE_LOST)
    await device(broker, b"third")
    assert await recover(broker) == ([b"offline"], b"online")


async def test_devices_that_were_lost_with_one_node_do_not_cancel_each_other(broker):
    for client_id in (b"a", b"b"):
        await device(broker, client_id)
    for client_id in (b"a", b"b"):
        broker.session(client_id).peer.finish(NODE_LOST)
    assert await recover(broker) == ([b"offline"] * 2, b"online")


async def test_a_differing_will_precedes_the_messages_of_the_returned_program(broker):
    await device(broker, b"first", b"offline since 1")
    await broker.crash_and_restart()
    await broker.offline_session(b"monitor", b"state")
    await device(broker, b"second", b"offline since 2")
    assert await broker.history() == [b"offline since 1", b"online"]
    assert await recover(broker) == ([], b"online")


@pytest.mark.parametrize(
    "reason", ["retained", "persistent", "other user", "second will", "resumed neighbour"]
)
async def test_a_newcomer_does_not_hasten_the_will_of_a_slow_device(broker, reason):
    traits = {"retain": reason == "retained", "clean": reason != "persistent"}
    await device(broker, b"slow", b"slow is off", user=b"fleet", **traits)
    if reason in {"second will", "resumed neighbour"}:
        neighbour = await device(broker, b"quick", b"quick is off", clean=False)
        if reason == "resumed neighbour":
            await leave(neighbour)
    await broker.crash_and_restart()
    if reason in {"second will", "resumed neighbour"}:
        await device(broker, b"quick", b"quick is off", clean=False)
    user = b"guest" if reason == "other user" else b"fleet"
    await device(broker, b"new", b"new is off", user=user)
    assert b"slow is off" in await wills(broker)


async def test_a_newcomer_does_not_cut_a_will_delay_short(broker):
    await delayed(broker)
    await broker.crash_and_restart()
    await broker.connect(b"new", clean=True, will=will(b"w", b"other"))
    assert sorted(await wills(broker)) == [b"gone", b"other"]


@pytest.mark.parametrize("restarts", [1, 2])
@pytest.mark.parametrize("prefix", [b"old-", b"new-"])
async def test_retained_wills_that_name_their_devices_are_published(broker, restarts, prefix):
    for name in (b"a", b"b", b"c", b"d"):
        await device(broker, b"old-" + name, name, retain=True)
    for _ in range(restarts):
        await broker.crash_and_restart()
        for name in (b"b", b"d"):
            await device(broker, prefix + name, name, retain=True)
    assert await recover(broker) == ([b"a", b"c"], b"c")


@pytest.mark.parametrize("clean", [False, True])
@pytest.mark.parametrize(
    "steps", ["1 2 restart 3", "1 restart 2 restart 3", "1 restart 2 restart 2", "1 restart 2 2"]
)
async def test_a_retained_status_with_a_timestamp_ends_as_online(broker, steps, clean):
    for step in steps.encode().split():
        if step == b"restart":
            await broker.crash_and_restart()
        else:
            await device(broker, b"run-" + step, b"offline " + step, retain=True, clean=clean)
    assert await recover(broker) == ([], b"online")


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
