"""Reads a payload that may be a single value, such as ``+21.5``, ``True`` or ``ON``.

Devices print such a value as text, and only a structure is JSON. The libraries read JSON. So the
text is spelled as JSON in each way that the declared type allows, and the first spelling that fits
gives the value. A number therefore comes before text, and the type's limits and validators apply.
"""

import math
import re
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from decimal import Decimal, InvalidOperation
from enum import Enum
from functools import partial
from types import NoneType
from typing import Any, Final, Literal, get_args, get_origin

import msgspec

from broker_ext.values.codecs import TypeReader
from broker_ext.values.msgspec_codec import PADDING, MsgspecReader
from broker_ext.values.type_parts import has_fields

_NUMBER: Final = re.compile(rb"(?:\+|(-))?(?=\.?\d)0*+(\d*+)(?:(\.\d++)|\.)?([eE][+-]?\d++)?")
_NUMBERS: Final = frozenset({int, float, Decimal})
_NUMBER_EXPECTED: Final = "expected a finite number, such as 21.5 or -3"


def is_structure(member: Any) -> bool:
    """Return whether a member of a union is read only from JSON."""
    kind = get_origin(member) or member
    if kind in {Any, object, msgspec.Raw} or has_fields(kind):
        return True
    if not isinstance(kind, type) or issubclass(kind, str | Enum):
        return False
    return issubclass(kind, Collection) or hasattr(kind, "__pydantic_fields__")


def value_types(members: list[Any]) -> set[Any]:
    """Return the members of a union, with the types of its values for a Literal or an enum."""
    found = set()
    for member in members:
        if get_origin(member) is Literal:
            values = get_args(member)
        elif isinstance(member, type) and issubclass(member, Enum):
            values = tuple(member)
        else:
            found.add(get_origin(member) or member)
            continue
        found |= {type(one.value if isinstance(one, Enum) else one) for one in values}
    return found


class SingleValueReader:
    """Reads a type of which at least one member is no structure.

    members: the alternatives of the type.
    """

    def __init__(self, reader: TypeReader, members: list[Any]) -> None:
        self._read_json = reader.read_json
        self._types = value_types(members)
        self._is_text = self._types <= {str, NoneType}
        self._takes_any_text = str in members
        self._has_number = not _NUMBERS.isdisjoint(self._types)
        self._is_plain_number = isinstance(reader, MsgspecReader) and all(
            one in {*_NUMBERS, NoneType} for one in members
        )
        self.read = self._read
        """Returns the value of a payload. Raises ValueError."""
        if isinstance(reader, MsgspecReader):
            self._read_strictly = reader.read_strictly
            if self._types <= {int, float, bool, NoneType}:
                self.read = self._read_quickly
            elif str in self._types:
                self._read_json = partial(self._read_words_first, reader.read_json)

    def _read_words_first(self, read_json: Callable[[bytes], object], json: bytes) -> object:
        """Msgspec would convert ``"nan"`` to a number, even if the type has that word."""
        if json.startswith(b'"'):
            with suppress(msgspec.DecodeError):
                return self._read_strictly(json)
        return read_json(json)

    def _read_quickly(self, payload: bytes) -> object:
        """Most numbers are valid JSON, which has no NaN or infinity."""
        try:
            return self._read_strictly(payload)
        except msgspec.DecodeError:
            return self._read(payload)

    def _read(self, payload: bytes) -> object:
        text = payload.strip(PADDING)
        word = text[1:-1] if len(text) > 1 and text[0] == text[-1] == ord('"') else text
        number = _NUMBER.fullmatch(word)
        reasons = []
        for json in self._spellings(payload, text, word, number):
            try:
                value = self._read_json(json)
            except ValueError as error:
                reasons.append(str(error))
                continue
            if type(value) not in _NUMBERS or _is_reading(value, word, is_number=bool(number)):
                return value
            reasons.append(_NUMBER_EXPECTED)
        if number or not self._has_number or text.startswith((b"{", b"[")):
            raise ValueError(reasons[0])
        if self._is_plain_number or reasons[0] == _NUMBER_EXPECTED:
            raise ValueError(_NUMBER_EXPECTED)
        raise ValueError(f"{_NUMBER_EXPECTED}, or another value of the type: {reasons[0]}")

    def _spellings(
        self, payload: bytes, text: bytes, word: bytes, number: re.Match[bytes] | None
    ) -> Iterator[bytes]:
        """Yield the JSON that a payload may stand for, the most specific first.

        text: the payload without its padding.
        word: the text without its quotes.
        """
        types = self._types
        if self._is_text:
            yield _quoted(payload)
            if self._takes_any_text:
                return
        elif text.startswith((b"{", b"[", b'"')) or (text == b"null" and NoneType in types):
            yield text
        elif text.lower() in {b"true", b"false"} and (bool in types or not self._has_number):
            yield text.lower()  # pydantic would take true for the number 1
        if number and not self._is_text:
            sign, whole, fraction, exponent = number.groups(b"")
            digits = sign + (whole or b"0") + fraction + exponent
            if types <= {Decimal, NoneType}:  # pydantic reads a bare number through a float
                yield _quoted(digits)
            yield digits
        if self._takes_any_text:
            yield _quoted(payload)
        elif types.isdisjoint({bytes, bytearray}):  # which would take a word for base64
            yield _quoted(word)
        else:
            yield text


def _quoted(text: bytes) -> bytes:
    return msgspec.json.encode(text.decode())


def _is_reading(value: Any, word: bytes, *, is_number: bool) -> bool:
    """Return False for ``nan``, ``1e999``, ``21_5`` or Arabic digits, which the libraries accept.

    Other text has become a number through the type's own validator.
    """
    if not (value.is_finite() if isinstance(value, Decimal) else abs(value) < math.inf):
        return False
    try:
        return is_number or not Decimal(word.decode()).is_finite()
    except InvalidOperation:
        return True
