"""MQTT 5 message properties are forwarded unchanged: live, queued, retained and in wills.

Also covers Message Expiry Interval, Maximum Packet Size and Receive Maximum.
"""

from typing import Final

import pytest

from broker_ext.sessions.sender import publish_bytes
from broker_ext.wire import Properties, Puback, Publish, Pubrec, encode, read_forwarded
from broker_ext.wire.properties import Property
from storage.api import Entry
from storage.api.outbox import SESSIONS, Failure
from tests.support.mqtt import Broker, publisher, running, will
from tests.support.retention import run_retention

FORWARDED: Final = (
    (Property.PAYLOAD_FORMAT_INDICATOR, 1),
    (Property.USER_PROPERTY, (b"b", b"first")),
    (Property.CONTENT_TYPE, "text/plain ä".encode()),
    (Property.RESPONSE_TOPIC, b"answers/7"),
    (Property.CORRELATION_DATA, bytes(range(256))),
    (Property.USER_PROPERTY, (b"a", b"second")),
    (Property.USER_PROPERTY, (b"b", b"")),
)
ALL: Final = Properties(FORWARDED)


def expiring(seconds: int, *more: tuple[int, int | bytes]) -> Properties:
    return Properties(((Property.MESSAGE_EXPIRY_INTERVAL, seconds), *more))


def left_s(packet: Publish) -> int | None:
    return (
        None
        if packet.properties is None
        else packet.properties.get(Property.MESSAGE_EXPIRY_INTERVAL)
    )


# ----------------------------------------------------------------------- forwarded properties


@pytest.mark.parametrize("qos", [0, 1, 2])
@pytest.mark.parametrize("clean", [False, True])
async def test_properties_come_in_their_order(broker: Broker, qos: int, clean: bool) -> None:
    client = await broker.connect(b"s", clean=clean, version=5)
    await client.subscribe((b"t", 2))
    (await publisher(broker)).publish(b"t", b"m", qos, properties=ALL)
    (packet,) = await client.publishes(1)
    assert packet.properties == ALL


async def test_properties_survive_the_backlog_and_a_crash(durable_broker: Broker) -> None:
    broker = durable_broker
    client = await broker.connect(b"s", version=5)
    await client.subscribe((b"t", 2))
    sender = await publisher(broker)
    sender.publish(b"t", b"in flight", 1, properties=ALL)
    await client.publishes(1, ack=False)
    await client.cut()
    sender.publish(b"t", b"queued", 2, properties=ALL)
    await sender.next(Puback)
    await sender.next(Pubrec)
    await broker.crash_and_restart()
    client = await broker.connect(b"s", version=5)
    got = await client.publishes(2)
    assert [(p.payload, p.dup, p.properties) for p in got] == [
        (b"in flight", True, ALL),
        (b"queued", False, ALL),
    ]


async def test_a_retained_message_has_its_properties_after_a_restart(
    durable_broker: Broker,
) -> None:
    broker = durable_broker
    sender = await publisher(broker)
    sender.publish(b"t", b"m", 1, retain=True, properties=ALL)
    await sender.next(Puback)
    await broker.crash_and_restart()
    for client_id, clean in ((b"transient", True), (b"durable", False)):
        client = await broker.connect(client_id, clean=clean, version=5)
        await client.subscribe(b"t")
        (packet,) = await client.publishes(1, ack=False)
        assert (packet.retain, packet.properties) == (True, ALL)
    await client.cut()
    await broker.crash_and_restart()  # the session has stored its unacknowledged copy
    client = await broker.connect(b"durable", version=5)
    (packet,) = await client.publishes(1)
    assert (packet.dup, packet.properties) == (True, ALL)


async def test_a_will_has_its_properties(durable_broker: Broker) -> None:
    broker = durable_broker
    listener = await broker.connect(b"l", version=5)
    await listener.subscribe(b"w")
    message = will(b"w")._replace(properties=ALL)
    client = await broker.connect(b"c", version=5, will=message)
    await client.cut()
    assert [p.properties for p in await listener.publishes(1)] == [ALL]
    await broker.connect(b"d", version=5, will=message)
    await broker.crash_and_restart()
    broker.recover_wills()
    listener = await broker.connect(b"l", version=5)
    assert [p.properties for p in await listener.publishes(1)] == [ALL]


async def test_readers_of_the_history_are_given_properties(broker: Broker) -> None:
    async with broker.core.history.subscribe(["t"]) as messages:
        sender = await publisher(broker)
        sender.publish(b"t", b"m", 1, properties=expiring(60, *FORWARDED))  # type: ignore[arg-type]
        message = await anext(messages)
        assert read_forwarded(message.properties) == ALL


