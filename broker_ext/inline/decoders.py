"""Turns the argument ``payload`` into a function that decodes the bytes of a message.

msgspec decodes JSON, unless a type needs pydantic, which is imported only then.
"""

import dataclasses
import inspect
from collections.abc import Callable, Iterator
from enum import Enum
from functools import partial
from types import NoneType
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    ClassVar,
    Final,
    Literal,
    NewType,
    TypeAliasType,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec

from broker_ext.inline.functions import check_function

if TYPE_CHECKING:
    from typing_extensions import TypeForm  # in ``typing`` from Python 3.15 on

type PayloadType[Data] = TypeForm[Data]
"""A class, or an expression such as ``list[Reading]`` or ``Reading | None``."""
type PayloadDecoder[Data = Any] = Callable[[bytes], Data]
"""Returns the value of a payload, and raises ValueError if the payload is bad."""

ERRORS_NAMED: Final = 3
"""How many of pydantic's errors the reason of a dead letter has."""
_PYDANTIC_PACKAGES: Final = ("pydantic", "annotated_types")


def decoder_of(payload: Any) -> PayloadDecoder:
    """Return the decoder for a type or a function. Raises TypeError if there can be none."""
    if not (isinstance(payload, type | NewType | TypeAliasType) or get_origin(payload)):
        if not callable(payload):
            raise TypeError(f"payload is {payload!r}; it must be a type or a function")
        check_function("the function of payload", payload)
        if inspect.iscoroutinefunction(payload):
            raise TypeError("the function of payload must be a plain def")
        function: PayloadDecoder = payload
        return function
    try:
        members = list(_members(payload))
        decode = _type_decoder(payload, [one for one in members if one is not NoneType])
    except (TypeError, NameError) as error:
        raise TypeError(f"payload={payload!r} cannot be decoded: {error}") from None
    return partial(_none_if_empty, decode) if NoneType in members else decode


def _none_if_empty(decode: PayloadDecoder, payload: bytes) -> object:
    return decode(payload) if payload else None


def _type_decoder(kind: Any, members: list[Any]) -> PayloadDecoder:
    if members == [bytes]:
        return bytes
    if kind is str:
        return bytes.decode
    is_text = all(map(_is_text, members))
    parts = _parts(kind)
    if any(map(_is_of_pydantic, parts)):
        return _pydantic_decoder(kind, parts, is_text=is_text)
    try:
        decode = _msgspec_decoder(kind, parts)
    except (TypeError, RecursionError) as refusal:  # the latter for an alias that contains itself
        try:  # pydantic also knows a union of dataclasses, and classes such as IPv4Address
            return _pydantic_decoder(kind, parts, is_text=is_text)
        except ImportError:
            raise TypeError(f"{refusal}; pydantic decodes more types, if installed") from None
        except TypeError:
            raise TypeError(refusal) from None
    return (lambda payload: msgspec.convert(payload.decode(), kind)) if is_text else decode


def _msgspec_decoder(kind: Any, parts: list[Any]) -> PayloadDecoder:
    if unknown := next(filter(_is_unknown_class, parts), None):
        raise TypeError(
            f"{unknown.__qualname__} is no dataclass, TypedDict, Struct or model. For a format "
            "other than JSON, pass a function that takes the bytes"
        )
    decode_json = msgspec.json.Decoder(kind, strict=False).decode

    def decode(payload: bytes) -> object:
        try:
            return decode_json(payload)
        except msgspec.ValidationError as error:
            if isinstance(error.__cause__, TypeError):  # a bug in the class's __post_init__
                raise error.__cause__ from None
            raise
        except msgspec.DecodeError as error:  # for n/a, msgspec says that the data was truncated
            text = str(error).removeprefix("JSON is malformed: ")
            raise ValueError(f"the payload is not JSON: {text}") from None

    return decode


