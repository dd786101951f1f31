"""Tries each way to hide a field on the installed pydantic. Importing this imports pydantic."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, Any, Final

import pydantic

_HIDDEN: Final = "hidden"


@dataclass
class _Excluded:
    pin: Annotated[str, pydantic.Field(exclude=True)] = _HIDDEN


@dataclass
class _ExcludedIf:
    pin: Annotated[str, pydantic.Field(exclude_if=bool)] = _HIDDEN


@dataclass
class _Replaced:
    pin: Annotated[str, pydantic.PlainSerializer(str.isdigit)] = _HIDDEN


@dataclass
class _Masked:
    pin: str = _HIDDEN

    @pydantic.field_serializer("pin")
    def _mask(self, _: str) -> str:
        return ""


@dataclass
class _WithSecret:
    pin: pydantic.SecretStr
    number: Annotated[int, pydantic.Field(serialization_alias="n")] = 0


def check_writing(writer_of: Callable[[Any], Callable[[object], bytes]]) -> None:
    """Raise TypeError if a hidden field is written, or if a secret is not refused."""
    hiding = _Excluded(), _ExcludedIf(), _Replaced(), _Masked()
    is_safe = not any(_HIDDEN.encode() in writer_of(type(one))(one) for one in hiding)
    with suppress(TypeError):
        writer_of(_WithSecret)(_WithSecret(pydantic.SecretStr(_HIDDEN)))
        is_safe = False
    if not is_safe:
        raise TypeError(
            f"pydantic {pydantic.VERSION} could reveal the hidden fields of a payload that is no "
            "model. Publish a model, upgrade amqtt-durable, or install an older pydantic"
        )
