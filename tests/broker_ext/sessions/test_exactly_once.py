"""QoS 2 is exactly once in both directions (P5), and retransmissions come first (P6).

The tests interrupt an exchange at each step by a dropped connection, a takeover, a stop or a crash.
In a step that is "under way", the commit has begun and hangs.
"""

import asyncio
from collections.abc import AsyncIterator

import pytest

from broker_ext.sessions.fingerprints import FINGERPRINT_KEY
from broker_ext.wire import Properties, Property, Puback, Pubcomp, Publish, Pubrec, Pubrel
from storage.api import RECEIVED
from tests.storage.harness import Memory, OnDisk, scratch
from tests.support.cases import nightly_except
from tests.support.mqtt import Broker, Client, running
from tests.support.receiver import Receiver

INTERRUPTIONS = ["cut", "takeover", "stop", "crash"]


def cases(*steps: str) -> list[tuple[str, str]]:
    """Pair each step with each interruption, except a stop that would wait for a hung commit."""
    return [(s, e) for s in steps for e in INTERRUPTIONS if not (e == "stop" and "under way" in s)]


@pytest.fixture(params=["memory", "lmdb", "sqlite"])
async def broker(request: pytest.FixtureRequest) -> AsyncIterator[Broker]:
    """A broker on each kind of store."""
    with scratch() as path:
        backend = Memory(path) if request.param == "memory" else OnDisk(request.param, path)
        async with running(backend) as broker:
            yield broker


async def interrupt(broker: Broker, client: Client, how: str) -> None:
    """End the client's connection, or the broker."""
    if how == "cut":
        await client.cut()
    elif how == "stop":
        await broker.restart()
    elif how == "crash":
        await broker.crash_and_restart()
    # A takeover needs no action here: the test's next CONNECT causes it.


# ------------------------------------------------------------------------------- inbound


async def finish_publishing(client: Client, *, received: bool) -> None:
    """Complete the QoS 2 exchange after a reconnect. ``received`` says whether PUBREC arrived."""
    if not received:
        client.publish(b"a", b"1", 2, packet_id=5, dup=True)
        assert (await client.next(Pubrec)).packet_id == 5
    client.send(Pubrel(5))
    assert (await client.next(Pubcomp)).packet_id == 5


@pytest.mark.parametrize(
    ("step", "how"),
    cases("publish under way", "published", "received", "release under way", "released"),
)
@pytest.mark.promise("P5")
async def test_an_interrupted_qos_2_publish_is_stored_exactly_once(
    broker: Broker, how: str, step: str
) -> None:
    await broker.offline_session(b"s", (b"#", 2))
    publisher = await broker.connect(b"p")
    hang = broker.store.hang_submit
    gate = hang() if step == "publish under way" else None
    publisher.publish(b"a", b"1", 2, packet_id=5)
    received = False
    if gate is not None:
        await gate.reached.wait()
    else:
        if step == "published":
            await publisher.until_ping()
            assert await broker.history() == [b"1"]
        else:
            await publisher.next(Pubrec)
            received = True
        if step == "release under way":
            gate = hang()
            publisher.send(Pubrel(5))
            await gate.reached.wait()
        elif step == "released":
            publisher.send(Pubrel(5))
            assert len(await publisher.until_ping()) <= 1
            await broker.core.committer.drain()
    await interrupt(broker, publisher, how)
    if gate is not None:
        gate.release()
    again = await broker.connect(b"p")
    # A crash before the first commit may lose the new session.
    nothing = how == "crash" and step == "publish under way"
    assert again.connack.session_present or nothing
    await finish_publishing(again, received=received)
    await finish_publishing_another(again)
    assert await broker.history() == [b"1", b"2"]
    snapshot = await broker.snapshot(b"p")
    assert snapshot is not None
    assert snapshot.inbound == frozenset()


async def send_unreleased(client, packet_id, topic, payload, **more):
    client.publish(topic, payload, 2, packet_id=packet_id, **more)
    assert (await client.next(Pubrec)).packet_id == packet_id