def _pydantic_decoder(kind: Any, parts: list[Any], *, is_text: bool) -> PayloadDecoder:
    import pydantic  # noqa: PLC0415 - optional

    if any(isinstance(part, msgspec.Meta) for part in parts):
        raise TypeError("the type needs pydantic, which would ignore its msgspec.Meta")
    try:
        adapter = pydantic.TypeAdapter[Any](kind)
        adapter.rebuild()  # or an undefined name would fail only with the first message
    except pydantic.PydanticUserError as error:
        raise TypeError(error.message) from None

    def decode(payload: bytes) -> object:
        try:
            if is_text:
                return adapter.validate_strings(payload.decode())
            return adapter.validate_json(payload)
        except pydantic.ValidationError as error:
            found = error.errors(include_url=False, include_input=False)[:ERRORS_NAMED]
        texts = (f"{one['msg']} - at `{'.'.join(map(str, ('$', *one['loc'])))}`" for one in found)
        raise ValueError("; ".join(texts))

    return decode


def _members(kind: Any) -> Iterator[Any]:
    """Yield the alternatives of a union, or else the type, without aliases and constraints."""
    if isinstance(kind, TypeAliasType):
        yield from _members(kind.__value__)
    elif isinstance(kind, NewType):
        yield from _members(kind.__supertype__)
    elif get_origin(kind) is Annotated:
        yield from _members(get_args(kind)[0])
    elif get_origin(kind) is Union:
        for one in get_args(kind):
            yield from _members(one)
    else:
        yield kind


def _is_text(member: Any) -> bool:
    """Return whether each value of a type is a str. Devices send ON, and not "ON"."""
    if get_origin(member) is Literal:
        return all(isinstance(one, str) for one in get_args(member))
    if isinstance(member, type) and issubclass(member, Enum):
        return all(isinstance(one.value, str) for one in member)
    return member is str


def _parts(kind: Any) -> list[Any]:
    """Return a type, and the types and constraints in it, except those in pydantic's classes."""
    parts = [kind]
    for part in parts:  # the list grows, and a type may contain itself
        parts += [one for one in _inner_parts(part) if one not in parts]
    return parts


def _inner_parts(part: Any) -> list[Any]:
    if isinstance(part, TypeAliasType):
        return [part.__value__]
    if isinstance(part, NewType):
        return [part.__supertype__]
    if get_origin(part) is Annotated:
        kind, *notes = get_args(part)
        return [kind, *(one for one in notes if _is_of_pydantic(one) or not isinstance(one, type))]
    if origin := get_origin(part):
        is_generic = isinstance(origin, TypeAliasType) or _has_fields(origin)
        return [*get_args(part), origin] if is_generic else list(get_args(part))
    if not _has_fields(part) or _is_of_pydantic(part):
        return []
    hints = get_type_hints(part, include_extras=True)
    fields = dataclasses.fields(part) if dataclasses.is_dataclass(part) else ()
    return [
        *(one for one in hints.values() if get_origin(one) is not ClassVar),
        *(one.default for one in fields if _is_of_pydantic(one.default)),
    ]


def _has_fields(part: object) -> bool:
    return isinstance(part, type) and (
        dataclasses.is_dataclass(part)
        or issubclass(part, msgspec.Struct | dict | tuple)  # a TypedDict or a NamedTuple
    )


def _is_of_pydantic(part: object) -> bool:
    """Return whether msgspec would refuse a part of a type, or skip its validation."""
    return (
        hasattr(part, "__get_pydantic_core_schema__")
        or hasattr(part, "__pydantic_validator__")
        or type(part).__module__.startswith(_PYDANTIC_PACKAGES)
    )


def _is_unknown_class(part: object) -> bool:
    """Msgspec accepts such a class in a type, and then refuses each payload."""
    return (
        isinstance(part, type)
        and part not in {object, msgspec.UnsetType}
        and isinstance(msgspec.inspect.type_info(part), msgspec.inspect.CustomType)
    )
