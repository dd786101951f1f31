"""Takes the type of a payload apart, to find out what the type declares."""

import dataclasses
from annotationlib import Format, ForwardRef
from collections.abc import Iterator, Sequence
from typing import (
    Annotated,
    Any,
    ClassVar,
    Final,
    Literal,
    NewType,
    TypeAliasType,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec

_PYDANTIC_PACKAGES: Final = frozenset({"pydantic", "annotated_types"})
_CHECK_MODULES: Final = frozenset(
    {"annotated_types", "pydantic.functional_validators", "pydantic._internal._fields"}
)
"""Where the base classes of limits and validators are defined."""


def members_of(kind: Any) -> Iterator[Any]:
    """Yield the alternatives of a union, or else the type, without aliases and constraints."""
    origin = get_origin(kind)
    if isinstance(kind, TypeAliasType):
        yield from members_of(kind.__value__)
    elif isinstance(origin, TypeAliasType):
        given = dict(zip(origin.__type_params__, get_args(kind), strict=False))
        for one in members_of(origin):
            yield from (
                members_of(given[one]) if isinstance(one, TypeVar) and one in given else [one]
            )
    elif isinstance(kind, NewType):
        yield from members_of(kind.__supertype__)
    elif origin is Annotated:
        yield from members_of(get_args(kind)[0])
    elif origin is Union:
        for one in get_args(kind):
            yield from members_of(one)
    else:
        yield kind


def parts_of(kind: Any, *, enters_dataclasses: bool = True) -> list[Any]:
    """Return a type, and the types and declarations in it, except those in pydantic's models.

    What cannot be evaluated is a ``ForwardRef``.
    """
    parts = [kind]
    for part in parts:  # the list grows, and a type may contain itself
        if enters_dataclasses or not (isinstance(part, type) and dataclasses.is_dataclass(part)):
            parts += [one for one in _inner_parts(part) if one not in parts]
    return parts


def _inner_parts(part: Any) -> list[Any]:
    if isinstance(part, TypeAliasType):
        return [part.__value__]
    if isinstance(part, NewType):
        return [part.__supertype__]
    if (origin := get_origin(part)) is Annotated:
        kind, *notes = get_args(part)
        known = msgspec.Meta, ForwardRef
        return [kind, *(one for one in notes if isinstance(one, known) or is_of_pydantic(one))]
    if origin and origin is not Literal:
        is_generic = isinstance(origin, TypeAliasType) or has_fields(origin)
        return [*get_args(part), origin] if is_generic else list(get_args(part))
    return _class_parts(part) if has_fields(part) and not is_model(part) else []


def _class_parts(kind: type) -> list[Any]:
    hints = get_type_hints(kind, include_extras=True, format=Format.FORWARDREF)
    return [
        *(one for one in hints.values() if get_origin(one) is not ClassVar),
        *(one for base in generic_bases(kind) for one in get_args(base)),
        *attributes_of(kind),
    ]


def attributes_of(kind: type) -> list[Any]:
    """Return what a class declares outside its annotations, such as a validator or a Field()."""
    attributes = [one for base in kind.__mro__ for one in vars(base).values()]
    defaults = [one.default for one in fields_of(kind)]
    return list(filter(_is_pydantic_object, attributes + defaults))


def generic_bases(kind: type) -> list[Any]:
    """Return the base classes that have fields and arguments, such as ``Envelope[Door]``."""
    bases = (one for base in kind.__mro__ for one in vars(base).get("__orig_bases__", ()))
    return [one for one in bases if has_fields(get_origin(one))]


def fields_of(kind: Any) -> Sequence[Any]:
    """Return the fields of a dataclass or of a class of attrs, which msgspec treats alike."""
    if not isinstance(kind, type):
        return ()
    if dataclasses.is_dataclass(kind):
        return dataclasses.fields(kind)
    return getattr(kind, "__attrs_attrs__", ())


def has_fields(part: object) -> bool:
    """Return whether msgspec takes the annotations of a class for its fields."""
    return isinstance(part, type) and (
        dataclasses.is_dataclass(part)
        or hasattr(part, "__attrs_attrs__")
        or issubclass(part, msgspec.Struct | dict | tuple)  # a TypedDict or a NamedTuple
    )


def is_model(part: object) -> bool:
    """Return whether a class has its own serializer from pydantic, and so decides its JSON."""
    if dataclasses.is_dataclass(part):  # a plain subclass inherits a serializer without its fields
        return isinstance(part, type) and "__pydantic_serializer__" in vars(part)
    return isinstance(part, type) and hasattr(part, "__pydantic_serializer__")


def is_of_pydantic(part: object) -> bool:
    """Return whether msgspec would refuse a part of a type, or ignore what the part declares."""
    return (
        hasattr(part, "__get_pydantic_core_schema__")
        or hasattr(part, "__pydantic_config__")
        or _is_pydantic_object(part)
    )


def declares_for_pydantic(parts: list[Any]) -> bool:
    """Return whether a type needs pydantic. A model needs no help to write its own JSON."""
    return any(is_of_pydantic(part) and not is_model(part) for part in parts)


def declares_more_than_checks(parts: list[Any]) -> bool:
    """Return whether a type may need pydantic for writing."""
    return declares_for_pydantic([one for one in parts if not _is_check(one)])


def _is_check(part: Any) -> bool:
    """Return whether a part is a limit or a validator of pydantic, which only reading applies."""
    if not _is_pydantic_object(part):
        return False
    if hasattr(part, "serialization_alias"):  # a Field()
        return not (part.serialization_alias or part.exclude or getattr(part, "exclude_if", None))
    if hasattr(part, "decorator_info"):  # a decorated method
        return "Validator" in type(part.decorator_info).__name__
    return any(base.__module__ in _CHECK_MODULES for base in type(part).__mro__)


def _is_pydantic_object(part: object) -> bool:
    kind = type(part)
    package = str(kind.__module__).partition(".")[0]
    return package in _PYDANTIC_PACKAGES and not isinstance(part, type) and not is_model(kind)
