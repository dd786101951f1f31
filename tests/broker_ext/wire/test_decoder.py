"""The decoder's buffering, size limits and topic cache, and the encoder's helpers and errors."""

import tracemalloc

import pytest

from broker_ext.wire import (
    PUBACK_HEAD,
    Auth,
    Connack,
    Connect,
    ConnectWill,
    Decoder,
    Packet,
    Pingreq,
    Properties,
    Publish,
    TopicNames,
    UnencodablePacket,
    encode,
    publish_head,
    two_bytes,
    valid_filter,
    variable_length,
)

CONNECT = encode(Connect(4, b"a"))


def test_packets_after_a_connect_are_not_decoded_until_accept() -> None:
    reader = Decoder()
    behind = encode(Publish(2, b"t", 1, b"x"))
    packets = reader.feed(CONNECT + behind)
    assert [type(packet) for packet in packets] == [Connect]
    assert reader.version == 4
    assert reader.feed(behind + b"\xff\x00") == []
    assert reader.error is None
    assert reader.pending_bytes == 2 * len(behind) + 2
    assert reader.accept() == 2 * [Publish(2, b"t", 1, b"x")]
    assert reader.error is not None


def test_next_buffered_decodes_one_packet_at_a_time() -> None:
    reader = Decoder(connect_bytes_max=200)
    reader.feed(encode(Connect(5, b"a")))
    auth = encode(Auth(0x18, Properties(((21, b"method"),))), 5)
    for byte in auth:
        assert reader.next_buffered() is None
        reader.feed(bytes((byte,)))
    reader.feed(auth)
    assert type(reader.next_buffered()) is Auth
    assert reader.pending_bytes == len(auth)
    assert type(reader.next_buffered()) is Auth
    reader.feed(b"\xf0\xff\x01")
    assert reader.next_buffered() is None
    assert reader.error is not None
    assert reader.error.reason_code == 0x95
    assert reader.pending_bytes == 0


def test_an_unknown_protocol_level_is_refused_and_recorded() -> None:
    reader = Decoder()
    assert reader.feed(b"\x10\x08\x00\x04MQTT\x09\x02") == []
    assert reader.error is not None
    assert reader.error.reason_code == 0x84
    assert reader.level == 9


def test_a_packet_too_large_is_refused_at_its_fixed_header() -> None:
    reader = Decoder(version=4, packet_bytes_max=1_000)
    fits = encode(Publish(0, b"t", 0, bytes(994)))
    assert len(fits) == 1_000
    assert len(reader.feed(fits)) == 1
    assert reader.feed(b"\x30\xe6\x07") == []
    assert reader.error is not None
    assert reader.error.reason_code == 0x95
    assert reader.pending_bytes == 0


@pytest.mark.parametrize("limits", [(1_000, 2_000), (2_000, 1_000)])
def test_a_connect_too_large_is_refused_at_its_fixed_header(limits: tuple[int, int]) -> None:
    reader = Decoder(packet_bytes_max=limits[0], connect_bytes_max=limits[1])
    reader.feed(b"\x10\xe7\x07")
    assert reader.error is not None
    assert reader.error.reason_code == 0x95


def test_a_packet_size_limit_of_128_is_refused_as_too_small() -> None:
    """Packets with a one-byte Remaining Length skip the size check, and have up to 129 bytes."""
    with pytest.raises(ValueError, match="packet_bytes_max"):
        Decoder(packet_bytes_max=128)


@pytest.mark.parametrize("head", [b"\x20\x7f", b"\x36\x7f", b"\x38\xff\xff", b"\xf0\xff"])
def test_a_packet_refused_for_its_first_byte_is_not_buffered(head: bytes) -> None:
    reader = Decoder(version=4)
    reader.feed(head)
    assert reader.error is not None
    assert reader.pending_bytes == 0


def test_a_first_byte_other_than_connect_is_refused_at_once() -> None:
    reader = Decoder()
    reader.feed(b"\x30")
    assert reader.error is not None


@pytest.mark.thorough
@pytest.mark.parametrize("read_bytes", [7, 1_000, 5_000])
def test_a_large_packet_in_small_pieces_is_not_copied_until_it_is_whole(read_bytes: int) -> None:
    packet = Publish(2, b"t", 1, bytes(range(251)) * 800)
    raw = encode(packet)
    incomplete, reader = raw[:-1], Decoder(version=4)
    tracemalloc.start()
    try:
        for at in range(0, len(incomplete), read_bytes):
            assert reader.feed(incomplete[at : at + read_bytes]) == []
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 1.5 * len(raw)
    assert (reader.pending_bytes, reader.missing_bytes) == (len(incomplete), 1)
    assert reader.feed(raw[-1:]) == [packet]
    assert reader.pending_bytes == 0


def test_an_error_does_not_keep_the_chunk_alive() -> None:
    reader = Decoder(version=4)
    reader.feed(b"\xf0\x00" + bytes(1_000))
    assert reader.error is not None
    assert reader.error.__traceback__ is None
    assert reader.error.__cause__ is None


def test_an_error_shows_nothing_of_the_packet() -> None:
    reader = Decoder(version=4)
    reader.feed(b"\x30\x0b\x00\x09secret\xff\x00x")
    assert reader.error is not None
    assert "secret" not in f"{reader.error} {reader.error!r}"
    assert reader.error.__context__ is None or reader.error.__suppress_context__


