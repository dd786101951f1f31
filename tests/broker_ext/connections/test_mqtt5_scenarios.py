"""End-to-end MQTT 5 scenarios, as in interoperability suites.

Each scenario runs on both databases, and most run with clean and with persistent sessions.
"""

from typing import Any

import pytest

from broker_ext.wire import ConnectWill, Disconnect, Properties, Publish, Pubrec, Pubrel
from broker_ext.wire.properties import Property
from tests.support.mqtt import Broker, Client

pytestmark = pytest.mark.thorough

clean_or_stored = pytest.mark.parametrize("clean", [True, False], ids=["clean", "stored"])


def properties(*pairs: tuple[int, Any]) -> Properties:
    return Properties(pairs)


@pytest.fixture
async def broker(durable_broker: Broker) -> Broker:
    return durable_broker


async def connect_subscriber(
    broker: Broker, *filters: bytes, clean: bool, **options: Any
) -> Client:
    client = await broker.connect(b"listener", version=5, clean=clean, **options)
    await client.subscribe(*((f, 2) for f in filters))
    return client


async def connect_publisher(broker: Broker) -> Client:
    return await broker.connect(b"talker", version=5, clean=True)


@pytest.mark.main_path
@clean_or_stored
async def test_each_qos_arrives_as_it_was_sent(broker: Broker, clean: bool) -> None:
    subscriber = await connect_subscriber(broker, b"a/b", clean=clean)
    publisher = await connect_publisher(broker)
    for qos in (0, 1, 2):
        await publisher.deliver(b"a/b", b"%d" % qos, qos=qos)
        (got,) = await subscriber.publishes(1)
        assert (got.qos, got.payload, got.retain) == (qos, b"%d" % qos, False)


@pytest.mark.main_path
@clean_or_stored
async def test_retained_messages_are_delivered_until_an_empty_payload_deletes_them(
    broker: Broker, clean: bool
) -> None:
    publisher = await connect_publisher(broker)
    sent_properties = properties(
        (Property.USER_PROPERTY, (b"a", b"2")), (Property.USER_PROPERTY, (b"c", b"3"))
    )
    for qos, topic in enumerate((b"a/0", b"a/1", b"a/2")):
        publisher.publish(topic, topic, qos, retain=True, properties=sent_properties)
    for _ in range(2):
        packet = await publisher.any()
        if type(packet) is Pubrec:
            publisher.send(Pubrel(packet.packet_id))
            await publisher.any()
    subscriber = await connect_subscriber(broker, b"a/+", clean=clean)
    got = await subscriber.publishes(3)
    assert {(p.topic, p.qos, p.retain) for p in got} == {
        (b"a/%d" % qos, qos, True) for qos in (0, 1, 2)
    }
    assert all(p.properties == sent_properties for p in got)
    for topic in (b"a/0", b"a/1", b"a/2"):
        publisher.publish(topic, b"", 0, retain=True)
    await publisher.quiet()
    assert [p.payload for p in await subscriber.publishes(3)] == [b"", b"", b""]
    other = await broker.connect(b"other", version=5, clean=clean)
    await other.subscribe((b"a/+", 2))
    await other.quiet()


async def test_messages_for_a_client_that_is_offline_wait_for_it(broker: Broker) -> None:
    subscriber = await connect_subscriber(broker, b"+/c", b"a/#", clean=False)
    await subscriber.disconnect()
    publisher = await connect_publisher(broker)
    for qos in (0, 1, 2):
        await publisher.deliver(b"t/c", b"%d" % qos, qos=qos)
    subscriber = await broker.connect(b"listener", version=5)
    assert subscriber.connack.session_present
    got = await subscriber.publishes(3)
    assert sorted((p.qos, p.payload) for p in got) == [(0, b"0"), (1, b"1"), (2, b"2")]
    await subscriber.quiet()


@pytest.mark.parametrize("qos", [1, 2])
async def test_unacknowledged_messages_are_resent_with_dup(broker: Broker, qos: int) -> None:
    subscriber = await connect_subscriber(broker, b"a/b", clean=False)
    publisher = await connect_publisher(broker)
    await publisher.deliver(b"a/b", b"1", b"2", qos=qos)
    first = await subscriber.publishes(2, ack=False)
    await subscriber.cut()
    subscriber = await broker.connect(b"listener", version=5)
    again = await subscriber.publishes(2)
    assert [(p.packet_id, p.payload) for p in again] == [(p.packet_id, p.payload) for p in first]
    assert all(p.dup for p in again)


