"""Encodes the payload that a program publishes, or sends as a command."""

import math
from collections.abc import Mapping
from decimal import Decimal
from numbers import Integral, Real
from typing import Final

import msgspec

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
    if isinstance(value, float | Decimal) and not math.isfinite(value):
        raise ValueError("payload must be a finite number, because JSON has no NaN or infinity")
    # msgspec would take a dataclass of pydantic for an ordinary one, and ignore its aliases.
    return _encode(_convert(value) if _is_model(value) else value), JSON


def _is_model(value: object) -> bool:
    return hasattr(type(value), "__pydantic_serializer__")


def _convert(value: object) -> object:
    """Replace a value that msgspec does not know, such as a model or a number of NumPy."""
    if _is_model(value):
        serializer = type(value).__pydantic_serializer__  # type: ignore[attr-defined]
        return msgspec.Raw(serializer.to_json(value, by_alias=True))  # as the model reads it
    if isinstance(value, Integral):
        return int(value)
    if isinstance(value, Real):
        return float(value)
    if isinstance(value, Mapping):
        return dict(value)
    raise TypeError(
        f"payload must be text, bytes or a value for JSON, which {type(value).__name__} is not"
    )


_encode: Final = msgspec.json.Encoder(enc_hook=_convert, decimal_format="number").encode
