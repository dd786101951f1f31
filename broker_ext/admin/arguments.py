"""Validates the JSON arguments of an admin request against the operation's signature.

Client ids and topics can be plain JSON strings, because MQTT requires them to be UTF-8.
"""

import inspect
import json
from collections.abc import Awaitable, Callable
from functools import cache
from typing import Annotated, Any, Final, get_type_hints

import msgspec
import msgspec.inspect

from broker_ext.admin.errors import OperationRefused

type Operation = Callable[..., Awaitable[Any]]
"""``async def name(broker, *, argument: str = "") -> Answer``. Its annotations are the schema of
the request and of the response."""

PAGE_MAX: Final = 1000
"""The most rows in one response."""

NUMBER_MAX: Final = (1 << 63) - 1

Unsigned = Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX)]
"""What an ``int`` argument accepts: the range of the store's numbers."""

NAME_SHOWN_MAX: Final = 100
_KINDS: Final[dict[type, str]] = {
    msgspec.inspect.StrType: "text",
    msgspec.inspect.IntType: "a whole number",
    msgspec.inspect.FloatType: "a number",
    msgspec.inspect.BoolType: "true or false",
    msgspec.inspect.NoneType: "null",
}


def name_of(text: str) -> bytes:
    """Encode a client id, topic or other name as UTF-8. Raises OperationRefused."""
    try:
        return text.encode()
    except UnicodeEncodeError:  # a surrogate, from undecodable bytes on the command line
        raise OperationRefused(400, "names must be valid UTF-8") from None


def number_of(text: str) -> int:
    """Parse a number in a page token. Raises OperationRefused."""
    if not (text.isascii() and text.isdecimal() and len(text) <= len(str(NUMBER_MAX))):
        raise OperationRefused(400, "'after' must be the 'next' of the previous page")
    return min(int(text), NUMBER_MAX)


@cache
def arguments_type(operation: Operation) -> type[msgspec.Struct]:
    """Build the type of an operation's request body from its keyword-only parameters."""
    hints = get_type_hints(operation, include_extras=True)
    fields: list[tuple[str, Any, object]] = [
        (
            name,
            Unsigned if hints[name] is int else hints[name],
            msgspec.NODEFAULT if parameter.default is parameter.empty else parameter.default,
        )
        for name, parameter in inspect.signature(operation).parameters.items()
        if parameter.kind is parameter.KEYWORD_ONLY
    ]
    name = f"{operation.__name__}_arguments"
    return msgspec.defstruct(
        name, fields, kw_only=True, forbid_unknown_fields=True, omit_defaults=True
    )


def read_arguments(schema: type[msgspec.Struct], body: bytes) -> dict[str, Any]:
    """Decode a JSON or empty request body into keyword arguments. Raises OperationRefused."""
    try:
        # json.loads accepts a BOM and UTF-16, which Windows tools send; msgspec's parser does not.
        parsed = json.loads(body or b"{}")
        given: dict[str, Any] = msgspec.to_builtins(msgspec.convert(parsed, schema))
    except msgspec.ValidationError:
        raise OperationRefused(400, _mistake(schema, parsed)) from None
    except ValueError, RecursionError:
        raise OperationRefused(400, "the arguments are not JSON") from None
    return given


def _mistake(schema: type[msgspec.Struct], parsed: object) -> str:
    """Say in plain words why msgspec has refused the arguments."""
    if not isinstance(parsed, dict):
        return "the arguments must be a JSON object"
    fields = {field.name: field for field in msgspec.structs.fields(schema)}
    for name, value in parsed.items():
        if name not in fields:
            return f"there is no argument {name[:NAME_SHOWN_MAX]!r}"
        try:
            msgspec.convert(value, fields[name].type)
        except msgspec.ValidationError:
            return f"{name!r} must be {_described(msgspec.inspect.type_info(fields[name].type))}"
    missing = [name for name, field in fields.items() if field.required and name not in parsed]
    return f"{' and '.join(map(repr, missing))} must be given"


def _described(kind: msgspec.inspect.Type) -> str:
    """Describe the values that an argument accepts."""
    match kind:
        case msgspec.inspect.IntType(ge=int(lowest), le=int(highest)):
            return f"a whole number from {lowest:,} to {highest:,}"
        case msgspec.inspect.LiteralType(values):
            return " or ".join(map(json.dumps, values))
        case msgspec.inspect.UnionType(types):
            return ", or ".join(map(_described, types))
        case msgspec.inspect.TupleType(item_types):
            return f"a list of {' and '.join(map(_described, item_types))}"
        case msgspec.inspect.CollectionType(item_type, max_length=longest):
            limit = f" of up to {longest:,} items" if longest else ""
            return f"a list{limit}, with each item {_described(item_type)}"
    return _KINDS.get(type(kind), "as /openapi.json describes it")
