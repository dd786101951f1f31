"""Acknowledgements and deliveries wait for their commit (promises P1 and P2).

Also covers unexpected acknowledgements, the delivered QoS and overlapping filters (P10).
"""

import pytest

from broker_ext.wire import Disconnect, Puback, Pubcomp, Publish, Pubrec, Pubrel
from storage.api.errors import StoreFull
from tests.support.mqtt import Broker

# ------------------------------------------------------- acknowledgements wait for the commit


@pytest.mark.parametrize(("qos", "answer"), [(1, Puback), (2, Pubrec)])
@pytest.mark.promise("P1")
async def test_no_acknowledgement_before_the_commit_that_holds_the_message(
    broker: Broker, qos: int, answer: type[Puback | Pubrec]
) -> None:
    await broker.offline_session(b"s", (b"#", 2))
    publisher = await broker.connect(b"p", clean=True)
    gate = broker.store.hang_submit()
    publisher.publish(b"a", b"1", qos, packet_id=7)
    await gate.reached.wait()
    await publisher.quiet()
    gate.release()
    assert (await publisher.next(answer)).packet_id == 7
    assert await broker.history() == [b"1"]


@pytest.mark.parametrize("qos", [0, 1, 2])
@pytest.mark.promise("P1")
async def test_a_retained_message_is_acknowledged_when_it_is_stored(
    broker: Broker, qos: int
) -> None:
    publisher = await broker.connect(b"p", clean=True)
    gate = broker.store.hang_submit()
    publisher.publish(b"a", b"1", qos, retain=True)
    await gate.reached.wait()
    await publisher.quiet()
    assert await broker.store.inner.retained() == []
    gate.release()
    if qos:
        await publisher.next(Puback if qos == 1 else Pubrec)
    await broker.core.committer.drain()
    assert [m.payload for m in await broker.store.inner.retained()] == [b"1"]


async def test_a_message_without_durable_subscribers_needs_no_commit(broker: Broker) -> None:
    listener = await broker.connect(b"l", clean=True)
    await listener.subscribe(b"a")
    publisher = await broker.connect(b"p", clean=True)
    before = len(broker.store.batches)
    await publisher.deliver(b"a", b"1")
    await publisher.deliver(b"a", b"2", qos=2)
    await publisher.deliver(b"b", b"3")
    assert await listener.payloads(2) == [b"1", b"2"]
    assert len(broker.store.batches) == before


async def test_pubacks_are_sent_in_the_order_of_the_publishes(
    broker: Broker,
) -> None:
    await broker.offline_session(b"s", b"stored/#")
    publisher = await broker.connect(b"p", clean=True)
    gate = broker.store.hang_submit()
    publisher.publish(b"stored/1", packet_id=1)
    await gate.reached.wait()
    publisher.publish(b"passing", packet_id=2)
    publisher.publish(b"stored/2", packet_id=3)
    publisher.publish(b"passing", packet_id=4)
    await publisher.quiet()
    gate.release()
    assert [(await publisher.next(Puback)).packet_id for _ in range(4)] == [1, 2, 3, 4]


async def test_messages_that_arrive_together_share_commits(broker: Broker) -> None:
    await broker.offline_session(b"s", b"#")
    publisher = await broker.connect(b"p", clean=True)
    before = len(broker.store.batches)
    publisher.send(*(Publish(2, b"a", n, b"") for n in range(1, 201)))
    for n in range(1, 201):
        assert (await publisher.next(Puback)).packet_id == n
    assert len(broker.store.batches) - before <= 3


async def test_a_message_for_several_offline_sessions_is_stored_once(broker: Broker) -> None:
    for n in range(5):
        await broker.offline_session(b"s%d" % n, b"a/#", b"a/+")
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(b"a/b", b"1")
    assert await broker.history() == [b"1"]


