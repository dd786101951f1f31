"""Turns the argument ``payload`` into a function that decodes the bytes of a message.

The declared type alone chooses how: bytes stay bytes, a structure is JSON, and a single value is
text (``single_values``). ``codecs`` chooses the library.
"""

import inspect
from collections.abc import Callable
from functools import partial
from types import NoneType
from typing import TYPE_CHECKING, Any, NewType, TypeAliasType, get_origin

from broker_ext.system.signatures import check_function
from broker_ext.values.codecs import reader_of
from broker_ext.values.msgspec_codec import PADDING
from broker_ext.values.single_values import SingleValueReader, is_structure
from broker_ext.values.type_parts import members_of

if TYPE_CHECKING:
    from typing_extensions import TypeForm  # in ``typing`` from Python 3.15 on

type PayloadType[Data] = TypeForm[Data]
"""A class, or an expression such as ``list[Reading]`` or ``Reading | None``."""
type PayloadDecoder[Data = Any] = Callable[[bytes], Data]
"""Returns the value of a payload, and raises ValueError if the payload is bad."""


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
        members = list(members_of(payload))
        decode = _type_decoder(payload, members)
    except (TypeError, NameError) as error:
        raise TypeError(f"payload={payload!r} cannot be decoded: {error}") from None
    if NoneType not in members:
        return decode
    is_verbatim = any(one in {str, bytes, bytearray} for one in members if isinstance(one, type))
    return partial(_none_if_empty, decode, b"" if is_verbatim else PADDING)


def _none_if_empty(decode: PayloadDecoder, padding: bytes, payload: bytes) -> object:
    return decode(payload) if payload.lstrip(padding) else None


def _type_decoder(kind: Any, members: list[Any]) -> PayloadDecoder:
    if kind is bytes:
        return bytes
    if kind is str:
        return bytes.decode
    reader = reader_of(kind)
    present = [one for one in members if one is not NoneType]
    if present in ([bytes], [bytearray]):
        return reader.read_bytes
    if all(map(is_structure, present)):
        return reader.read_json
    return SingleValueReader(reader, members).read
