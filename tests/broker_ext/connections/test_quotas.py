"""Limits on a client's topics and subscriptions, and the reason codes beyond them (P12)."""

import unicodedata
from collections.abc import AsyncIterator
from itertools import product

import pytest

from broker_ext.connections.subscribe import PATTERNS_MAX
from broker_ext.metrics.log_limits import LINES_MAX
from broker_ext.wire import ConnectWill, Properties, Puback, Pubrec, has_control_character
from broker_ext.wire.properties import Property
from tests.storage.harness import Backend
from tests.support import amqtt_broker
from tests.support.mqtt import Broker, running, will

LONG = b"a" * 65
DEEP = b"a/a/a/a/a"


@pytest.fixture
async def strict(disk: Backend) -> AsyncIterator[Broker]:
    async with running(disk, max_topic_bytes=64, max_topic_levels=4, max_subscriptions=10) as one:
        yield one


@pytest.mark.parametrize("clean", [True, False])
@pytest.mark.parametrize(("version", "code"), [(4, 0x80), (5, 0x8F)])
async def test_0x8f_a_filter_that_is_too_long_or_too_deep_is_refused(
    strict: Broker, version: int, code: int, clean: bool
) -> None:
    client = await strict.connect(version=version, clean=clean)
    filters = [LONG[1:], LONG, b"a/+/a/#", DEEP, b"$share/g/a/a/a/#", b"$share/g/" + DEEP]
    assert list(await client.subscribe(*filters)) == [1, code, 1, code, 1, code]


@pytest.mark.parametrize("version", [4, 5])
@pytest.mark.parametrize("topic", [LONG, DEEP])
async def test_0x90_a_publish_to_a_topic_that_is_too_long_or_too_deep_is_dropped(
    strict: Broker, version: int, topic: bytes
) -> None:
    """MQTT 3.1.1 has no negative acknowledgement [MQTT-3.3.5-2]."""
    code = 0x90 if version == 5 else 0
    subscriber = await strict.subscriber(b"s", b"#")
    publisher = await strict.connect(version=version, clean=True)
    publisher.publish(topic, b"0", 0)
    publisher.publish(topic, b"1", 1, packet_id=7, retain=True)
    assert await publisher.next(Puback) == Puback(7, code)
    publisher.publish(topic, b"2", 2, packet_id=8)
    assert await publisher.next(Pubrec) == Pubrec(8, code)
    await subscriber.quiet()
    assert strict.core.metrics.refused_topics == 3
    assert len(strict.core.retained) == 0
    assert topic not in strict.core.router._routes
    assert await strict.history() == []


async def test_the_alias_of_an_overlong_topic_stores_only_a_prefix(strict: Broker) -> None:
    publisher = await strict.connect(version=5, clean=True)
    aliased = Properties(((Property.TOPIC_ALIAS, 1),))
    for topic in (b"a" * 60_000, b""):
        publisher.publish(topic, b"", 1, packet_id=7, properties=aliased)
        assert await publisher.next(Puback) == Puback(7, 0x90)
    (connection,) = strict.core.connection_set.connections
    assert connection.mqtt5 is not None
    assert list(map(len, connection.mqtt5._aliases_in._topics.values())) == [65]


async def test_a_will_for_a_topic_that_is_too_long_is_refused(strict: Broker) -> None:
    client = await strict.dial()
    assert (await client.connect(b"c", version=5, will=will(LONG))).reason == 0x90


@pytest.mark.parametrize("clean", [True, False])
@pytest.mark.parametrize(("version", "code"), [(4, 0x80), (5, 0x97)])
async def test_0x97_subscriptions_of_a_client_are_bounded(
    strict: Broker, version: int, code: int, clean: bool
) -> None:
    client = await strict.connect(b"c", version=version, clean=clean)
    names = [b"%d" % n for n in range(12)]
    assert await client.subscribe(*names[:4], b"0", *names[4:]) == bytes([1] * 11 + [code] * 2)
    assert await client.subscribe(b"11", b"3") == bytes([code, 1])
    await client.unsubscribe(b"3")
    assert await client.subscribe(b"11", b"3") == bytes([1, code])
    if not clean:
        await client.disconnect()
        client = await strict.connect(b"c", version=version)
        assert await client.subscribe(b"3", b"11") == bytes([code, 1])


async def test_wildcard_patterns_per_client_are_limited(broker: Broker) -> None:
    """A pattern is the position of a filter's wildcards. Each pattern costs a lookup per topic."""
    client = await broker.connect(clean=True, version=5)
    filters = [b"/".join(levels) + b"/x" for levels in product((b"+", b"a"), repeat=9)]
    codes = await client.subscribe(*filters[:-1])  # the last one has no wildcard
    assert codes == bytes([1] * PATTERNS_MAX + [0x97] * (511 - PATTERNS_MAX))
    same = [b"%d/" % n + filters[0][2:] for n in range(100)]  # its wildcards stand elsewhere
    assert set(await client.subscribe(*same)) == {0x97}
    same = [filters[0][:-1] + b"%d" % n for n in range(100)]
    assert set(await client.subscribe(*same)) == {1}
    await client.unsubscribe(*filters[1:11])
    assert set(await client.subscribe(*filters[-11:-1])) == {1}
    broker.core.router.route(b"a/" * 9 + b"y")
    ((_, looks),) = broker.core.router._places._looks.items()
    assert len(looks) == PATTERNS_MAX