# ------------------------------------------------------------- deliveries wait for the commit


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.promise("P2")
async def test_no_delivery_before_the_commit_of_entry_claim_and_cursor(
    broker: Broker, qos: int
) -> None:
    subscriber = await broker.subscriber(b"s", (b"#", 2))
    publisher = await broker.connect(b"p", clean=True)
    gate = broker.store.hang_submit()
    publisher.publish(b"a", b"1", qos)
    await gate.reached.wait()
    await subscriber.quiet()
    gate.release()
    assert (await subscriber.next(Publish)).payload == b"1"
    snapshot = await broker.snapshot(b"s")
    assert snapshot is not None
    assert snapshot.consumer.cursor == 1
    assert [(d.offset, d.qos) for c in snapshot.claims for d in c.deliveries] == [(1, qos)]


@pytest.mark.promise("P2")
async def test_a_backlog_is_not_delivered_before_its_claim_is_committed(broker: Broker) -> None:
    await broker.offline_session(b"s", b"#")
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(b"a", b"1", b"2")
    subscriber = await broker.dial()
    gate = broker.store.hang_submit(nth=2)  # the first is Acquire
    assert (await subscriber.connect(b"s")).session_present
    await gate.reached.wait()
    await subscriber.quiet()
    gate.release()
    assert await subscriber.payloads(2) == [b"1", b"2"]


async def test_qos_0_is_delivered_while_a_commit_hangs(broker: Broker) -> None:
    subscriber = await broker.subscriber(b"s", b"#")
    publisher = await broker.connect(b"p", clean=True)
    gate = broker.store.hang_submit()
    publisher.publish(b"a", b"stored", 1)
    publisher.publish(b"a", b"passing", 0)
    await gate.reached.wait()
    assert (await subscriber.next(Publish)).payload == b"passing"
    gate.release()
    assert (await subscriber.next(Publish)).payload == b"stored"


# ------------------------------------------------------ failed commits and unknown packet ids


@pytest.mark.promise("P1")
async def test_nothing_of_a_failed_commit_is_acknowledged_or_delivered(broker: Broker) -> None:
    subscriber = await broker.subscriber(b"s", b"#")
    publisher = await broker.connect(b"p", clean=True)
    broker.store.fail_submit(StoreFull("no space"), times=2)
    publisher.publish(b"a", b"1", packet_id=1)
    await publisher.quiet()
    await subscriber.quiet()
    await publisher.next(Puback)
    assert await subscriber.payloads(1) == [b"1"]


async def test_an_unknown_pubrel_is_answered(broker: Broker) -> None:
    client = await broker.connect(b"c")
    client.send(Pubrel(77))
    assert (await client.next(Pubcomp)).packet_id == 77


# ---------------------------------------------------------------- unexpected acknowledgements


@pytest.mark.thorough
@pytest.mark.parametrize("topic_filter", [b"t", b"$share/g/t"], ids=["own", "shared"])
@pytest.mark.parametrize("clean", [False, True], ids=["durable", "transient"])
@pytest.mark.parametrize("version", [4, 5])
@pytest.mark.parametrize(
    ("qos", "wrong"),
    [(1, Pubrec(1)), (1, Pubrec(1, 0x80)), (1, Pubcomp(1)), (2, Puback(1)), (2, Pubcomp(1))],
    ids=["pubrec-1", "refusal-1", "pubcomp-1", "puback-2", "pubcomp-2"],
)
async def test_0x82_an_acknowledgement_of_the_wrong_type_ends_the_connection(
    broker: Broker,
    topic_filter: bytes,
    clean: bool,
    version: int,
    qos: int,
    wrong: Puback | Pubrec | Pubcomp,
) -> None:
    """[MQTT-4.8.0-1]. A durable session repeats the check with the resent message."""
    client = await broker.connect(b"dev", clean=clean, version=version)
    await client.subscribe((topic_filter, qos))
    publisher = await broker.connect()
    await publisher.deliver(b"t", b"1", qos=qos)
    for _ in range(1 if clean else 2):
        (packet,) = await client.publishes(1, ack=False)
        client.send(wrong._replace(packet_id=packet.packet_id))
        if version == 5:
            assert (await client.next(Disconnect)).reason == 0x82
        await client.closed()
        await client.close()
        await client.gone()
        client = await broker.connect(b"dev", clean=clean, version=version)
    if not clean:
        assert [p.payload for p in await client.publishes(1)] == [b"1"]
    await client.quiet()