@clean_or_stored
async def test_overlapping_filters_come_to_one_delivery_with_all_identifiers(
    broker: Broker, clean: bool
) -> None:
    subscriber = await broker.connect(b"listener", version=5, clean=clean)
    await subscriber.subscribe(
        (b"a/#", 2), properties=properties((Property.SUBSCRIPTION_IDENTIFIER, 456789))
    )
    await subscriber.subscribe(
        (b"a/+", 1), properties=properties((Property.SUBSCRIPTION_IDENTIFIER, 2))
    )
    await (await connect_publisher(broker)).deliver(b"a/b", b"1", qos=2)
    (got,) = await subscriber.publishes(1)
    assert got.qos == 2
    assert got.properties is not None
    assert sorted(got.properties.all(Property.SUBSCRIPTION_IDENTIFIER)) == [2, 456789]
    await subscriber.quiet()


@clean_or_stored
async def test_no_more_comes_after_unsubscribe(broker: Broker, clean: bool) -> None:
    subscriber = await connect_subscriber(broker, b"a", b"b", clean=clean)
    assert await subscriber.unsubscribe(b"a", b"x") == bytes([0, 0x11])
    publisher = await connect_publisher(broker)
    await publisher.deliver(b"a", b"1")
    await publisher.deliver(b"b", b"2")
    assert await subscriber.payloads(1) == [b"2"]


@clean_or_stored
async def test_response_topic_and_correlation_data_support_request_and_response(
    broker: Broker, clean: bool
) -> None:
    subscriber = await connect_subscriber(broker, b"requests", clean=clean)
    publisher = await connect_publisher(broker)
    await publisher.subscribe((b"answers/1", 2))
    asked = properties(
        (Property.RESPONSE_TOPIC, b"answers/1"), (Property.CORRELATION_DATA, b"\x00\xff334")
    )
    publisher.publish(b"requests", b"how much?", 0, properties=asked)
    (request,) = await subscriber.publishes(1)
    assert request.properties == asked
    back = properties(
        (Property.CORRELATION_DATA, request.properties.get(Property.CORRELATION_DATA))
    )
    subscriber.publish(request.properties.get(Property.RESPONSE_TOPIC), b"12", 0, properties=back)
    (answer,) = await publisher.publishes(1)
    assert (answer.payload, answer.properties) == (b"12", back)


@clean_or_stored
async def test_payload_format_and_content_type_are_forwarded(broker: Broker, clean: bool) -> None:
    subscriber = await connect_subscriber(broker, b"a", clean=clean)
    publisher = await connect_publisher(broker)
    sent_properties = properties(
        (Property.PAYLOAD_FORMAT_INDICATOR, 1),
        (Property.CONTENT_TYPE, b"My name"),
        (Property.USER_PROPERTY, (b"", b"")),
    )
    for qos in (0, 1, 2):
        publisher.publish(b"a", "grün".encode(), qos, properties=sent_properties)
        (got,) = await subscriber.publishes(1)
        assert got.properties == sent_properties
        while qos and type(await publisher.any()) is Pubrec:
            publisher.send(Pubrel(1 if qos == 1 else 2))


async def test_a_queued_message_has_its_remaining_expiry_interval(broker: Broker) -> None:
    subscriber = await connect_subscriber(broker, b"a", clean=False)
    await subscriber.disconnect()
    publisher = await connect_publisher(broker)
    for seconds in (6, 1):
        sent_properties = properties((Property.MESSAGE_EXPIRY_INTERVAL, seconds))
        publisher.publish(b"a", b"%d" % seconds, 1, properties=sent_properties)
        await publisher.any()
    broker.clock.advance(ms=3_000)
    subscriber = await broker.connect(b"listener", version=5)
    (got,) = await subscriber.publishes(1)
    assert (got.payload, got.properties) == (
        b"6",
        properties((Property.MESSAGE_EXPIRY_INTERVAL, 3)),
    )
    await subscriber.quiet()