async def test_mqtt_3_clients_receive_no_properties(broker: Broker) -> None:
    for client_id, clean in ((b"s", False), (b"t", True)):
        client = await broker.connect(client_id, clean=clean)
        await client.subscribe((b"t", 2))
        sender = await publisher(broker)
        for qos in (0, 1, 2):
            sender.publish(b"t", b"m", qos, properties=expiring(60, *FORWARDED))  # type: ignore[arg-type]
        got = await client.publishes(3)
        assert [(p.payload, p.properties) for p in got] == [(b"m", None)] * 3


# --------------------------------------------------------------------------- message expiry


async def test_the_expiry_interval_is_reduced_by_the_time_in_the_queue(
    durable_broker: Broker,
) -> None:
    broker = durable_broker
    client = await broker.connect(b"s", version=5)
    await client.subscribe(b"t")
    sender = await publisher(broker)
    sender.publish(b"t", b"live", properties=expiring(10))
    assert [left_s(p) for p in await client.publishes(1)] == [10]
    await client.disconnect()
    await sender.next(Puback)
    sender.publish(b"t", b"queued", properties=expiring(10))
    await sender.next(Puback)
    broker.clock.advance(ms=3_200)
    await broker.restart()
    client = await broker.connect(b"s", version=5)
    assert [left_s(p) for p in await client.publishes(1)] == [7]


@pytest.mark.parametrize("restart", [False, True])
async def test_an_expired_message_of_the_backlog_is_not_delivered(
    durable_broker: Broker, restart: bool
) -> None:
    broker = durable_broker
    await broker.offline_session(b"s", (b"t", 2))
    sender = await publisher(broker)
    for qos in (1, 2):
        sender.publish(b"t", b"short", qos, properties=expiring(1))
        sender.publish(b"t", b"long", qos, properties=expiring(100))
        sender.publish(b"t", b"for ever", qos)
    await sender.until_ping()
    await broker.core.committer.drain()  # what is not acknowledged may be lost
    broker.clock.advance(ms=1_000)
    if restart:
        await broker.crash_and_restart()
    client = await broker.connect(b"s", version=5)
    got = await client.publishes(4)
    assert [p.payload for p in got] == [b"long", b"for ever"] * 2
    await client.quiet()
    await broker.turns(lambda: broker.is_idle(b"s"))
    assert broker.core.metrics.expired_messages == 2


async def test_a_message_that_expires_behind_a_full_window_is_not_sent(
    broker: Broker,
) -> None:
    for client_id, clean in ((b"durable", False), (b"transient", True)):
        window = Properties(((Property.RECEIVE_MAXIMUM, 1),))
        client = await broker.connect(client_id, clean=clean, version=5, properties=window)
        await client.subscribe((b"t", 2))
        sender = await publisher(broker)
        for qos in (1, 2):
            sender.publish(b"t", b"first", qos, properties=expiring(10))
            for _ in range(3):
                sender.publish(b"t", b"short", qos, properties=expiring(1))
        sender.publish(b"t", b"last", properties=expiring(10))
        (first,) = await client.publishes(1, ack=False)
        await sender.until_ping()
        await client.quiet()
        broker.clock.advance(ms=1_000)
        client.send(Puback(first.packet_id))
        assert await client.payloads(2) == [b"first", b"last"]
        await client.quiet()
        if not clean:
            await broker.turns(lambda: broker.is_idle(b"durable"))
            assert await broker.unsettled(b"durable") == []
        await client.disconnect()
    assert broker.core.metrics.expired_messages == 12


async def test_an_in_flight_message_is_resent_even_after_it_expired(broker: Broker) -> None:
    """[MQTT5-4.4.0-1]: the client may hold the packet id, so the exchange must be completed."""
    client = await broker.connect(b"s", version=5)
    await client.subscribe((b"t", 2))
    sender = await publisher(broker)
    sender.publish(b"t", b"m", 2, properties=expiring(1))
    (sent,) = await client.publishes(1, ack=False)
    await client.cut()
    broker.clock.advance(ms=5_000)
    client = await broker.connect(b"s", version=5)
    (again,) = await client.publishes(1)
    assert (again.packet_id, again.dup, left_s(again)) == (sent.packet_id, True, 0)
    await broker.turns(lambda: broker.is_idle(b"s"))
    assert await broker.unsettled(b"s") == []


