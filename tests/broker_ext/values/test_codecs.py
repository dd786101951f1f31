"""What a type declares is honoured in both directions, or refused with the cure."""

import json
import sys
import tracemalloc
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple, TypedDict

import attrs
import msgspec
import pydantic
import pytest
from pydantic.alias_generators import to_camel

from broker_ext.values import codecs, pydantic_codec, type_parts
from broker_ext.values.decoders import decoder_of
from broker_ext.values.payloads import encode_payload

if TYPE_CHECKING:
    from fractions import Fraction

PRIVATE = "pin-4711"


def sent(value):
    return json.loads(encode_payload(value)[0])


def record(**fields):
    return make_dataclass("Record", fields.items())


class Door(pydantic.BaseModel):
    code: int = 0


@pydantic.dataclasses.dataclass(frozen=True)
class Checked:
    celsius: float = pydantic.Field(0.0, alias="Temp")
    note: str = pydantic.Field(PRIVATE, exclude=True)


@dataclass(frozen=True)
class Renamed:
    celsius: Annotated[float, pydantic.Field(alias="Temp")]
    note: Annotated[str, pydantic.Field(exclude=True)] = PRIVATE


class Box(msgspec.Struct, frozen=True, rename="upper"):
    item: Any


@attrs.frozen
class Crate:
    item: Any


@pytest.mark.parametrize("value", [Checked(Temp=21), Renamed(21)])
def test_aliases_and_exclusions_apply_anywhere(value):
    one, box = {"Temp": 21}, Box(value)
    assert sent(value) == one
    assert sent({"a": [(value,)], "b": {value}}) == {"a": [[one]], "b": [one]}
    assert sent([box, Crate(value)]) == [{"ITEM": one}, {"item": one}]
    assert box.item is value
    for other in float, pydantic.FiniteFloat:
        for kind in Any, type(value), type(value) | Door:
            assert sent(record(item=kind, snr=other)(value, 1)) == {"item": one, "snr": 1}


@pytest.mark.parametrize("other", [float, pydantic.FiniteFloat, float | Door])
def test_a_field_of_pydantic_changes_no_other_field(other):
    kind = record(frame=bytes, frames=list[bytes | None], price=Decimal, snr=other)
    value = kind(b"\xfb\xff", [b"door", None], Decimal("0.25"), 1.5)
    payload = b'{"frame":"+/8=","frames":["ZG9vcg==",null],"price":0.25,"snr":1.5}'
    assert (encode_payload(value)[0], decoder_of(kind)(payload)) == (payload, value)


def test_each_member_of_a_union_keeps_its_declarations():
    class Noted(TypedDict):
        note: Annotated[str, pydantic.Field(exclude=True)]

    kind = record(item=Door | Renamed | bytes | Decimal | Noted)
    items = Door(), Renamed(1), b"\xff", Decimal("0.1234567890123456789"), {"note": PRIVATE}
    expected = [{"code": 0}, {"Temp": 1}, "/w==", "0.1234567890123456789", {}]
    assert [sent(kind(one))["item"] for one in items] == expected


def test_a_type_keeps_its_own_rule_for_bytes():
    in_hex = pydantic.with_config(val_json_bytes="hex", ser_json_bytes="hex")
    for kind, text in (
        (pydantic.create_model("Note", text=bytes), "door"),
        (record(text=pydantic.Base64Bytes), "ZG9vcg=="),
        (in_hex(record(text=bytes)), "646f6f72"),
    ):
        value = decoder_of(kind)(json.dumps({"text": text}).encode())
        assert (value.text, sent(value)) == (b"door", {"text": text})


def test_the_config_and_the_functions_of_a_plain_dataclass_apply():
    @pydantic.with_config(alias_generator=to_camel)
    @dataclass
    class Camel:
        battery_percent: int = 100
        raw_frame: bytes = b""

    @dataclass
    class Validated:
        celsius: float

        @pydantic.field_validator("celsius")
        @classmethod
        def check(cls, value):
            assert value < 100, "too hot"
            return value

        @pydantic.field_serializer("celsius", when_used="json")
        def rounded(self, value):
            return round(value)

    @dataclass
    class Inherited(Validated):
        pass

    payload = b'{"batteryPercent":3,"rawFrame":"/w=="}'
    assert encode_payload(Camel(3, b"\xff"))[0] == payload
    assert decoder_of(Camel)(payload) == Camel(3, b"\xff")
    for kind in Validated, Inherited:
        assert sent(kind(21.4)) == {"celsius": 21}
        with pytest.raises(ValueError, match="too hot"):
            decoder_of(kind)(b'{"celsius": 850}')