@pytest.mark.promise("P5")
@pytest.mark.parametrize("how", INTERRUPTIONS)
async def test_a_restarted_publisher_reuses_its_unreleased_packet_ids(broker, how):
    await broker.offline_session(b"s", (b"#", 2))
    client = await broker.connect(b"p")
    for packet_id in range(1, 6):
        await send_unreleased(client, packet_id, b"a", b"%d" % packet_id)
    await send_unreleased(client, 1, b"a", b"on the same connection")
    alias = Properties(((Property.TOPIC_ALIAS, 1),))
    for _ in range(2):  # the second time, all are retransmissions
        await interrupt(broker, client, how)
        client = await broker.connect(b"p", version=5, expiry=60)
        await send_unreleased(client, 1, b"a", b"new")
        await send_unreleased(client, 2, b"other topic", b"2")
        await send_unreleased(client, 3, b"a", b"3", properties=alias)
        await send_unreleased(client, 4, b"", b"4", properties=alias)
        await send_unreleased(client, 5, b"a", b"with a new timestamp", dup=True)
    assert await broker.history() == [b"1", b"2", b"3", b"4", b"5", b"new", b"2"]


async def test_a_fingerprint_whose_key_is_lost_causes_no_duplicate(broker):
    await broker.offline_session(b"s", (b"#", 2))
    stored = set()
    for key in b"a" * 32, b"b" * 32:
        await broker.core.committer.apply(FINGERPRINT_KEY.put(key))
        await broker.restart()
        await send_unreleased(await broker.connect(b"p"), 1, b"a", b"1")
        stored.add(broker.core.registry.parts.fingerprints.of(1, b"a", b"1") & 0xFFFF_FFFF)
    assert await broker.history() == [b"1"]
    assert len(stored) == 2, "a fingerprint reveals its payload to somebody without the key"


async def finish_publishing_another(client: Client) -> None:
    """Publish a second message with the released packet id."""
    client.publish(b"a", b"2", 2, packet_id=5)
    await client.next(Pubrec)
    client.send(Pubrel(5))
    await client.next(Pubcomp)


async def test_a_repeated_publish_is_acknowledged_but_stored_only_once(broker: Broker) -> None:
    await broker.offline_session(b"s", (b"#", 2))
    publisher = await broker.connect(b"p")
    gate = broker.store.hang_submit()
    for _ in range(3):
        publisher.publish(b"a", b"1", 2, packet_id=5)
    await gate.reached.wait()
    await publisher.quiet()
    gate.release()
    for _ in range(3):
        await publisher.next(Pubrec)
    assert await broker.history() == [b"1"]


async def test_an_id_that_is_released_and_used_again_in_one_commit_is_durable(
    broker: Broker,
) -> None:
    await broker.offline_session(b"s", (b"#", 2))
    publisher = await broker.connect(b"p")
    publisher.publish(b"a", b"1", 2, packet_id=5)
    await publisher.next(Pubrec)
    publisher.send(Pubrel(5), Publish(4, b"a", 5, b"2"))  # it does not wait for PUBCOMP
    await publisher.next(Pubcomp)
    await publisher.next(Pubrec)
    await broker.crash_and_restart()
    again = await broker.connect(b"p")
    again.publish(b"a", b"2", 2, packet_id=5, dup=True)
    await again.next(Pubrec)
    assert await broker.history() == [b"1", b"2"]


async def test_a_repeated_publish_of_a_clean_session_is_stored_only_once(broker: Broker) -> None:
    await broker.offline_session(b"s", (b"#", 2))
    publisher = await broker.connect(b"p", clean=True)
    publisher.publish(b"a", b"1", 2, packet_id=5)
    publisher.publish(b"a", b"1", 2, packet_id=5, dup=True)
    await publisher.next(Pubrec)
    await publisher.next(Pubrec)
    publisher.send(Pubrel(5))
    await publisher.next(Pubcomp)
    assert await broker.history() == [b"1"]


# ------------------------------------------------------------------------------ outbound


