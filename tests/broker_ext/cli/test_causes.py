"""Which dead letters `outbox drop --since` deletes together."""

import pytest

from broker_ext.cli.causes import cause_of


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("reject(): out of range: 901", "reject(): out of range: -1.5e+20"),
        ("reject(): sensors/a4-cf: not JSON", "reject(): sensors/17: not JSON"),
        ("ValueError: can't parse b'n/a'", r"ValueError: can't parse b'\'cut off"),
        ("JSONDecodeError: Expecting value", "JSONDecodeError: Extra data"),
        ("InvalidPayload: value 7 - at `$[0].pm10`", "InvalidPayload: value 9 - at `$[12].pm10`"),
        ('{"error": "bad", "request": "7f3a"}', '{"error": "bad", "request": "c001"}'),
    ],
)
def test_values_are_no_part_of_a_cause(one, other):
    assert cause_of(one) == cause_of(other)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("reject(): not JSON", "reject(): unknown device"),
        ("reject(): invalid: not JSON", "reject(): invalid: unknown device"),
        ("reject(): device 7 sent no JSON", "reject(): device 7 is unknown"),
        ("reject(): can't parse, won't store", "reject(): can't find, won't store"),
        ("reject(): E400", "reject(): E404"),
        ("reject(): not JSON", ""),
        ("ValueError: not JSON", "ValueError: unknown device"),
        ("InvalidPayload: no field `pm10`", "InvalidPayload: no field `pm25`"),
        ("Http400: refused", "Http404: refused"),
        ("KeyError: 'temperature'", "KeyError: 'boiler'"),
        ('{"error": "not JSON"}', '{"error": "unknown device"}'),
    ],
)
def test_any_other_difference_makes_another_cause(one, other):
    assert cause_of(one) != cause_of(other)
