"""Replaces the items of a value that is about to be written as JSON. The value stays unchanged."""

import copy
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from decimal import Decimal
from functools import lru_cache
from operator import is_
from types import NoneType
from typing import Any, Final
from uuid import UUID

import msgspec

from broker_ext.values.type_parts import fields_of

CLASSES_MAX: Final = 1024
"""For how many classes the fields and the writer are remembered."""
_SIMPLE: Final = frozenset({str, int, float, bool, NoneType, bytes, datetime, Decimal, UUID})
"""The usual items, which need no replacement."""


def with_items(value: Any, replace: Callable[[Any], object]) -> object:
    """Apply a function to the items or fields of a value. Copies the value if an item changes.

    A set then becomes a list.
    """
    if isinstance(value, (dict, Mapping)):
        items = _replaced(value.values(), replace)
        return value if items is None else dict(zip(value, items, strict=True))
    if isinstance(value, (list, set, frozenset)):
        return _replaced(value, replace) or value
    if isinstance(value, tuple):
        items = _replaced(value, replace)
        return value if items is None else getattr(value, "_make", tuple)(items)
    names = _field_names(value.__class__)
    if (items := _replaced([getattr(value, name, None) for name in names], replace)) is None:
        return value
    value = copy.copy(value)
    assign = (
        msgspec.structs.force_setattr if isinstance(value, msgspec.Struct) else object.__setattr__
    )
    for name, item in zip(names, items, strict=True):
        if item is not None:
            assign(value, name, item)
    return value


def _replaced(items: Iterable[object], replace: Callable[[Any], object]) -> list[object] | None:
    if _SIMPLE.issuperset(map(type, items)):
        return None
    old = list(items)
    new = [one if type(one) in _SIMPLE else replace(one) for one in old]
    return None if all(map(is_, old, new, strict=True)) else new


@lru_cache(CLASSES_MAX)
def _field_names(kind: Any) -> list[str]:
    if issubclass(kind, msgspec.Struct):
        return list(kind.__struct_fields__)
    if hasattr(kind, "__pydantic_fields_set__"):  # a BaseModel
        return [*kind.__pydantic_fields__, "__pydantic_extra__"]
    return [field.name for field in fields_of(kind)]