@pytest.mark.parametrize("clean", [True, False])
@pytest.mark.parametrize("version", [4, 5])
@pytest.mark.parametrize(
    ("limit", "filters"),
    [
        pytest.param(3, [b"a", b"b", b"c", b"d", b"e"], id="subscriptions"),
        pytest.param(1000, [b"a/" * n + b"+" for n in range(PATTERNS_MAX + 2)], id="patterns"),
    ],
)
async def test_the_log_names_a_client_at_a_limit(caplog, limit, filters, version, clean):
    async with running(max_subscriptions=limit, max_topic_levels=200) as broker:
        client = await broker.connect(b"caller", version=version, clean=clean)
        await client.subscribe(*filters[:-2])
        await client.subscribe(filters[0], b"x" * 5000)  # this refusal has another reason
        assert caplog.messages == []
        await client.subscribe(filters[0], *filters[-2:])
    (line,) = caplog.messages
    assert f"client 'caller' may not subscribe to '{filters[-2].decode()}'" in line
    assert f"max_subscriptions ({limit})" in line


async def test_the_line_of_a_refused_subscription_is_short(caplog):
    """``max_topic_bytes`` does not limit the name of a group."""
    async with running(max_subscriptions=1) as broker:
        client = await broker.connect(b"c" * 1000, clean=True)
        await client.subscribe(b"a", b"$share/%s/b" % (b"g" * 65_000))
    (line,) = caplog.messages
    assert "may not subscribe to '$share/ggg" in line
    assert len(line) < 1000


async def test_refused_subscriptions_do_not_flood_the_log(tmp_path, caplog):
    async with amqtt_broker.running(tmp_path, options={"max_subscriptions": 1}) as broker:
        client = await broker.connect(b"caller", clean=True)
        for number in range(3 * LINES_MAX):
            await client.subscribe(b"replies/%d" % number)
    assert LINES_MAX <= caplog.text.count("may not subscribe") <= 2 * LINES_MAX  # two minutes


def test_control_characters_and_noncharacters_are_those_of_unicode():
    edges = (plane + low for plane in range(0, 0x110000, 0x10000) for low in range(0xFF00, 0x10000))
    for point in (*range(1, 0xD800), *range(0xE000, 0x10100), *edges):
        is_noncharacter = 0xFDD0 <= point <= 0xFDEF or point & 0xFFFE == 0xFFFE
        expected = is_noncharacter or unicodedata.category(chr(point)) == "Cc"
        assert has_control_character(f"é{chr(point)}é".encode()) == expected, hex(point)


@pytest.mark.parametrize("version", [4, 5])
@pytest.mark.parametrize("is_allowed", [True, False])
async def test_control_characters_in_topics_pass_unless_they_are_switched_off(version, is_allowed):
    async with running(**({} if is_allowed else {"control_characters": False})) as broker:
        logger = await broker.subscriber(b"logger", b"#")
        meter = await broker.connect(version=version, clean=True)
        meter.publish(b"meters/7\r", b"odd")
        assert (await meter.next(Puback)).reason == (0 if is_allowed or version < 5 else 0x90)
        await meter.deliver("meters/zähler".encode(), b"plain")
        expected = [b"odd", b"plain"] if is_allowed else [b"plain"]
        assert await logger.payloads(len(expected)) == expected
        assert (await meter.subscribe(b"a/\x14") == b"\x01") == is_allowed


@pytest.mark.parametrize(
    "pair",
    [
        (Property.RESPONSE_TOPIC, b"a\n"),
        (Property.CONTENT_TYPE, b"a\n"),
        (Property.USER_PROPERTY, (b"name", b"a\n")),
    ],
)
async def test_0x83_a_control_character_in_a_text_property_is_refused_like_one_in_a_topic(pair):
    async with running(control_characters=False) as broker:
        logger = await broker.subscriber(b"logger", b"#")
        meter = await broker.connect(version=5, clean=True)
        meter.publish(b"a", b"odd", properties=Properties((pair,)))
        assert (await meter.next(Puback)).reason == 0x83
        meter.publish(b"a", b"binary", properties=Properties(((Property.CORRELATION_DATA, b"\n"),)))
        assert await logger.payloads(1) == [b"binary"]
        odd_will = ConnectWill(b"a", b"", 1, False, Properties((pair,)))
        assert (await (await broker.dial()).connect(b"b", version=5, will=odd_will)).reason == 0x83
