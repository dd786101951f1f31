"""Rows of consumers and wills decode to their original values, and damaged rows are refused."""

from collections.abc import Callable

import pytest

from storage.api import (
    OWN_COPY,
    RETAINED,
    Claim,
    Delivery,
    Entry,
    RetainedDue,
    Subscription,
    Will,
)
from storage.api.errors import RecordDamaged
from storage.rows.records import (
    ConsumerRow,
    decode_claim,
    decode_subscription,
    decode_will,
    encode_claim,
    encode_subscription,
    encode_will,
)

INCARNATION = b"i" * 16
RECORD = ConsumerRow(33, b"dev", b"user", "0f" * 16, None, INCARNATION, 7, 2, 3, 0, version=5)
CLAIM = Claim(9, (Delivery(7, 1, 2), Delivery(1, 2, 1, OWN_COPY, 255)), 4)
SUBSCRIPTION = Subscription(b"a/#", 2, 7, 0x08, 5)
DUE = SUBSCRIPTION._replace(retained=RetainedDue(0, 3, b"a/b"))
WILL = Will(b"dev", INCARNATION, b"user", Entry(0, b"w", b"gone", 1, RETAINED), 30, 5, 7)


@pytest.mark.parametrize(
    ("value", "raw", "decode"),
    [
        (RECORD, RECORD.pack(), lambda raw: ConsumerRow.unpack(33, raw)),
        (CLAIM, encode_claim(33, CLAIM), lambda raw: decode_claim(33, 9, raw)),
        (
            SUBSCRIPTION,
            encode_subscription(33, SUBSCRIPTION),
            lambda raw: decode_subscription(33, raw),
        ),
        (DUE, encode_subscription(33, DUE), lambda raw: decode_subscription(33, raw)),
        (WILL, encode_will(WILL), lambda raw: decode_will(INCARNATION, raw)),
    ],
)
def test_a_row_is_read_as_it_was_written_or_refused(
    value: object, raw: bytes, decode: Callable[[bytes], object]
) -> None:
    assert decode(raw) == value
    for at in range(len(raw)):
        with pytest.raises(RecordDamaged):
            decode(raw[:at])
        with pytest.raises(RecordDamaged):
            decode(raw[:at] + bytes((raw[at] ^ 1,)) + raw[at + 1 :])


def test_a_row_of_another_consumer_is_refused() -> None:
    with pytest.raises(RecordDamaged):
        ConsumerRow.unpack(34, RECORD.pack())
    with pytest.raises(RecordDamaged):
        decode_will(b"j" * 16, encode_will(WILL))
