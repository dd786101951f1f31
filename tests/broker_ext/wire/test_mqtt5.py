"""The codec's MQTT 5 features: properties, reason codes, limits, and encoding for MQTT 3.1.1."""

from typing import Any

import pytest
from hypothesis import given

from broker_ext.wire import (
    CONNACK_CODES,
    Auth,
    Connack,
    Connect,
    ConnectWill,
    Decoder,
    Disconnect,
    Packet,
    Properties,
    Puback,
    Publish,
    Pubrec,
    Suback,
    Subscribe,
    SubscribeFilter,
    UnencodablePacket,
    Unsuback,
    Unsubscribe,
    encode,
    properties_field,
    read_forwarded,
    valid_reason,
)
from broker_ext.wire.bodies import FILTERS_MAX, read_in_steps
from broker_ext.wire.errors import MalformedPacket
from broker_ext.wire.fields import Fields
from broker_ext.wire.kinds import CONNACK, PUBLISH, SUBACK
from broker_ext.wire.properties import (
    BINARY,
    FLAG,
    FORWARDED,
    FOUR,
    PAIR,
    PROPERTIES_MAX,
    TEXT,
    TOPIC,
    TWO,
    VARIABLE,
    Property,
    read_properties,
)
from tests.broker_ext.wire import strategies

_RAW = {
    FLAG: b"\x01",
    TWO: b"\x00\x01",
    FOUR: b"\x00\x00\x00\x01",
    VARIABLE: b"\x01",
    BINARY: b"\x00\x01d",
    TEXT: b"\x00\x01t",
    TOPIC: b"\x00\x01t",
    PAIR: b"\x00\x01k\x00\x01v",
}

SOME = Properties(((31, b"no"),))


@pytest.mark.thorough
@pytest.mark.parametrize("ident", Property)
# all packets with properties
@pytest.mark.parametrize("kind", sorted(Property.USER_PROPERTY.packets))
def test_a_property_is_read_in_the_packets_that_may_carry_it_and_only_there(
    ident: Property, kind: int
) -> None:
    alone = bytes((ident,)) + _RAW[ident.type]
    method = b"\x15\x00\x01m" if ident == 22 else b""  # data needs a method beside it
    if kind not in ident.packets:
        with pytest.raises(MalformedPacket) as caught:
            read_properties(Fields(properties_field(alone)), kind)
        assert caught.value.reason_code == 0x81
        return
    found = read_properties(Fields(properties_field(alone + method)), kind)
    assert found is not None
    assert found.pairs[0][0] == ident
    if kind in ident.repeats:
        assert read_properties(Fields(properties_field(alone * 2)), kind) is not None
        return
    with pytest.raises(MalformedPacket) as caught:
        read_properties(Fields(properties_field(alone * 2 + method)), kind)
    assert caught.value.reason_code == 0x82


def test_forwarded_properties_keep_their_order_and_omit_per_hop_properties() -> None:
    pairs = (
        (38, (b"b", b"1")),
        (2, 60),
        (9, b"\xff\x00"),
        (35, 3),
        (38, (b"a", b"2")),
        (8, b"r"),
        (11, 4),
        (1, 1),
        (38, (b"b", b"1")),
        (3, b"c"),
    )
    raw = Properties(pairs).forwarded()
    kept = read_forwarded(raw)
    assert kept == Properties(tuple(pair for pair in pairs if pair[0] not in (2, 35, 11)))
    body = b"\x00\x01t" + properties_field(raw) + b"x"
    (publish,) = Decoder(version=5).feed(bytes((0x30, len(body))) + body)
    assert publish == Publish(0, b"t", 0, b"x", kept)


def test_a_topic_alias_alone_leaves_nothing_to_forward() -> None:
    assert Properties(((35, 3),)).forwarded() == b""
    assert read_forwarded(b"") is None


@pytest.mark.thorough
@given(strategies.properties(PUBLISH))
def test_forwarded_properties_round_trip(found: Properties | None) -> None:
    if found is not None:
        kept = tuple(pair for pair in found.pairs if pair[0] in FORWARDED)
        assert read_forwarded(found.forwarded()) == (Properties(kept) if kept else None)


def test_properties_are_looked_up_by_id() -> None:
    found = Properties(((11, 5), (38, (b"k", b"v")), (11, 6)))
    assert found.get(11) == 5
    assert found.all(11) == (5, 6)
    assert found.get(35) is None
    assert found.get(33, 65_535) == 65_535
    assert found.all(35) == ()


@pytest.mark.parametrize(
    ("packet", "older"),
    [
        (Publish(2, b"t", 1, b"x", Properties(((3, b"c"),))), Publish(2, b"t", 1, b"x")),
        (Puback(1, 0x10, SOME), Puback(1)),
        (Pubrec(1, 0x87), Pubrec(1)),
        (Connack(True, 0, SOME), Connack(True)),
        (Suback(1, b"\x01\x87", SOME), Suback(1, b"\x01\x80")),
        (Unsuback(1, b"\x00\x11", SOME), Unsuback(1)),
        (Disconnect(0x8E, SOME), Disconnect()),
    ],
    ids=lambda packet: type(packet).__name__,
)
def test_encoding_for_3_1_1_omits_properties_and_mqtt_5_reasons(
    packet: Packet, older: Packet
) -> None:
    assert encode(packet, 4) == encode(older, 4)