@pytest.mark.parametrize("topic_filter", [b"t", b"$share/g/t"], ids=["own", "shared"])
async def test_a_pubcomp_before_its_pubrel_ends_the_connection(
    broker: Broker, topic_filter: bytes
) -> None:
    client = await broker.subscriber(b"dev", (topic_filter, 2), version=5)
    await (await broker.connect()).deliver(b"t", b"1", qos=2)
    (packet,) = await client.publishes(1, ack=False)
    gate = broker.store.hang_submit()
    client.send(Pubrec(packet.packet_id))
    await gate.reached.wait()
    client.send(Pubcomp(packet.packet_id))
    assert (await client.next(Disconnect)).reason == 0x82
    gate.release()


@pytest.mark.parametrize("clean", [False, True], ids=["durable", "transient"])
async def test_acknowledgements_of_unknown_packet_ids_are_tolerated(
    broker: Broker, clean: bool
) -> None:
    """A client that resumes may know a delivery that the broker has finished, or has lost."""
    client = await broker.connect(b"dev", clean=clean)
    await client.subscribe((b"t", 1))
    for packet_id in (1, 77):
        client.send(Puback(packet_id), Pubcomp(packet_id), Pubrec(packet_id))
        assert (await client.next(Pubrel)).packet_id == packet_id
        client.send(Pubcomp(packet_id), Pubcomp(packet_id))
    await client.quiet()


# -------------------------------------------------------- QoS, overlapping filters and RETAIN


@pytest.mark.parametrize("published", [0, 1, 2])
@pytest.mark.parametrize("granted", [0, 1, 2])
@pytest.mark.parametrize("clean", [False, True])
@pytest.mark.promise("P10")
async def test_delivered_qos_is_the_lower_of_published_and_granted(
    broker: Broker, published: int, granted: int, clean: bool
) -> None:
    subscriber = await broker.connect(b"s", clean=clean)
    assert await subscriber.subscribe((b"a", granted)) == bytes([granted])
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(b"a", b"1", qos=published)
    (packet,) = await subscriber.publishes(1)
    assert packet.qos == min(published, granted)
    assert not packet.retain
    assert not packet.dup
    await subscriber.quiet()


@pytest.mark.parametrize("clean", [False, True])
@pytest.mark.promise("P10")
async def test_overlapping_filters_deliver_once_at_the_highest_qos(
    broker: Broker, clean: bool
) -> None:
    subscriber = await broker.connect(b"s", clean=clean)
    await subscriber.subscribe((b"a/#", 0), (b"a/+", 2), (b"a/b", 1), (b"#", 1))
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(b"a/b", b"1", qos=2)
    await publisher.deliver(b"c", b"2", qos=2)
    packets = await subscriber.publishes(2)
    assert [(p.payload, p.qos) for p in packets] == [(b"1", 2), (b"2", 1)]
    await subscriber.quiet()


@pytest.mark.promise("P10")
async def test_overlapping_filters_deliver_a_backlog_once_at_the_highest_qos(
    broker: Broker,
) -> None:
    await broker.offline_session(b"s", (b"a/#", 1), (b"a/+", 2), (b"a/b", 0))
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(b"a/b", b"1", qos=2)
    await publisher.deliver(b"a/b/c", b"2", qos=2)
    subscriber = await broker.connect(b"s")
    packets = await subscriber.publishes(2)
    assert [(p.payload, p.qos) for p in packets] == [(b"1", 2), (b"2", 1)]
    await subscriber.quiet()


@pytest.mark.promise("P10")
async def test_a_queued_message_is_delivered_without_the_retain_flag(broker: Broker) -> None:
    await broker.offline_session(b"s", b"#")
    publisher = await broker.connect(b"p", clean=True)
    publisher.publish(b"a", b"1", 1, retain=True)
    await publisher.next(Puback)
    subscriber = await broker.connect(b"s")
    (queued,) = await subscriber.publishes(1)
    assert not queued.retain
    await subscriber.subscribe(b"#")
    (retained,) = await subscriber.publishes(1)
    assert retained.retain