async def test_pruning_expired_messages_does_not_reset_a_session() -> None:
    for seconds, present in ((1, True), (100, False)):
        async with running(max_messages=2, prune_interval_s=1.0) as broker:
            await broker.offline_session(b"s", b"t/#")
            sender = await publisher(broker)
            for number in range(10):
                sender.publish(b"t/%d" % number, b"short", properties=expiring(seconds))
            for number in range(2):
                sender.publish(b"t/0", b"%d" % number)
            await sender.until_ping()
            broker.clock.advance(ms=1_000)
            await run_retention(broker.core)
            client = await broker.connect(b"s", version=5)
            assert client.connack.session_present is present
            if present:
                assert await client.payloads(2) == [b"0", b"1"]


async def test_an_expired_message_is_not_delivered_though_the_clock_was_set_back(
    durable_broker: Broker,
) -> None:
    broker = durable_broker
    await broker.offline_session(b"s", b"t")
    sender = await publisher(broker)
    sender.publish(b"t", b"short", properties=expiring(10))
    await sender.next(Puback)
    broker.clock.advance(ms=10_000)
    await broker.offline_session(b"other", b"u")  # a commit, so that the store has seen the time
    await broker.stop()
    broker.clock.jump(ms=-31_536_000_000)
    await broker.start()
    client = await broker.connect(b"s", version=5)
    await broker.turns(lambda: broker.is_idle(b"s"))
    await client.quiet()


async def test_an_expired_retained_message_is_not_delivered_and_is_deleted(
    durable_broker: Broker,
) -> None:
    broker = durable_broker
    sender = await publisher(broker)
    for topic, seconds in ((b"t/1", 1), (b"t/5", 5), (b"t/9", 9)):
        sender.publish(topic, topic, retain=True, properties=expiring(seconds))
    sender.publish(b"t/9", b"for ever", retain=True)
    await sender.until_ping()
    broker.clock.advance(ms=1_000)
    client = await broker.connect(b"c", clean=True, version=5)
    await client.subscribe((b"t/#", 0))
    got = await client.publishes(2)
    assert [(p.topic, left_s(p)) for p in got] == [(b"t/5", 4), (b"t/9", None)]
    await client.quiet()
    await broker.core._expire()
    await broker.core.committer.drain()
    assert [m.topic for m in await broker.store.inner.retained()] == [b"t/5", b"t/9"]
    assert len(broker.core.retained) == 2
    await broker.stop()
    broker.clock.advance(ms=4_000)
    await broker.start()
    assert len(broker.core.retained) == 1
    await broker.core.committer.drain()
    assert [m.payload for m in await broker.store.inner.retained()] == [b"for ever"]


@pytest.mark.thorough
async def test_replacing_a_retained_message_does_not_accumulate_deadlines(broker: Broker) -> None:
    sender = await publisher(broker)
    for number in range(5_000):
        sender.publish(b"t", b"%d" % number, 0, retain=True, properties=expiring(10_000))
    await sender.until_ping()
    assert len(broker.core.retained._deadlines) < 2_000


async def test_the_expiry_interval_of_a_will_starts_at_its_publication(broker: Broker) -> None:
    await broker.offline_session(b"l", b"w")
    message = will(b"w")._replace(properties=expiring(10))
    client = await broker.connect(b"c", version=5, will=message)
    broker.clock.advance(ms=60_000)
    await client.cut()
    await broker.settled()
    broker.clock.advance(ms=3_000)
    listener = await broker.connect(b"l", version=5)
    assert [left_s(p) for p in await listener.publishes(1)] == [7]
    client = await broker.connect(b"c", version=5, will=message)
    await listener.disconnect()
    await client.cut()
    await broker.settled()
    broker.clock.advance(ms=10_000)
    listener = await broker.connect(b"l", version=5)
    await listener.quiet()


async def test_a_message_with_no_time_to_live_is_forwarded_with_one_second(broker: Broker) -> None:
    client = await broker.connect(b"s", version=5)
    await client.subscribe((b"t", 1))
    sender = await publisher(broker)
    for qos in (0, 1):
        sender.publish(b"t", b"m", qos, properties=expiring(0))
    for packet in await client.publishes(2):
        assert packet.properties.get(Property.MESSAGE_EXPIRY_INTERVAL) == 1


# ------------------------------------------------------------------------ maximum packet size


