"""Reads JSON with msgspec."""

from collections.abc import Callable, Iterator
from typing import Any, Final, get_origin

import msgspec
from msgspec import inspect

from broker_ext.values.type_parts import fields_of

PADDING: Final = b"\0\t\n\r "
"""What devices send around a value: the end of a line, or of a C string."""

_untyped: Final = msgspec.json.Decoder(float_hook=msgspec.Raw).decode
"""Keeps the digits of each number."""


class MsgspecReader:
    """Reads one type. Raises TypeError or NameError if msgspec cannot do so.

    read_json: returns the value of JSON. Raises ValueError.
    read_strictly: the same without any conversion, and with msgspec's own error.
    """

    def __init__(self, kind: Any, parts: list[Any]) -> None:
        if unknown := next(filter(_is_unknown_class, parts), None):
            raise TypeError(
                f"{unknown.__qualname__} is no dataclass, TypedDict, Struct or model. For a format "
                "other than JSON, pass a function that takes the bytes"
            )
        self._kind = kind
        decode: Callable[[bytes], object] = msgspec.json.Decoder(kind, strict=False).decode
        self.read_strictly: Callable[[bytes], object] = msgspec.json.Decoder(kind).decode
        if any(not field.init for part in parts for field in fields_of(part)):
            _check_defaults(parts)
            decode = _ignoring_computed_fields(kind, decode)
        self.read_json = _explaining(decode)

    def read_bytes(self, payload: bytes) -> object:
        """Return the value of a type that is bytes. Raises ValueError."""
        return msgspec.convert(payload, self._kind)


def _explaining(decode: Callable[[bytes], object]) -> Callable[[bytes], object]:
    def read_json(payload: bytes) -> object:
        try:
            return decode(payload.rstrip(PADDING))
        except msgspec.ValidationError as error:
            if isinstance(error.__cause__, TypeError):  # a bug in the class's __post_init__
                raise error.__cause__ from None
            raise
        except msgspec.DecodeError as error:  # for n/a, msgspec says that the data was truncated
            text = str(error).removeprefix("JSON is malformed: ")
            raise ValueError(f"the payload is not JSON: {text}") from None

    return read_json


def _is_unknown_class(part: object) -> bool:
    """Msgspec accepts such a class in a type, and then refuses each payload."""
    return (
        isinstance(part, type)
        and part not in {object, msgspec.UnsetType}
        and isinstance(inspect.type_info(part), inspect.CustomType)
    )


# Msgspec does not call ``__init__``, and would take a field with ``init=False`` from the payload.


def _computed_names(kind: Any) -> list[str]:
    return [field.name for field in fields_of(get_origin(kind) or kind) if not field.init]


def _check_defaults(parts: list[Any]) -> None:
    for part in filter(fields_of, parts):
        info = inspect.type_info(part)
        assert isinstance(info, inspect.DataclassType)
        for field in info.fields:
            if field.required and field.name in _computed_names(part):
                raise TypeError(
                    f"{part.__qualname__}.{field.name} has init=False, so give it a default"
                )


def _ignoring_computed_fields(
    kind: Any, decode: Callable[[bytes], object]
) -> Callable[[bytes], object]:
    info = inspect.type_info(kind)

    def decode_the_rest(payload: bytes) -> object:
        _remove_computed(info, data := _untyped(payload))
        return decode(msgspec.json.encode(data))

    return decode_the_rest


def _remove_computed(info: inspect.Type, data: object) -> None:
    if isinstance(info, inspect.DataclassType) and isinstance(data, dict):
        for name in _computed_names(info.cls):
            data.pop(name, None)
    if isinstance(data, dict | list):
        for inner, item in _typed_items(info, data):
            _remove_computed(inner, item)


def _typed_items(info: inspect.Type, data: Any) -> Iterator[tuple[inspect.Type, object]]:
    """Yield the items of a JSON object or array, each with the type that will be read from it."""
    match info, data:
        case inspect.Metadata(type=inner), _:
            yield inner, data
        case inspect.UnionType(types=members), _:
            yield from ((one, data) for one in members)
        case inspect.CollectionType(item_type=inner), list():
            yield from ((inner, one) for one in data)
        case inspect.TupleType(item_types=types), list():
            yield from zip(types, data, strict=False)
        case inspect.DictType(value_type=inner) | inspect.FrozenDictType(value_type=inner), dict():
            yield from ((inner, one) for one in data.values())
        case inspect.StructType(tag=str() | int() as tag, tag_field=name), dict() if (
            data.get(name, tag) != tag
        ):
            pass  # another member of a union
        case inspect.StructType(tag=str() | int() as tag, fields=fields), [first, *rest]:
            if first == tag:
                yield from zip((one.type for one in fields), rest, strict=False)
        case object(fields=fields), dict():
            yield from ((one.type, data.get(one.encode_name)) for one in fields)
        case object(fields=fields), list():
            yield from zip((one.type for one in fields), data, strict=False)
