"""What each kind of ``payload`` accepts, rejects, and refuses at the declaration."""

import json
import sys
from dataclasses import dataclass
from enum import Enum
from ipaddress import IPv4Address
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, NewType, TypedDict

import msgspec
import pytest

from broker_ext.values.decoders import decoder_of

if TYPE_CHECKING:
    from decimal import Decimal


@dataclass
class Reading:
    celsius: float


@dataclass
class Door:
    is_open: bool


class Keys(TypedDict):
    celsius: float


class Bounded(msgspec.Struct):
    celsius: Annotated[float, msgspec.Meta(ge=-90, le=90)]


class Partial(msgspec.Struct):
    celsius: float | msgspec.UnsetType = msgspec.UNSET


class Switch(Enum):
    ON = "on"


class Unknown:
    pass


@dataclass
class Tree[Leaf]:
    leaf: Leaf
    children: list[Tree[Leaf]]
    unrelated: ClassVar[Unknown]


@dataclass
class HasUnknown:
    parts: dict[str, list[Unknown]]


@dataclass
class Undefined:
    price: Decimal


type MaybeReading = Reading | None
type Nested = int | list[Nested]
type Many[One] = list[One]
Percent = NewType("Percent", int)


@pytest.fixture
def pydantic():
    return pytest.importorskip("pydantic", reason="pydantic belongs to the extra `campaigns`")


@pytest.fixture
def without_pydantic(monkeypatch):
    monkeypatch.setitem(sys.modules, "pydantic", None)
    monkeypatch.delitem(sys.modules, "broker_ext.values.pydantic_codec", raising=False)


@pytest.mark.usefixtures("without_pydantic")
@pytest.mark.parametrize(
    ("kind", "payload", "data"),
    [
        (Reading, b'{"celsius": 21.5, "battery": 80}', Reading(21.5)),
        (Reading, b'{"celsius": "19"}\r\n', Reading(19)),
        (Keys, b'{"celsius": 1, "battery": 80}', {"celsius": 1}),
        (Bounded, b'{"celsius": 1}', Bounded(1)),
        (Tree[int], b'{"leaf": 1, "children": []}', Tree(1, [])),
        (Many[Reading], b'[{"celsius": 1}]', [Reading(1)]),
        (dict[str, object], b'{"a": [1]}', {"a": [1]}),
        (Any, b"[1]", [1]),
        (float, b" 7\n", 7.0),
        (Percent, b"7", 7),
        (Annotated[int, Unknown], b"7", 7),
        (Partial, b"{}", Partial()),
        (int | list[int], b"[7]", [7]),
        (Reading | None, b"", None),
        (MaybeReading, b"", None),
        (MaybeReading, b'{"celsius": 1}', Reading(1)),
        (str, "Küche".encode(), "Küche"),
        (str, b"", ""),
        (str | None, b"null", "null"),
        (str | None, b"", None),
        (Literal["ON", "OFF"], b"ON", "ON"),
        (Switch, b"on", Switch.ON),
        (bytes, b"\xff", b"\xff"),
        (bytes | None, b"", None),
        (json.loads, b"[1]", [1]),
        (int.from_bytes, b"\x01\x00", 256),
    ],
)
def test_a_payload_that_fits(kind, payload, data):
    found = decoder_of(kind)(payload)
    assert (found, type(found)) == (data, type(data))


@pytest.mark.parametrize(
    ("kind", "payload", "reason"),
    [
        (Reading, b"{}", "celsius"),
        (Reading, b'{"celsius": "warm"}', "celsius"),
        (Reading, b"\xff\xfe", "not JSON"),
        (float, b"n/a", "finite number"),
        (Bounded, b'{"celsius": 91}', "celsius"),
        (Bounded, b'{"celsius": "nan"}', "celsius"),
        (float, b"nan", "."),
        (int, b"3.5", "int"),
        (str, b"\xff", "utf-8"),
        (Literal["ON", "OFF"], b"on", "enum"),
        (Annotated[str, msgspec.Meta(max_length=2)], b"abc", "length"),
    ],
)
def test_a_payload_that_does_not_fit(kind, payload, reason):
    with pytest.raises(ValueError, match=reason):
        decoder_of(kind)(payload)


async def coroutine(payload):
    return payload


@pytest.mark.parametrize(
    ("kind", "cause"),
    [
        (Unknown, "Unknown is no dataclass"),
        (HasUnknown, "Unknown is no dataclass"),
        (Many[Unknown], "Unknown is no dataclass"),
        (Undefined, "Decimal"),
        (Reading(1), "a type or a function"),
        ("Reading", "a type or a function"),
        (coroutine, "plain def"),
        (lambda: None, "one argument"),
    ],
)
def test_a_type_that_cannot_be_decoded_is_refused(kind, cause):
    with pytest.raises(TypeError, match=cause):
        decoder_of(kind)


@pytest.mark.usefixtures("without_pydantic")
def test_a_union_of_dataclasses_is_refused_without_pydantic():
    with pytest.raises(TypeError, match=r"more than one dataclass.*pydantic"):
        decoder_of(Reading | Door)


@pytest.mark.usefixtures("pydantic")
def test_pydantic_decodes_what_msgspec_cannot():
    assert decoder_of(Reading | Door)(b'{"is_open": true}') == Door(is_open=True)
    assert decoder_of(Nested)(b"[[1]]") == [[1]]
    assert decoder_of(list[IPv4Address])(b'["127.0.0.1"]') == [IPv4Address("127.0.0.1")]


def test_each_constraint_of_pydantic_applies(pydantic):
    class Model(pydantic.BaseModel):
        celsius: float = pydantic.Field(le=90)

    @pydantic.dataclasses.dataclass
    class Validated:
        celsius: float = pydantic.Field(le=90)

    @dataclass
    class WithDefault:
        celsius: float = pydantic.Field(le=90)

    class WithAnnotation(TypedDict):
        celsius: Annotated[float, pydantic.Field(le=90)]

    for kind in Model, Model | Door, Validated, WithDefault, WithAnnotation:
        decode = decoder_of(list[kind] | None)
        assert (len(decode(b'[{"celsius": "19", "battery": 80}]')), decode(b"")) == (1, None)
        with pytest.raises(ValueError, match=r"at `\$\.0\..*celsius`"):
            decode(b'[{"celsius": 91}]')
    assert decoder_of(Annotated[str, pydantic.Field(max_length=2)])(b"ON") == "ON"


def test_what_pydantic_cannot_decode_is_refused(pydantic):
    class Incomplete(pydantic.BaseModel):
        price: Decimal

    class Model(pydantic.BaseModel):
        celsius: float

    limited = Annotated[float, msgspec.Meta(le=90)]
    for kind, cause in (Incomplete, "Decimal"), (Model | limited, "Meta"), (Model | Unknown, "Unk"):
        with pytest.raises(TypeError, match=cause):
            decoder_of(kind)


@pytest.mark.parametrize("raised", [TypeError, ValueError])
def test_only_a_value_error_of_post_init_means_a_bad_payload(raised):
    @dataclass
    class Checked:
        def __post_init__(self):
            raise raised

    with pytest.raises(raised):
        decoder_of(Checked)(b"{}")
