"""``read_head`` finds the client id in a partial CONNECT, so that a shard can route the client."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker_ext.shards.clients.client_id import read_head
from broker_ext.wire import Connect, Decoder, Properties, Property, encode

pytestmark = pytest.mark.thorough

BYTES_MAX = 1 << 17
LARGE = Properties(((Property.USER_PROPERTY, (b"key", b"v" * 20_000)),))
CONNECTS = [
    Connect(3, b"device", clean_start=True, username=b"user"),
    Connect(4, b"device", clean_start=True, username=b"user"),
    Connect(5, b"device", clean_start=True, username=b"user"),
    Connect(5, b"device", clean_start=True, username=b"user", properties=LARGE),
    Connect(3, b"device", clean_start=True, username=b"user", is_bridge=True),
    Connect(4, b"device", clean_start=True, username=b"user", is_bridge=True),
]


@pytest.mark.parametrize("connect", CONNECTS, ids=range(len(CONNECTS)))
def test_the_id_is_known_with_its_last_byte(connect):
    data = encode(connect, connect.version)
    needed = data.index(b"device") + len(b"device")
    assert {read_head(data[:size], BYTES_MAX) for size in range(needed)} == {None}
    for whole in (data[:needed], data, data + b"\xc0\x00"):
        assert read_head(whole, BYTES_MAX) == (b"device", connect.version)


@pytest.mark.parametrize(
    "data",
    [
        b"G",
        b"\x10\xff\xff\xff\xff",
        b"\x10\xff\xff\x7f",
        b"\x10\x00",
        b"\x10\x20\x00\x05",
        b"\x10\x20\x00\x04MQTT\x06",
        b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x00\x00\x01",
        b"\x10\x0d\x00\x04MQTT\x05\x02\x00\x00\x7f\x00\x00",
        encode(Connect(4, b"", clean_start=True)),
    ],
)
def test_a_malformed_or_anonymous_connect_yields_an_empty_client_id(data):
    assert read_head(data, BYTES_MAX).client_id == b""


@given(st.sampled_from(CONNECTS[:3]), st.integers(0, 24), st.integers(0, 255))
def test_read_head_agrees_with_the_decoder_on_a_connect_with_one_changed_byte(connect, at, byte):
    data = bytearray(encode(connect, connect.version) + bytes(200))
    data[at] = byte
    head = read_head(data, 200)
    assert head is not None
    for packet in Decoder(connect_bytes_max=200).feed(bytes(data)):
        assert head == (packet.client_id, packet.version)
