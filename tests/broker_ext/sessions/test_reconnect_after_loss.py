"""Packet ids, CONNACK reasons, drop counters and wills after a restore or a lost session."""

import pytest

from broker_ext.admin.sessions import session
from broker_ext.history.resume import Finding, Verdict
from broker_ext.sessions.peer import NODE_LOST, reset_by
from broker_ext.wire import Properties, Property, Puback, Pubrec
from storage.api.errors import ResumeHistoryUnavailable
from tests.storage import faults
from tests.support.mqtt import will


async def restore(broker):
    await broker.stop()
    faults.restore(broker.store.inner, "f" * 32)
    await broker.start()


def resume_result(client):
    properties = dict(client.connack.properties.all(Property.USER_PROPERTY))
    return client.connack.session_present, properties.get(b"resume")


@pytest.mark.promise("P5")
@pytest.mark.parametrize("dup", [False, True])
async def test_a_restored_packet_id_does_not_make_a_new_message_a_duplicate(broker, dup):
    await broker.offline_session(b"backend", (b"t", 2))
    sensor = await broker.connect(b"sensor")
    sensor.publish(b"t", b"in the backup", 2, packet_id=7)
    await sensor.next(Pubrec)
    await restore(broker)
    for is_repeated in (dup, True):  # the second PUBLISH is a retransmission
        sensor = await broker.connect(b"sensor")
        assert sensor.connack.session_present
        sensor.publish(b"t", b"later", 2, packet_id=7, dup=is_repeated)
        await sensor.next(Pubrec)
    assert await broker.history() == [b"in the backup", b"later"]


@pytest.mark.promise("P5")
@pytest.mark.parametrize("crashes", [False, True])
async def test_packet_ids_are_adjusted_once_for_a_restore(broker, crashes):
    """A restore shifts outgoing packet ids and forgets incoming ids.

    Doing that twice would shift back to ids that the client remembers, and forget new incoming ids.
    """
    await broker.offline_session(b"c", b"cmd", b"t")
    await (await broker.connect(clean=True)).deliver(b"cmd", *[b"queued"] * 5)
    await restore(broker)
    one_at_a_time = Properties(((Property.RECEIVE_MAXIMUM, 1),))
    for is_repeated in (False, True):
        client = await broker.connect(b"c", version=5, properties=one_at_a_time)
        assert resume_result(client) == (True, b"409 generation-changed")
        (first,) = await client.publishes(1, ack=False)
        client.publish(b"t", b"once", 2, packet_id=7, dup=is_repeated)
        await client.next(Pubrec)
        if crashes and not is_repeated:
            await broker.crash_and_restart()
    assert (await broker.history()).count(b"once") == 1
    client.send(Puback(first.packet_id))
    assert min(one.packet_id for one in await client.publishes(5)) > 30_000


async def test_a_reset_reports_the_same_offsets_after_a_restart(broker):
    await broker.offline_session(b"c", b"t")
    await (await broker.connect(clean=True)).deliver(b"t", b"1", b"2", b"3")
    broker.may_lose = True
    finding = Finding(Verdict.RESET, "max_age", ResumeHistoryUnavailable(0, 1))
    await broker.core.registry.reset(b"c", finding)
    await broker.restart()
    client = await broker.connect(b"c", version=5)
    assert dict(client.connack.properties.all(Property.USER_PROPERTY))[b"floor"] == b"1"


async def test_connack_reports_an_unchecked_resume_until_the_client_has_read_it(broker):
    await broker.offline_session(b"c", b"t")
    await restore(broker)
    for _ in range(2):
        client = await broker.connect(b"c", version=5)
        assert resume_result(client) == (True, b"409 generation-changed")
    outlook = (await session(broker.core, client_id="c"))["now"]
    assert (outlook["session_present"], outlook["code"]) == (True, 409)
    broker.clock.advance(ms=121_000)  # a client that stays this long has read its CONNACK
    await client.quiet()
    assert resume_result(await broker.connect(b"c", version=5)) == (True, None)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("reason", "counter", "is_connected"),
    [
        ("max_age", "dropped_session_reset", True),
        ("max_age", "dropped_session_reset", False),
        ("deleted", "dropped_session_ended", True),
        ("deleted", "dropped_session_ended", False),
        ("expired", "dropped_session_expired", False),
    ],
)
async def test_a_lost_backlog_is_counted_and_its_reason_outlives_a_crash(
    durable_broker, reason, counter, is_connected
):
    broker = durable_broker
    client = await broker.subscriber(b"c", b"t", version=5, expiry=60)
    publisher = await broker.connect(clean=True)
    await publisher.deliver(b"t", b"acknowledged")
    await client.publishes(1)
    await (client.quiet() if is_connected else client.disconnect())
    await publisher.deliver(b"t", b"1", b"2", b"3")
    if reason == "expired":
        broker.clock.advance(ms=61_000)
        await broker.core._expire()
    elif reason == "deleted":
        await broker.core.forget(b"c")
    else:
        broker.may_lose = True
        finding = Finding(Verdict.RESET, reason, ResumeHistoryUnavailable(1, 4))
        await broker.core.registry.forget(b"c", reset_by(finding))
    assert getattr(broker.core.metrics, counter) == 3
    await broker.crash_and_restart()
    client = await broker.connect(b"c", version=5)
    assert resume_result(client) == (False, b"410 " + reason.encode())
    broker.clock.advance(ms=121_000)  # a client that stays this long has read its CONNACK
    await client.quiet()
    await broker.restart()
    assert resume_result(await broker.connect(b"c", version=5)) == (True, None)


async def test_a_clean_start_counts_the_backlog_that_it_discards(broker):
    await broker.offline_session(b"c", b"t")
    await (await broker.connect(clean=True)).deliver(b"t", b"1", b"2")
    assert resume_result(await broker.connect(b"c", version=5, clean=True)) == (False, None)
    assert broker.core.metrics.dropped_session_ended == 2


@pytest.mark.parametrize("topic_filter", [b"t", b"$share/g/t"])
async def test_unacknowledged_messages_of_a_clean_session_are_counted_as_dropped(
    broker, topic_filter
):
    client = await broker.subscriber(b"c", (topic_filter, 2), clean=True)
    await (await broker.connect(clean=True)).deliver(b"t", b"1", b"2", b"3", qos=2)
    first, *_ = await client.publishes(3, ack=False)
    client.send(Pubrec(first.packet_id))
    await client.disconnect()
    assert broker.core.metrics.dropped_session_ended == 2


async def test_the_backlog_of_a_filter_that_is_unsubscribed_is_counted(broker):
    client = await broker.subscriber(b"c", b"t", b"idle")
    broker.session(b"c").subscriber.window.limit = 1
    await (await broker.connect(clean=True)).deliver(b"t", b"1", b"2", b"3")
    await client.publishes(1, ack=False)
    await client.unsubscribe(b"t", b"idle")
    assert broker.core.metrics.dropped_session_ended == 2


@pytest.mark.promise("P9")
async def test_clients_of_a_lost_node_have_time_to_return_before_their_wills_fire(broker):
    await broker.offline_session(b"backend", b"will")
    for name in (b"returns", b"stays away"):
        await broker.connect(name, clean=True, will=will(b"will", name))
    for name in (b"returns", b"stays away"):
        broker.session(name).peer.finish(NODE_LOST)
    await broker.connect(b"returns", clean=True)
    assert await broker.history() == []
    broker.recover_wills()
    assert await broker.history() == [b"stays away"]
