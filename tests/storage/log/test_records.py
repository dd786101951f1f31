"""The encoding of batches as log records: round trips, damage and other versions."""

import dataclasses
from collections.abc import Sequence
from enum import Enum
from functools import cache
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

import pytest
from hypothesis import given
from hypothesis import strategies as st

from storage import api
from storage.api import Batch, outbox
from storage.log.records import KINDS, NUMBERED, digest, pack, read_head, unpack

pytestmark = pytest.mark.thorough

MARK = b"m" * 8
"""Identifies the node that wrote a record."""


@cache
def values(kind: Any) -> st.SearchStrategy[Any]:  # noqa: PLR0911 - one for each shape
    """Return a Hypothesis strategy for an operation type, or for the type of a field."""
    simple = {
        int: st.integers(0, 2**64 - 1),
        bytes: st.binary(max_size=20),
        str: st.text(max_size=20),
        bool: st.booleans(),
        NoneType: st.none(),
    }
    if kind in simple:
        return simple[kind]
    origin, of = get_origin(kind), get_args(kind)
    if origin in (Union, UnionType):
        return st.one_of(*map(values, of))
    if origin in (Sequence, list):
        return st.lists(values(of[0]), max_size=3)
    if origin is dict:
        return st.dictionaries(*map(values, of), max_size=3)
    if origin is tuple:
        if of[1:] == (...,):
            return st.lists(values(of[0]), max_size=3).map(tuple)
        return st.tuples(*map(values, of))
    if issubclass(kind, Enum):
        return st.sampled_from(kind)
    names = {**vars(api), **vars(outbox), "Sequence": Sequence}
    hints = get_type_hints(kind, localns=names)
    fields = st.fixed_dictionaries({name: values(hint) for name, hint in hints.items()})
    if kind is outbox.Settle:
        fields = fields.filter(lambda found: found["failure"] in outbox.SETTLED_BY)
    return fields.map(lambda found: kind(**found))


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.__name__)
@given(data=st.data())
def test_every_operation_survives_packing_and_unpacking(kind: type, data: st.DataObject) -> None:
    batch = Batch([], [data.draw(values(kind))], 5)
    assert unpack(list(pack(batch, bytes(16), MARK, 1 << 20))) == batch


def test_every_operation_has_a_number() -> None:
    operations = {op for part in get_args(api.Op) for op in get_args(part) or (part,)}
    assert {kind.__name__ for kind in operations} <= set(NUMBERED)
    assert all(map(dataclasses.is_dataclass, KINDS))


@given(st.lists(st.binary(max_size=200), max_size=10), st.integers(45, 200))
def test_a_large_batch_goes_into_several_records(blocks: list[bytes], bytes_max: int) -> None:
    batch = Batch([], [], 5, blocks)
    records = list(pack(batch, b"b" * 16, MARK, bytes_max))
    assert max(map(len, records)) <= bytes_max
    heads = [read_head(record) for record in records]
    assert [head.continues for head in heads] == [True] * (len(records) - 1) + [False]
    assert [head.before for head in heads] == [b"b" * 16, *map(digest, records[:-1])]
    assert unpack(records) == batch


def test_a_record_that_is_damaged_is_refused() -> None:
    (record,) = pack(Batch([], [], 5, [b"a block"]), bytes(16), MARK, 1 << 20)
    for position in range(len(record)):
        flipped = bytearray(record)
        flipped[position] ^= 1
        for damaged in (bytes(flipped), record[:position]):
            with pytest.raises(ValueError, match="damaged"):
                read_head(damaged)


WRITTEN = {
    api.Entry: "offset topic payload qos flags origin expires_ms properties",
    api.Delivery: "offset packet_id qos state attempts",
    api.Claim: "number deliveries member",
    api.Subscription: "filter qos from_offset options identifier retained",
    api.RetainedDue: "behind through after",
    outbox.Credential: "message_id claim",
    outbox.DeadLetter: "message failure at_ms attempts erase",
}
"""The first release's field order, for the types that a record encodes without field names."""


@pytest.mark.parametrize("kind", WRITTEN, ids=lambda kind: kind.__name__)
def test_new_fields_come_last_and_have_a_default(kind: Any) -> None:
    names = tuple(WRITTEN[kind].split())
    assert kind._fields[: len(names)] == names, "old records could not be read"
    assert kind._field_defaults.keys() >= set(kind._fields[len(names) :])


def test_a_field_with_its_default_value_is_omitted_from_the_record() -> None:
    (record,) = pack(Batch([], [api.Discard(1, b"a" * 16)], 5), bytes(16), MARK, 1 << 20)
    assert b"reset_ms" not in record  # so a version without this field can read the record


def test_a_record_with_an_unknown_field_is_refused() -> None:
    (record,) = pack(Batch([], [api.Discard(1, b"a" * 16, 7)], 5), bytes(16), MARK, 1 << 20)
    assert unpack([record]).ops == [api.Discard(1, b"a" * 16, 7)]
    with pytest.raises(ValueError, match="unknown field `reset_us`"):
        unpack([record.replace(b"reset_ms", b"reset_us")])