@pytest.mark.parametrize(
    "packet",
    [
        Publish(0, b"t", 0, b"", Properties(((33, 1),))),
        Publish(0, b"t", 0, b"", Properties(((35, 0),))),
        Publish(0, b"t", 0, b"", Properties(((35, 65_536),))),
        Publish(0, b"t", 0, b"", Properties(((3, b"c"), (3, b"c")))),
        Publish(0, b"t", 0, b"", Properties(((99, b"c"),))),
        Publish(0, b"t", 0, b"", Properties(((1, 2),))),
        Publish(0, b"t", 0, b"", Properties(((2, -1),))),
        Puback(1, 0x92),
        Connack(False, 5),
        Suback(1, b"\x11"),
        Unsuback(1, b"\x01"),
        Disconnect(1),
        Auth(1),
        Connect(5, b"a", will=ConnectWill(b"w", b"", 0, False, Properties(((35, 1),)))),
    ],
    ids=repr,
)
def test_the_encoder_refuses_invalid_properties_and_reason_codes(packet: Packet) -> None:
    with pytest.raises(UnencodablePacket):
        encode(packet, 5)


def test_auth_and_unknown_return_codes_cannot_be_encoded_for_3_1_1() -> None:
    with pytest.raises(UnencodablePacket):
        encode(Auth(), 4)
    with pytest.raises(UnencodablePacket):
        encode(Connack(False, 0x87), 4)
    with pytest.raises(UnencodablePacket):
        encode(Suback(1, b"\x03"), 4)


def test_reasons_depend_on_the_version() -> None:
    assert all(valid_reason(CONNACK, code, 4) for code in CONNACK_CODES)
    assert not valid_reason(CONNACK, 1, 5)
    assert valid_reason(CONNACK, 0x84, 5)
    assert valid_reason(SUBACK, 0x80, 4)
    assert not valid_reason(SUBACK, 0x87, 4)


def test_subscription_options_round_trip() -> None:
    packet = Subscribe(1, (SubscribeFilter(b"a", 0x2D),))
    (found,) = Decoder(version=5).feed(encode(packet, 5))
    assert found == packet
    assert packet.filters[0].qos == 1


def test_the_empty_topic_of_an_aliased_publish_is_not_cached() -> None:
    reader = Decoder(version=5)
    packet = Publish(0, b"", 0, b"x", Properties(((35, 1),)))
    assert reader.feed(encode(packet, 5)) == [packet]
    assert b"" not in reader._names.known


def user_properties(number: int) -> Properties:
    return Properties(((Property.USER_PROPERTY, (b"", b"")),) * number)


@pytest.mark.parametrize(
    ("most", "too_many"),
    [
        (
            Publish(0, b"t", 0, b"", user_properties(PROPERTIES_MAX)),
            user_properties(PROPERTIES_MAX + 1),
        ),
        (
            Subscribe(1, (SubscribeFilter(b"a", 0),), user_properties(PROPERTIES_MAX)),
            user_properties(PROPERTIES_MAX + 1),
        ),
        (
            Connect(5, b"a", properties=user_properties(PROPERTIES_MAX)),
            user_properties(PROPERTIES_MAX + 1),
        ),
    ],
    ids=["publish", "subscribe", "connect"],
)
def test_0x97_properties_per_packet_are_limited(most: Any, too_many: Properties) -> None:
    version = 0 if type(most) is Connect else 5
    (found,) = Decoder(version=version).feed(encode(most, 5))
    assert found == most
    reader = Decoder(version=version)
    assert reader.feed(encode(most._replace(properties=too_many), 5)) == []
    assert reader.error is not None
    assert reader.error.reason_code == 0x97


@pytest.mark.thorough
@pytest.mark.parametrize(
    "most",
    [
        Subscribe(1, (SubscribeFilter(b"a", 0),) * FILTERS_MAX),
        Unsubscribe(1, (b"a",) * FILTERS_MAX),
    ],
    ids=["subscribe", "unsubscribe"],
)
def test_0x97_filters_per_packet_are_limited(most: Any) -> None:
    def read(packet: Packet) -> list[Any]:
        (request,) = Decoder(version=5).feed(encode(packet, 5))
        return list(read_in_steps(request, 5))

    assert read(most)[-1] == most
    with pytest.raises(MalformedPacket) as raised:
        read(most._replace(filters=(*most.filters, most.filters[0])))
    assert raised.value.reason_code == 0x97


@given(strategies.properties(PUBLISH))
def test_decoding_preserves_the_forwarded_properties(sent: Properties | None) -> None:
    if sent is not None:
        raw = encode(Publish(0, b"t", 0, b"", sent), 5)
        (found,) = Decoder(server=False, version=5).feed(raw)
        assert isinstance(found, Publish)
        assert found.properties is not None
        assert found.properties.forwarded() == sent.forwarded()
