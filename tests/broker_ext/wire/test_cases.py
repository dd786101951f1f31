"""Runs the codec on the tables in ``cases.py``: whole, in pieces, and followed by other packets."""

import pytest

from broker_ext.wire import Decoder, MalformedPacket, Packet, encode
from tests.broker_ext.wire.cases import CASES, LENIENT, MALFORMED, Case, Malformed, feed

each_case = pytest.mark.parametrize("case", CASES + LENIENT, ids=lambda case: case.name)
each_malformed = pytest.mark.parametrize("row", MALFORMED, ids=lambda row: row.name)


def decoder(row: Case | Malformed) -> Decoder:
    return Decoder(server=row.server, version=row.version)


def same(found: list[Packet], expected: list[Packet]) -> bool:
    """Compare the types too, because packets are tuples and ``Puback(1) == Pubrec(1)``."""
    return found == expected and [type(p) for p in found] == [type(p) for p in expected]


def trailer(row: Case | Malformed) -> tuple[bytes, Packet]:
    after = next(case for case in CASES if case.raw == (b"\xc0\x00" if row.server else b"\xd0\x00"))
    return after.raw, after.packet


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_a_packet_is_encoded_as_its_bytes(case: Case) -> None:
    assert encode(case.packet, case.version or 4) == case.raw


@each_case
def test_bytes_are_decoded_whole(case: Case) -> None:
    reader = decoder(case)
    assert same(reader.feed(case.raw), [case.packet])
    assert reader.error is None
    assert reader.pending_bytes == 0


@each_case
def test_bytes_are_decoded_one_by_one(case: Case) -> None:
    reader = decoder(case)
    found = [packet for byte in case.raw for packet in reader.feed(bytes((byte,)))]
    assert same(found, [case.packet])
    assert reader.error is None
    assert reader.pending_bytes == 0


@each_case
def test_an_incomplete_packet_is_buffered_until_the_rest_arrives(case: Case) -> None:
    step = max(1, len(case.raw) // 500)
    for cut in range(0, len(case.raw), step):
        reader = decoder(case)
        assert reader.feed(case.raw[:cut]) == []
        assert reader.error is None
        assert reader.pending_bytes == cut
        assert same(reader.feed(case.raw[cut:]), [case.packet])


@each_case
def test_the_following_packet_is_decoded_intact(case: Case) -> None:
    raw, after = trailer(case)
    reader = decoder(case)
    assert same(feed(reader, case.raw + raw + raw[:1]), [case.packet, after])
    assert reader.pending_bytes == 1


@each_malformed
def test_a_malformed_packet_reports_its_clause_and_reason_code(row: Malformed) -> None:
    reader = decoder(row)
    feed(reader, row.raw)
    assert isinstance(reader.error, MalformedPacket)
    assert (reader.error.clause, reader.error.reason_code) == (row.clause, row.reason_code)


@pytest.mark.thorough
@each_malformed
def test_a_malformed_packet_gives_the_same_error_byte_by_byte(row: Malformed) -> None:
    reader = decoder(row)
    for byte in row.raw:
        feed(reader, bytes((byte,)))
    assert reader.error is not None
    assert (reader.error.clause, reader.error.reason_code) == (row.clause, row.reason_code)


@pytest.mark.thorough
@each_malformed
def test_decoding_stops_at_a_malformed_packet_and_keeps_earlier_packets(row: Malformed) -> None:
    raw, good = trailer(row)
    reader = decoder(row)
    if row.version:
        assert same(reader.feed(raw + row.raw + raw), [good])
    else:
        feed(reader, row.raw + raw)
    assert reader.error is not None
    assert reader.feed(raw) == []
    assert reader.pending_bytes == 0
