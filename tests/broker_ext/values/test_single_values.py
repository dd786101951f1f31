"""A single value is text, with either library, and only a structure is JSON."""

from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, IntEnum
from ipaddress import IPv4Address
from typing import Annotated, Any, Literal
from uuid import UUID

import msgspec
import pydantic
import pytest

from broker_ext.values.decoders import decoder_of


class Power(Enum):
    ON = "ON"


class Level(IntEnum):
    LOW = 1


@dataclass
class State:
    state: Literal["online"]


type Maybe[One] = One | None
NOON = datetime(2027, 1, 5, 12, tzinfo=UTC)


@pytest.fixture(params=["msgspec", "pydantic"])
def decoder(request):
    if request.param == "msgspec":
        return decoder_of
    return lambda kind: decoder_of(Annotated[kind, pydantic.AfterValidator(lambda value: value)])


@pytest.mark.parametrize("end", [b"", b"\r\n", b"\0", b"\n\0\0"])
@pytest.mark.parametrize(
    ("kind", "payload", "data"),
    [
        (float, b"+21.5", 21.5),
        (float, b" -021.5", -21.5),
        (float, b".5", 0.5),
        (float, b"21.", 21.0),
        (float, b"000", 0.0),
        (float, b"2.5E-05", 0.000025),
        (float, b'"+21.5"', 21.5),
        (int, b"07", 7),
        (int, b"21.0", 21),
        (int, b"+1799130615000000001", 1799130615000000001),
        (int | float, b"+7", 7),
        (Level, b"01", Level.LOW),
        (Decimal, b"+0.28900000000000000001", Decimal("0.28900000000000000001")),
        (bool, b"True", True),
        (bool, b"FALSE", False),
        (bool, b"1", True),
        (datetime, b"2027-01-05 12:00:00Z", NOON),
        (datetime, b'"2027-01-05T12:00:00Z"', NOON),
        (datetime, b"%d" % NOON.timestamp(), NOON),
        (date, b"2027-01-05", NOON.date()),
        (time, b"12:00:00", time(12)),
        (timedelta, b"PT90S", timedelta(seconds=90)),
        (UUID, b"1" * 32, UUID("1" * 32)),
        (IPv4Address, b"127.0.0.1", IPv4Address("127.0.0.1")),
        (Power, b"ON", Power.ON),
        (Power, b'"ON"', Power.ON),
        (Literal["1", "true"], b"true", "true"),
        (Literal["01", "1"], b"01", "01"),
        (Literal["null"] | None, b"null", "null"),
        (float | Literal["unavailable"], b"unavailable", "unavailable"),
        (float | Literal["unavailable"], b'"unavailable"', "unavailable"),
        (float | Literal["unavailable"], b"+1", 1.0),
        (float | Literal["nan"], b"nan", "nan"),
        (float | Literal["nan"], b'"nan"', "nan"),
        (float | Literal["null"], b"null", "null"),
        (float | Power, b"ON", Power.ON),
        (datetime | Literal["never"], b"never", "never"),
        (State | Literal["online"], b"online", "online"),
        (State | Literal["online"], b'{"state": "online"}', State("online")),
        (State, b'{"state": "online"}', State("online")),
        (float | str, b"21.5", 21.5),
        (bool | str, b"true", True),
        (float | None, b"null", None),
        (Maybe[float], b"", None),
        (Power | None, b"", None),
    ],
)
def test_a_value_that_fits(decoder, kind, payload, end, data):
    found = decoder(kind)(payload + end)
    assert (found, type(found)) == (data, type(data))


@pytest.mark.parametrize("text", [" on\n", "nan", "1e999", "21,5", "true", "{", "ü\0"])
@pytest.mark.parametrize("kind", [str, str | None, float | str, Power | str])
def test_a_str_keeps_every_character(decoder, kind, text):
    assert decoder(kind)(text.encode()) == text


@pytest.mark.parametrize(
    "text", ["21,5", "21.5 C", "nan", '"inf"', "-Infinity", "21_5", "٢١", "true", "0x1", ".", "1 2"]
)
@pytest.mark.parametrize("kind", [float, int, Decimal, float | None, float | Literal["off"]])
def test_the_reason_says_that_a_number_was_expected(decoder, kind, text):
    with pytest.raises(ValueError, match="expected a finite number"):
        decoder(kind)(text.encode())


@pytest.mark.parametrize(
    ("kind", "payload"),
    [
        (float, b"1e999"),
        (float, b"\xff"),
        (float, b"null"),
        (int, b"+21.5"),
        (bool, b"2"),
        (Power, b"on"),
        (State | Literal["online"], b"asleep"),
        (State | bytes, b"door"),
        (int | bytes, b"door"),
        (Any, b"door"),
        (State, b'{"state": "online"}\0{'),
    ],
)
def test_a_value_that_does_not_fit(decoder, kind, payload):
    with pytest.raises(ValueError, match=r"\w"):
        decoder(kind)(payload)


def test_the_reason_for_a_union_names_the_field(decoder):
    with pytest.raises(ValueError, match="state"):
        decoder(State | float)(b'{"state": "asleep"}')


@pytest.mark.parametrize("limit", [msgspec.Meta, pydantic.Field])
def test_limits_apply_to_text_and_bytes(limit):
    for kind, good, bad in (
        (Annotated[float, limit(le=100)], b"+099.", b"+101"),
        (Annotated[bytes, limit(max_length=2)], b"\xff\0", b"\xff\0\0"),
    ):
        assert decoder_of(kind)(good) in {99, good}
        with pytest.raises(ValueError, match=r"100|2"):
            decoder_of(kind)(bad)


def test_a_validator_gets_the_text_that_is_no_number():
    def convert(text):
        return None if text == "nan" else text.removesuffix(" °C").replace(",", ".")

    decode = decoder_of(Annotated[float | None, pydantic.BeforeValidator(convert)])
    assert [decode(one.encode()) for one in ("21,5 °C", '"21,5"', "nan")] == [21.5, 21.5, None]