def test_a_subclass_in_a_field_is_sent_whole():
    @dataclass(frozen=True)
    class Plain(Renamed):
        more: int = 1

    class Gate(Door):
        width: int = 2

    @dataclass(frozen=True)
    class OfChecked(Checked):
        more: int = 1

    kind = record(a=Renamed, b=Door, snr=pydantic.FiniteFloat)
    expected = {"a": {"Temp": 21, "more": 1}, "b": {"code": 0, "width": 2}, "snr": 1}
    assert sent(kind(Plain(21), Gate(), 1)) == expected
    assert sent([OfChecked(21, PRIVATE)]) == [{"Temp": 21, "more": 1}]


def test_a_class_that_no_handler_could_read_is_still_published():
    @dataclass
    class Late:
        share: Fraction
        door: Door

    @dataclass
    class LateWithExclusion(Late):
        note: Annotated[str, pydantic.Field(exclude=True)]

    assert sent(Late(1, Door())) == {"share": 1, "door": {"code": 0}}
    assert sent(record(a="in degrees Celsius")(1)) == {"a": 1}
    assert sent(record(a=Box, b=pydantic.FiniteFloat)(Box(1), 2)) == {"a": {"ITEM": 1}, "b": 2}
    with pytest.raises(TypeError, match="Fraction"):
        sent(LateWithExclusion(1, Door(), PRIVATE))


@pytest.mark.parametrize("declines", [(), ("inner",), ("outer",), ("inner", "outer")])
@pytest.mark.parametrize("is_model", [False, True])
def test_each_class_may_decline_its_aliases(declines, is_model):
    def made(name, **fields):
        fields[name] = Annotated[int, pydantic.Field(serialization_alias=name.upper())]
        config = {"serialize_by_alias": False} if name in declines else {}
        if is_model:
            return pydantic.create_model(name, __config__=config, **fields)
        return pydantic.with_config(config)(record(**fields))

    def key(name):
        return name if name in declines else name.upper()

    inner = made("inner")
    value = made("outer", part=inner)(part=inner(inner=1), outer=2)
    assert sent(value) == {"part": {key("inner"): 1}, key("outer"): 2}


@pytest.mark.parametrize("keys", [("schema", "definitions"), ("definitions", "schema")])
def test_the_outermost_model_spells_untyped_values_in_every_process(monkeypatch, keys):
    """The order of a set's keys differs between processes."""

    class Ordered(frozenset):
        def intersection(self, node):
            return sorted(frozenset.intersection(self, node), key=lambda key: key == keys[1])

    monkeypatch.setattr(pydantic_codec, "_INNER_NODES", Ordered(pydantic_codec._INNER_NODES))

    class Valve(pydantic.BaseModel):
        percent: int = 40

    class Plan(pydantic.BaseModel, serialize_by_alias=False, ser_json_timedelta="float"):
        inlet: Valve = Valve()
        outlet: Valve = Valve()
        extras: dict

    assert sent(Plan(extras={"pause": timedelta(seconds=90)}))["extras"] == {"pause": 90}


def test_a_pydantic_that_cannot_decline_aliases_is_named(monkeypatch):
    class Dimmer(pydantic.BaseModel, serialize_by_alias=False):
        level: int = 4

    monkeypatch.setattr(pydantic_codec, "SchemaSerializer", lambda schema, config: (schema, config))
    with pytest.raises(TypeError, match=r"Dimmer uses serialize_by_alias=False.* with pydantic 2"):
        sent(Dimmer())


def test_a_model_that_is_not_built_yet_is_published():
    class Deferred(pydantic.BaseModel, defer_build=True, serialize_by_alias=False):
        watts: int = pydantic.Field(alias="Power")

    assert sent(Deferred.model_construct(Power=40)) == {"watts": 40}