@pytest.mark.parametrize(
    ("step", "how"),
    cases(
        "claim under way",
        "sent",
        "received under way",
        "pubrel sent",
        "settle under way",
        "settled",
    ),
)
@pytest.mark.promise("P5")
async def test_an_interrupted_qos_2_delivery_arrives_exactly_once(
    broker: Broker, how: str, step: str
) -> None:
    device = Receiver()
    subscriber = await broker.subscriber(b"s", (b"#", 2))
    publisher = await broker.connect(b"p", clean=True)
    hang = broker.store.hang_submit
    gate = hang() if step == "claim under way" else None
    publisher.publish(b"a", b"1", 2)
    if gate is not None:
        await gate.reached.wait()
    else:
        packet = await subscriber.next(Publish)
        device.take(packet)
        if step == "received under way":
            gate = hang()
            subscriber.send(Pubrec(packet.packet_id))
            await gate.reached.wait()
            await subscriber.quiet()
            subscriber.send(Pubrec(packet.packet_id))
            await subscriber.quiet()  # P5: PUBREL only when "received" is stored
        elif step != "sent":
            subscriber.send(Pubrec(packet.packet_id))
            await subscriber.next(Pubrel)
            snapshot = await broker.snapshot(b"s")
            assert snapshot is not None
            assert snapshot.claims[0].deliveries[0].state == RECEIVED
        if step in ("settle under way", "settled"):
            device.awaiting_pubrel.discard(packet.packet_id)
            gate = hang() if step == "settle under way" else None
            subscriber.send(Pubcomp(packet.packet_id))
            if gate is not None:
                await gate.reached.wait()
            else:
                await subscriber.quiet()
                assert await broker.unsettled(b"s") == []
    await interrupt(broker, subscriber, how)
    if gate is not None:
        gate.release()
    again = await broker.connect(b"s")
    assert again.connack.session_present
    await device.settle(again)
    # A crash before the commit loses the message, but the publisher never got a PUBREC.
    lost = step == "claim under way" and how == "crash"
    assert device.payloads == ([] if lost else [b"1"])
    assert device.awaiting_pubrel == set()
    assert await broker.unsettled(b"s") == []


@pytest.mark.parametrize("how", INTERRUPTIONS)
async def test_a_pubrec_that_is_repeated_at_once_after_a_reconnect_ends_the_delivery(
    broker: Broker, how: str
) -> None:
    """Bridges do this. They would treat a PUBLISH after the PUBREL as a second message."""
    device = Receiver()
    subscriber = await broker.subscriber(b"s", (b"#", 2))
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(b"a", b"1", b"2", qos=2)
    first, second = await subscriber.publishes(2, ack=False)
    device.take(first)
    device.take(second)
    await interrupt(broker, subscriber, how)
    reading = broker.store.hang_read(nth=1)
    again = await broker.connect(b"s")
    await reading.reached.wait()
    again.send(Pubrec(first.packet_id))
    assert (await again.next(Pubrel)).packet_id == first.packet_id
    device.awaiting_pubrel.discard(first.packet_id)
    again.send(Pubcomp(first.packet_id))
    await again.quiet()
    reading.release()
    await device.settle(again)
    assert device.payloads == [b"1", b"2"]
    assert await broker.unsettled(b"s") == []


# ------------------------------------------------------------------- retransmission and order


@pytest.mark.parametrize("how", INTERRUPTIONS)
@pytest.mark.promise("P6")
async def test_unsettled_deliveries_go_first_in_order_with_their_ids_and_dup(
    broker: Broker, how: str
) -> None:
    subscriber = await broker.subscriber(b"s", (b"#", 2))
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(b"a", b"1", b"2", b"3")
    await publisher.deliver(b"a", b"4", qos=2)
    before = await subscriber.publishes(4, ack=False)
    subscriber.send(Puback(before[1].packet_id), Pubrec(before[3].packet_id))
    assert (await subscriber.next(Pubrel)).packet_id == before[3].packet_id
    await broker.core.committer.drain()
    await interrupt(broker, subscriber, how)
    publisher = await broker.connect(b"p", clean=True)
    if how != "takeover":
        await publisher.deliver(b"a", b"5", b"6")
    again = await broker.connect(b"s")
    assert (await again.next(Pubrel)).packet_id == before[3].packet_id
    left = await again.publishes(2, ack=False)
    assert [(p.payload, p.packet_id, p.dup) for p in left] == [
        (before[0].payload, before[0].packet_id, True),
        (before[2].payload, before[2].packet_id, True),
    ]
    if how != "takeover":
        rest = await again.publishes(2, ack=False)
        assert [(p.payload, p.dup) for p in rest] == [(b"5", False), (b"6", False)]
        assert not {p.packet_id for p in rest} & {p.packet_id for p in before}
    await again.quiet()