@clean_or_stored
async def test_deliveries_respect_the_clients_receive_maximum(broker: Broker, clean: bool) -> None:
    subscriber = await connect_subscriber(
        broker, b"a", clean=clean, properties=properties((Property.RECEIVE_MAXIMUM, 2))
    )
    await (await connect_publisher(broker)).deliver(b"a", *(b"%d" % i for i in range(7)), qos=2)
    got: list[bytes] = []
    while len(got) < 7:
        in_flight = await subscriber.publishes(min(2, 7 - len(got)), ack=False)
        await subscriber.quiet()
        for packet in in_flight:
            subscriber.send(Pubrec(packet.packet_id, 0x80))
        got += [packet.payload for packet in in_flight]
    assert got == [b"%d" % i for i in range(7)]


@clean_or_stored
async def test_a_message_over_the_maximum_packet_size_is_skipped(
    broker: Broker, clean: bool
) -> None:
    most = properties((Property.MAXIMUM_PACKET_SIZE, 64))
    subscriber = await connect_subscriber(broker, b"a", clean=clean, properties=most)
    publisher = await connect_publisher(broker)
    await publisher.deliver(b"a", b"x" * 100, b"fits", qos=1)
    assert await subscriber.payloads(1) == [b"fits"]
    await subscriber.quiet()


@clean_or_stored
async def test_topic_aliases_work_in_both_directions(broker: Broker, clean: bool) -> None:
    few = properties((Property.TOPIC_ALIAS_MAXIMUM, 1))
    subscriber = await connect_subscriber(broker, b"#", clean=clean, properties=few)
    publisher = await connect_publisher(broker)
    for i in range(3):
        alias = properties((Property.TOPIC_ALIAS, 5))
        publisher.publish(b"" if i else b"long/topic", b"%d" % i, 0, properties=alias)
    got = await subscriber.publishes(3)
    assert [(p.topic, p.properties) for p in got] == [
        (b"long/topic", properties((Property.TOPIC_ALIAS, 1))),
        (b"", properties((Property.TOPIC_ALIAS, 1))),
        (b"", properties((Property.TOPIC_ALIAS, 1))),
    ]


@clean_or_stored
async def test_a_keep_alive_timeout_publishes_the_will(broker: Broker, clean: bool) -> None:
    subscriber = await connect_subscriber(broker, b"wills", clean=clean)
    sent_properties = properties((Property.USER_PROPERTY, (b"a", b"2")))
    await broker.connect(
        b"silent",
        version=5,
        clean=clean,
        keep_alive=5,
        will=ConnectWill(b"wills", b"keep alive", 2, False, sent_properties),
    )
    broker.core._look_for_silence()
    broker.clock.advance(ms=7_501)
    broker.core._look_for_silence()
    (got,) = await subscriber.publishes(1)
    assert (got.payload, got.properties) == (b"keep alive", sent_properties)


async def test_a_will_waits_but_no_longer_than_its_session(broker: Broker) -> None:
    subscriber = await connect_subscriber(broker, b"wills", clean=True)
    delayed = ConnectWill(
        b"wills", b"gone", 1, False, properties((Property.WILL_DELAY_INTERVAL, 5))
    )
    for expiry, seconds in ((2, 2), (20, 5)):
        client = await broker.connect(b"dev%d" % expiry, version=5, expiry=expiry, will=delayed)
        await client.cut()
        broker.clock.advance(ms=seconds * 1000 - 1)
        broker.core.wills.publish_due()
        await subscriber.quiet()
        broker.clock.advance(ms=2)
        broker.core.wills.publish_due()
        assert await subscriber.payloads(1) == [b"gone"]


async def test_wildcards_do_not_match_dollar_topics(broker: Broker) -> None:
    subscriber = await connect_subscriber(broker, b"#", b"+/x", clean=True)
    explicit = await broker.subscriber(b"explicit", b"$SYS/#", clean=True, version=5)
    broker.core.router.publish(b"$SYS/x", b"1", 0)  # a client may not publish to this topic
    broker.core.router.publish(b"plain/x", b"2", 0)
    assert await explicit.payloads(1) == [b"1"]
    assert await subscriber.payloads(1) == [b"2"]
    await subscriber.quiet()


async def test_a_disconnect_with_will_publishes_it(broker: Broker) -> None:
    subscriber = await connect_subscriber(broker, b"wills", clean=True)
    for reason, expected in ((0x04, 1), (0x00, 0), (0x83, 1)):
        client = await broker.connect(
            b"dev", version=5, clean=True, will=ConnectWill(b"wills", b"w", 1, False)
        )
        client.send(Disconnect(reason))
        await client.closed()
        await client.gone()
        await broker.core.wills.settle()
        assert len([p for p in await subscriber.until_ping() if type(p) is Publish]) == expected