@pytest.mark.parametrize("renamed", ["secret", "serializer"])
def test_a_pydantic_with_other_private_names_is_refused(monkeypatch, renamed):
    if renamed == "secret":
        monkeypatch.setattr(pydantic.types._serialize_secret_field, "__name__", "other")
    else:
        moved = {*type_parts._CHECK_MODULES, pydantic.PlainSerializer.__module__}
        monkeypatch.setattr(type_parts, "_CHECK_MODULES", moved)
    codecs._check_pydantic.cache_clear()
    with pytest.raises(TypeError, match="could reveal"):
        sent(record(snr=pydantic.FiniteFloat)(1))


def test_only_pydantic_rounds_a_bare_decimal():
    digits = "0.1234567890123456789"
    plain, checked = (record(price=Decimal, snr=one) for one in (float, pydantic.FiniteFloat))
    bare, quoted = (f'{{"price":{one},"snr":1}}'.encode() for one in (digits, f'"{digits}"'))
    assert decoder_of(plain)(bare).price == decoder_of(checked)(quoted).price == Decimal(digits)
    assert decoder_of(checked)(bare).price != Decimal(digits)


def test_a_secret_is_refused_outside_a_model():
    secret = pydantic.SecretStr(PRIVATE)
    for value in (
        secret,
        {"password": [secret]},
        {"key": pydantic.SecretBytes(b"key")},
        record(password=pydantic.SecretStr)(secret),
        record(password=pydantic.SecretStr | None, snr=pydantic.FiniteFloat)(secret, 1),
        record(password=pydantic.SecretStr | int, snr=pydantic.FiniteFloat)(secret, 1),
    ):
        with pytest.raises(TypeError, match="get_secret_value") as raised:
            encode_payload(value)
        assert PRIVATE not in str(raised.value)
    wifi = pydantic.create_model("Wifi", password=pydantic.SecretStr)
    assert sent([wifi(password=secret)]) == [{"password": "*" * 10}]


@pytest.mark.filterwarnings("error")
def test_a_mistyped_field_is_sent_without_a_warning():
    assert sent(Door().model_copy(update={"code": PRIVATE})) == {"code": PRIVATE}
    assert sent(Renamed("warm")) == {"Temp": "warm"}


@dataclass
class Derived:
    celsius: float
    is_verified: bool = field(init=False, default=False)
    seen: list[bool] = field(init=False, default_factory=list)

    def __post_init__(self):
        self.seen.append(self.is_verified)


class Keys(TypedDict):
    item: Derived


class Pair(NamedTuple):
    item: Derived


class Tagged(msgspec.Struct, tag=True, rename="upper"):
    item: Annotated[Derived | None, msgspec.Meta(title="item")]


class Other(msgspec.Struct, tag=True, rename="upper"):
    item: dict[str, bool]


class Row(msgspec.Struct, tag=True, array_like=True):
    item: Derived


@dataclass
class Envelope[Body]:
    body: Body


@pytest.mark.parametrize(
    ("kind", "form", "wrap"),
    [
        (Derived, "%s", lambda one: one),
        (list[Derived] | float, "[%s]", lambda one: [one]),
        (dict[str, tuple[int, Derived]], '{"a": [1, %s]}', lambda one: {"a": (1, one)}),
        (Keys, '{"item": %s}', lambda one: {"item": one}),
        (Pair, "[%s]", Pair),
        (Tagged | Other, '{"ITEM": %s, "type": "Tagged"}', Tagged),
        (Row, '["Row", %s]', Row),
        (Envelope[Derived], '{"body": %s}', Envelope),
    ],
)
def test_a_field_without_init_is_never_read(monkeypatch, kind, form, wrap):
    monkeypatch.setitem(sys.modules, "broker_ext.values.pydantic_codec", None)
    forged = '{"celsius": 20.5, "is_verified": true, "seen": 7}'
    assert decoder_of(kind)((form % forged).encode()) == wrap(Derived(20.5))


def test_the_same_key_is_read_for_another_member_of_a_union():
    payload = b'{"type": "Other", "ITEM": {"is_verified": true}}'
    assert decoder_of(Tagged | Other)(payload) == Other({"is_verified": True})