@pytest.mark.thorough
@pytest.mark.parametrize("how", INTERRUPTIONS)
async def test_messages_that_were_never_sent_arrive_without_dup(broker: Broker, how: str) -> None:
    await broker.stop()
    await broker.start(max_inflight=2)
    await broker.offline_session(b"s", b"#")
    publisher = await broker.connect(b"p", clean=True)
    payloads = [b"%d" % n for n in range(20)]
    await publisher.deliver(b"a", *payloads)
    subscriber = await broker.connect(b"s")
    first = await subscriber.publishes(2, ack=False)
    await subscriber.quiet()
    await interrupt(broker, subscriber, how)
    again = await broker.connect(b"s")
    got = await again.publishes(20)
    assert [p.payload for p in got] == payloads
    assert [p.packet_id for p in got[:2]] == [p.packet_id for p in first]
    assert [p.dup for p in got] == [True, True, *[False] * 18]
    await again.quiet()
    assert await broker.unsettled(b"s") == []


@pytest.mark.thorough
@pytest.mark.parametrize("how", INTERRUPTIONS)
@pytest.mark.parametrize("count", nightly_except([3, 150], [3, 150, 700]))
async def test_reconnects_lose_no_message_and_repeat_no_acknowledged_message(
    broker: Broker, how: str, count: int
) -> None:
    """Each connection acknowledges some of its messages, in reverse order."""
    await broker.offline_session(b"s", b"#")
    publisher = await broker.connect(b"p", clean=True)
    payloads = [b"%d" % n for n in range(count)]
    await publisher.deliver(b"a", *payloads)
    settled: list[bytes] = []
    step = min(100, max(1, count // 5))
    for _ in range(40):
        client = await broker.connect(b"s")
        got = await client.publishes(min(step, count - len(settled)), ack=False)
        assert not {p.payload for p in got} & set(settled)
        for packet in reversed(got[: step // 2 + 1]):
            client.send(Puback(packet.packet_id))
            settled.append(packet.payload)
        await client.until_ping()
        await broker.core.committer.drain()
        await interrupt(broker, client, how)
        if len(settled) == count:
            break
    assert sorted(settled) == sorted(payloads)
    last = await broker.connect(b"s")
    await last.quiet()


@pytest.mark.promise("P6")
async def test_messages_stay_in_order_when_the_client_falls_behind_and_catches_up(
    broker: Broker,
) -> None:
    subscriber = await broker.subscriber(b"s", b"a/#")
    publisher = await broker.connect(b"p", clean=True)
    sent: list[bytes] = []
    for n in range(1500):
        sent.append(b"%d" % n)
        publisher.publish(b"a/%d" % (n % 3), sent[-1])
        if n % 100 == 99:
            await asyncio.sleep(0)
    assert await subscriber.payloads(1500) == sent
    await subscriber.quiet()


async def test_a_restart_resumes_exactly(broker: Broker) -> None:
    device = Receiver()
    subscriber = await broker.subscriber(b"s", (b"#", 2))
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(b"a", b"1", b"2", qos=2)
    await publisher.deliver(b"a", b"3")
    for packet in await subscriber.publishes(3, ack=False):
        device.take(packet)
    subscriber.send(Pubrec(1))
    await subscriber.next(Pubrel)
    await subscriber.cut()
    await publisher.deliver(b"a", b"4")
    await broker.restart()
    again = await broker.connect(b"s")
    assert again.connack.session_present
    await device.settle(again)
    assert device.payloads == [b"1", b"2", b"3", b"3", b"4"]  # QoS 1 was not acknowledged
    await broker.restart()
    last = await broker.connect(b"s")
    await last.quiet()


async def test_after_a_restore_no_new_message_has_a_packet_id_that_its_client_remembers(
    broker: Broker,
) -> None:
    """The client still awaits the PUBREL of a message that is newer than the backup.

    The client would discard a new message with that packet id as a duplicate.
    """
    await broker.offline_session(b"dev", (b"t", 2))
    await broker.stop()
    broker.backend.back_up()
    await broker.start()
    client = await broker.connect(b"dev")
    await (await broker.connect()).deliver(b"t", b"lost", qos=2)
    (remembered,) = await client.publishes(1, ack=False)
    await broker.stop()
    broker.backend.restore()
    await broker.start()
    client = await broker.connect(b"dev")
    assert client.connack.session_present
    await (await broker.connect()).deliver(b"t", b"new", qos=2)
    (new,) = await client.publishes(1)
    assert (new.payload, new.dup) == (b"new", False)
    assert new.packet_id != remembered.packet_id
