"""Encodes the payload that a program publishes, or sends as a command."""

from collections.abc import Iterator
from contextlib import suppress
from enum import Enum
from typing import Final

from broker_ext.values.codecs import to_json, to_undeclared_json
from broker_ext.values.containers import with_items

JSON: Final = "application/json"


def encode_payload(value: object) -> tuple[bytes, str | None]:
    """Return a payload and its Content Type. Only text and bytes are not encoded as JSON.

    Raises TypeError or ValueError.
    """
    if isinstance(value, str):
        return value.encode(), None
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value), None
    if value is None:  # a forgotten ``return`` must not delete a retained message
        raise TypeError('payload must not be None: for an empty payload, pass ""')
    if isinstance(value, Enum) and isinstance(value.value, str):
        return value.value.encode(), None
    payload = to_json(value)
    if payload == b"null" and hasattr(value, "__float__"):
        raise ValueError("payload must be a finite number, because JSON has no NaN or infinity")
    return payload, JSON


def undeclared_forms(value: object) -> Iterator[bytes]:
    """Yield a value as a journal of release 3.0.0 has it, if the value can be in such a journal.

    There, an enum has quotes, a set is unsorted, and a dataclass may lack its aliases.
    """
    if not isinstance(value, str | bytes | bytearray | memoryview):
        with suppress(TypeError, ValueError):
            yield to_json(value)
            yield to_undeclared_json(value)


def with_sorted_sets(value: object) -> object:
    """Return an equal value whose JSON is the same in each process.

    The libraries could sort only together with the keys of dicts, whose order the program chooses.
    """
    if isinstance(value, set | frozenset) and value:  # a Struct may omit an empty set
        kind = _SortedSet if isinstance(value, set) else _SortedFrozenSet
        return kind(map(with_sorted_sets, value))
    return with_items(value, with_sorted_sets)


def _place(item: object) -> tuple[float, bytes]:
    return (item, b"") if isinstance(item, int | float) else (0, to_json(item))


class _SortedSet(set[object]):
    """pydantic applies the declarations of a field only if its value is still a set."""

    def __iter__(self) -> Iterator[object]:
        return iter(sorted(super().__iter__(), key=_place))


class _SortedFrozenSet(frozenset[object]):
    def __iter__(self) -> Iterator[object]:
        return iter(sorted(super().__iter__(), key=_place))