def test_a_computed_field_needs_a_default_or_pydantic(monkeypatch):
    @dataclass
    class Kelvin:
        celsius: float
        kelvin: float = field(init=False)

        def __post_init__(self):
            self.kelvin = self.celsius + 273

    assert decoder_of(Kelvin)(b'{"celsius": 20}').kelvin == 293
    forged = b'{"celsius": 20, "is_verified": true}'
    assert decoder_of(Derived | Door)(forged) == Derived(20)
    monkeypatch.setitem(sys.modules, "broker_ext.values.pydantic_codec", None)
    with pytest.raises(TypeError, match="kelvin has init=False, so give it a default"):
        decoder_of(Kelvin)


def test_the_arguments_of_a_generic_base_apply_or_are_refused():
    @dataclass
    class Numbered(Envelope[int]):
        pass

    @dataclass
    class DoorEnvelope(Envelope[Door]):
        pass

    assert decoder_of(Numbered)(b'{"body": "1"}') == Numbered(1)
    assert decoder_of(Envelope[Door])(b'{"body": {}}') == Envelope(Door())
    assert sent(DoorEnvelope(Door())) == {"body": {"code": 0}}
    with pytest.raises(TypeError, match="Pass that base itself"):
        decoder_of(DoorEnvelope)


def test_the_reason_for_many_errors_builds_no_object_for_each_error():
    row = pydantic.create_model("Row", celsius=float)
    rows = b"[" + b"{}," * 20_000 + b"{}]"
    for kind, payload, reason in (
        (list[row], rows, r"\$\.0\.celsius"),
        (pydantic.RootModel[list[row]], rows, "20,001 errors"),
    ):
        decode = decoder_of(kind)
        tracemalloc.start()
        try:
            with pytest.raises(ValueError, match=reason):
                decode(payload)
            assert tracemalloc.get_traced_memory()[1] < 100 * 20_000
        finally:
            tracemalloc.stop()


@pytest.mark.campaign
def test_the_values_of_numpy_are_like_those_of_python():
    numpy = pytest.importorskip("numpy")
    values = [numpy.float64(2) > 1, numpy.int8(1), numpy.float32("nan"), numpy.arange(2)]
    assert encode_payload(values)[0] == b"[true,1,null,[0,1]]"
    assert sent(pydantic.RootModel[Any](values)) == [True, 1, None, [0, 1]]
    assert sent(Renamed(numpy.float32(1.5))) == {"Temp": 1.5}
    with pytest.raises(ValueError, match="finite"):
        encode_payload(numpy.float32("nan"))
    with pytest.raises(TypeError, match="datetime64"):
        encode_payload(numpy.datetime64(1, "ns"))


@dataclass
class Dimmer:
    level: Annotated[float, pydantic.Field(ge=0), pydantic.AfterValidator(abs)]
    price: pydantic.condecimal(ge=0)
    room: pydantic.constr(max_length=9) = "hall"
    crc: int = field(init=False)

    def __post_init__(self):
        self.crc = 250

    @pydantic.field_validator("level")
    @classmethod
    def _unchanged(cls, value):
        return value


def test_limits_and_validators_change_no_published_value():
    payload, _ = encode_payload(Dimmer(21, Decimal("2.50")))
    assert payload == b'{"level":21,"price":2.50,"room":"hall","crc":250}'


def test_types_and_configs_that_only_validate_change_no_published_value():
    @pydantic.with_config(extra="forbid")
    @dataclass
    class Command:
        level: float
        run_for: timedelta
        at: pydantic.AwareDatetime

    payload, _ = encode_payload(
        Command(80, timedelta(seconds=90), datetime(2027, 1, 5, tzinfo=UTC))
    )
    assert payload == b'{"level":80,"run_for":"PT90S","at":"2027-01-05T00:00:00Z"}'


def test_a_computed_field_that_pydantic_would_leave_out_is_refused():
    @dataclass
    class Aliased:
        level: Annotated[int, pydantic.Field(alias="lvl")]
        crc: int = field(init=False)

    for use in (lambda: encode_payload(Aliased(5)), lambda: decoder_of(Aliased)):
        with pytest.raises(TypeError, match="crc has init=False, so give it a default"):
            use()