@pytest.mark.parametrize("clean", [False, True])
async def test_a_message_over_the_clients_maximum_packet_size_is_not_sent(
    durable_broker: Broker, clean: bool
) -> None:
    broker = durable_broker
    small = Properties(((Property.MAXIMUM_PACKET_SIZE, 200),))
    client = await broker.connect(b"s", clean=clean, version=5, properties=small)
    await client.subscribe((b"t", 2))
    sender = await publisher(broker)
    for qos in (0, 1, 2):
        sender.publish(b"t", b"small", qos)
        sender.publish(b"t", bytes(200), qos)
        sender.publish(b"t", b"many properties", qos, properties=ALL)
    got = await client.publishes(3)
    assert [p.payload for p in got] == [b"small"] * 3
    await client.quiet()
    metrics = broker.core.metrics
    assert (metrics.too_large, metrics.session_dead) == ((6, 0) if clean else (2, 4))
    if not clean:
        await broker.turns(lambda: broker.is_idle(b"s"))
        assert await broker.unsettled(b"s") == []
        letters = await broker.store.inner.outbox.dead_letters(SESSIONS)
        assert [
            (m.destination, m.failure, m.message and m.message._replace(offset=m.offset))
            for m in letters
        ] == [
            (b"s", Failure.TOO_LARGE, entry)
            for entry in await _history_of(broker)
            if len(entry.payload) + len(entry.properties) > 150
        ]


async def test_dead_letters_of_one_connection_keep_a_bounded_number_of_payloads(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker_ext.sessions.sender.DEAD_BYTES_MAX", 1_000)
    small = Properties(((Property.MAXIMUM_PACKET_SIZE, 200),))
    client = await broker.connect(b"s", version=5, properties=small)
    await client.subscribe(b"t")
    sender = await publisher(broker)
    await sender.deliver(b"t", *(bytes(300) for _ in range(10)))
    await broker.turns(lambda: broker.is_idle(b"s"))
    await broker.core.committer.drain()
    letters = await broker.store.inner.outbox.dead_letters(SESSIONS)
    assert [m.message is not None for m in letters] == [True] * 3 + [False] * 7


async def _history_of(broker: Broker) -> list[Entry]:
    chunk = await broker.store.inner.read(0, lambda _: 2, entries_max=100, bytes_max=1 << 20)
    return [entry for entry, _ in chunk.entries]


@pytest.mark.parametrize("aliases", [0, 64])
async def test_a_packet_of_exactly_the_maximum_packet_size_is_sent(
    broker: Broker, aliases: int
) -> None:
    for total in (120, 127, 128, 129, 130, 131, 140):
        for payload in range(total - 30, total):
            entry = Entry(0, b"t", bytes(payload), 1, properties=ALL.forwarded()[:2])
            packet = Publish(
                2, b"t", 1, entry.payload, Properties(((Property.PAYLOAD_FORMAT_INDICATOR, 1),))
            )
            assert publish_bytes(entry, 1, b"") == len(encode(packet, 5))
    limit = Properties(
        ((Property.MAXIMUM_PACKET_SIZE, 140), (Property.TOPIC_ALIAS_MAXIMUM, aliases))
    )
    client = await broker.connect(b"s", version=5, properties=limit)
    await client.subscribe(
        (b"topic/+", 1), properties=Properties(((Property.SUBSCRIPTION_IDENTIFIER, 7),))
    )
    sender = await publisher(broker)
    for size in range(140):
        sender.publish(b"topic/%d" % (size % 50), bytes(size), 0, properties=expiring(60))
    await sender.until_ping()
    got = [p for p in await client.until_ping() if isinstance(p, Publish)]
    sizes = [len(encode(p, 5)) for p in got]
    assert max(sizes) == 140
    assert len(sizes) + broker.core.metrics.too_large == 140


# ------------------------------------------------------------------------- receive maximum


async def test_retransmissions_respect_a_smaller_receive_maximum() -> None:
    async with running(max_inflight=20) as broker:
        client = await broker.connect(b"s", version=5)
        await client.subscribe((b"t", 2))
        sender = await publisher(broker)
        for number in range(20):
            sender.publish(b"t", b"%d" % number, 1 + number % 2)
        sent = await client.publishes(20, ack=False)
        await client.cut()
        window = Properties(((Property.RECEIVE_MAXIMUM, 3),))
        client = await broker.connect(b"s", version=5, properties=window)
        again = await client.publishes(3, ack=False)
        await client.quiet()
        client.send(Puback(again[0].packet_id))
        again += await client.publishes(1, ack=False)
        await client.quiet()
        await client.cut()
        client = await broker.connect(b"s", version=5, properties=window)
        got = await client.publishes(19)
        assert [(p.packet_id, p.payload) for p in got] == [
            (p.packet_id, p.payload) for p in sent[1:]
        ]
        await broker.turns(lambda: broker.is_idle(b"s"))