def test_equal_topics_are_one_object_across_connections() -> None:
    names = TopicNames()
    raw = encode(Publish(2, b"a/b", 1, b"x")) + encode(Publish(0, b"a/b", 0, b"x"))
    found = Decoder(version=4, names=names).feed(raw) + Decoder(version=4, names=names).feed(raw)
    topics = [packet.topic for packet in found if isinstance(packet, Publish)]
    assert len(topics) == 4
    assert all(topic is topics[0] for topic in topics)


def test_the_topic_cache_is_bounded_by_count() -> None:
    names = TopicNames(names_max=10)
    for number in range(100):
        names.admit(b"t/%d" % number)
        assert len(names.known) <= 10


def test_the_topic_cache_is_bounded_by_bytes() -> None:
    names = TopicNames(bytes_max=1_000)
    for number in range(100):
        names.admit(b"%0300d" % number)
        assert sum(map(len, names.known)) <= 1_000


def test_decoding_continues_when_the_topic_cache_overflows() -> None:
    reader = Decoder(version=4, names=TopicNames(names_max=2))
    raws = [encode(Publish(2, b"t%d" % (number % 5), 1, b"x")) for number in range(50)]
    assert len(reader.feed(b"".join(raws))) == 50


@pytest.mark.parametrize(
    "good", ["#", "+", "/", "a", "a/#", "a/+/b", "+/+/#", "/#", "a//b", "$SYS/#", "\u20ac/+"]
)
def test_a_filter_with_wildcards_in_their_places_is_valid(good: str) -> None:
    assert valid_filter(good.encode())


@pytest.mark.parametrize("bad", ["", "a#", "a/#/b", "#/a", "a+", "+a/b", "a/b+/c", "##", "a/b#"])
def test_a_filter_with_misplaced_wildcards_is_not_valid(bad: str) -> None:
    assert not valid_filter(bad.encode())


def test_no_repr_shows_a_payload_or_a_password() -> None:
    will = ConnectWill(b"will", b"secret", 1, False, Properties(((0x16, b"secret"),)))
    connect = Connect(5, b"id", True, 0, b"user", b"secret", will, Properties(((9, b"secret"),)))
    publish = Publish(2, b"t", 1, b"secret", Properties(((38, (b"secret", b"secret")),)))
    for packet in (connect, will, publish, [connect], (publish,)):
        assert "secret" not in f"{packet} {packet!r}"
    assert "b'user'" in repr(connect)
    assert "b't'" in repr(publish)


def test_qos_retain_and_dup_are_read_from_the_publish_flags() -> None:
    publish = Publish(0b1101, b"t", 1, b"")
    assert (publish.qos, publish.retain, publish.dup) == (2, True, True)
    publish = Publish(0b0010, b"t", 1, b"")
    assert (publish.qos, publish.retain, publish.dup) == (1, False, False)


@pytest.mark.parametrize("payload_bytes", [0, 100, 120, 121, 200, 16_379, 70_000, 2_097_150])
def test_publish_head_agrees_with_encode(payload_bytes: int) -> None:
    payload = bytes(payload_bytes)
    raw = publish_head(0x32, b"a/b", 2 + payload_bytes) + two_bytes(7) + payload
    assert raw == encode(Publish(2, b"a/b", 7, payload))


def test_puback_constants_and_connack_have_the_specified_bytes() -> None:
    assert PUBACK_HEAD + two_bytes(515) == b"\x40\x02\x02\x03"
    assert encode(Connack(True)) == b"\x20\x02\x01\x00"
    assert encode(Connack(False, 5)) == b"\x20\x02\x00\x05"


@pytest.mark.parametrize(
    ("number", "raw"),
    [
        (0, b"\x00"),
        (127, b"\x7f"),
        (128, b"\x80\x01"),
        (16_383, b"\xff\x7f"),
        (16_384, b"\x80\x80\x01"),
        (2_097_151, b"\xff\xff\x7f"),
        (2_097_152, b"\x80\x80\x80\x01"),
        (268_435_455, b"\xff\xff\xff\x7f"),
    ],
)
def test_a_variable_length_integer_uses_the_fewest_bytes(number: int, raw: bytes) -> None:
    assert variable_length(number) == raw


def test_the_encoder_refuses_invalid_packets() -> None:
    long = bytes(65_536)
    impossible: list[Packet] = [
        Publish(0, long, 0, b""),
        Publish(6, b"t", 1, b""),
        Publish(8, b"t", 0, b""),
        Publish(2, b"t", 0, b""),
        Publish(2, b"t", 65_536, b""),
        Connect(4, long),
        Connect(6, b"a"),
        Connect(4, b"a", password=b"p"),
        Connect(4, b"a", keep_alive_s=65_536),
        Connect(4, b"a", will=ConnectWill(b"w", b"", 3, False)),
    ]
    for packet in impossible:
        with pytest.raises(UnencodablePacket):
            encode(packet)
    with pytest.raises(UnencodablePacket):
        publish_head(0x30, b"t", 268_435_455)
    with pytest.raises(ValueError, match="length"):
        variable_length(268_435_456)


def test_a_client_decoder_accepts_a_publish_before_connack() -> None:
    assert Decoder(server=False).feed(b"\x30\x03\x00\x01a\x20\x02\x00\x00") == [
        Publish(0, b"a", 0, b""),
        (False, 0, None),
    ]


def test_packets_behind_an_empty_chunk_are_read() -> None:
    reader = Decoder()
    assert reader.feed(b"") == []
    assert len(reader.feed(CONNECT)) == 1
    assert reader.accept() == []
    assert [type(packet) for packet in reader.feed(b"\xc0\x00")] == [Pingreq]
