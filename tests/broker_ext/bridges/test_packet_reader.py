"""The packet reader of a bridge skips oversized packets and reports malformed packets."""

import pytest

from broker_ext.bridges.reading import PacketReader, RefusedPublish
from broker_ext.wire import Pingresp, Puback, Publish, TopicNames, encode

LARGE = Publish(4, b"a/large", 7, bytes(1000))
GOOD = [Publish(2, b"a", 1, bytes(150)), Puback(3), Pingresp()]


@pytest.mark.parametrize("step", [1, 2, 7, 5000])
def test_a_large_packet_is_passed_over_without_being_buffered(step):
    reader, packets = PacketReader(5, 200, TopicNames()), []
    data = b"".join(encode(packet, 5) for packet in [*GOOD, LARGE, *GOOD])
    for begin in range(0, len(data), step):
        packets += reader.feed(data[begin : begin + step])
        assert len(reader._pending) < 200
    refused = packets.pop(len(GOOD))
    assert (type(refused), refused[:3]) == (RefusedPublish, LARGE[:3])
    assert (packets, reader.error) == (2 * GOOD, None)


@pytest.mark.parametrize(
    "data",
    [
        b"\x32\x03\0\1a",
        b"\x32\x05\0\1a\0\0",
        b"\x30\xff\xff\xff\xff",
        b"\x32\xff\x01\xff\xff" + bytes(300),
        b"\x36",
    ],
    ids=["no packet id", "packet id 0", "length", "topic beyond the packet", "QoS 3"],
)
def test_a_publish_that_cannot_be_acknowledged_is_an_error(data):
    reader = PacketReader(4, 200, TopicNames())
    assert reader.feed(data) == []
    assert reader.error is not None
