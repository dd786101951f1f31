"""Reads and writes JSON with pydantic. Importing this module imports pydantic, which is optional.

A model decides its own JSON. Any other class must keep the JSON that it has with msgspec, even if
one field uses pydantic. But pydantic takes ``bytes`` for text, writes a ``Decimal`` in quotes, and
writes a secret as asterisks. Its options cannot correct that: its base64 has another alphabet, and
would decode ``Base64Bytes`` twice. So this module changes those nodes of the type's core schema.
"""

from collections.abc import Callable
from dataclasses import MISSING
from decimal import Decimal
from functools import partial
from typing import Any, Final, get_args

import msgspec
import pydantic
from pydantic_core import SchemaSerializer, SchemaValidator, core_schema

from broker_ext.values.msgspec_codec import PADDING
from broker_ext.values.type_parts import fields_of, generic_bases, has_fields, is_model

type _Node = dict[str, Any]

ERRORS_NAMED: Final = 3
"""How many of pydantic's errors the reason of a dead letter has."""
ERRORS_LISTED_MAX: Final = 5000
"""pydantic can list only all errors, at about 1 KB each. Beyond this, the reason has the count."""

_COLLECTIONS: Final = frozenset({"list", "tuple", "set", "frozenset", "dict"})
_BY_VALUE: Final = {
    "bytes": bytes,
    "decimal": Decimal,
    **dict.fromkeys(("any", "is-instance", "model", "dataclass"), object),
}
"""The nodes whose values are written as they would be in a dict, and the class of those values."""
_INNER_NODES: Final = frozenset(
    {"schema", "definitions", "choices", "steps", "fields", "arguments_schema"}
    | {f"{one}_schema" for one in ("items", "keys", "values", "lax", "strict", "json", "python")}
)
"""The keys that lead to other nodes. Other keys may have the program's values, such as defaults."""


class PydanticReader:
    """Reads one type. Raises TypeError or NameError if pydantic cannot do so."""

    def __init__(self, kind: Any, parts: list[Any]) -> None:
        if any(isinstance(part, msgspec.Meta) for part in parts):
            raise TypeError("the type needs pydantic, which would ignore its msgspec.Meta")
        for part in parts:
            if has_fields(part) and not is_model(part):
                _check_bases(part)
                if not hasattr(part, "__post_init__"):
                    _check_defaults(part)
        self._validator = SchemaValidator(_changed(_schema_of(kind), _for_reading))

    def read_json(self, payload: bytes) -> object:
        """Return the value of JSON. Raises ValueError."""
        try:
            return self._validator.validate_json(payload.rstrip(PADDING))
        except pydantic.ValidationError as error:
            reason = _reason(error)
        raise ValueError(reason)  # without the context, which holds all errors

    def read_bytes(self, payload: bytes) -> object:
        """Return the value of a type that is bytes. Raises ValueError."""
        try:
            return self._validator.validate_python(payload)
        except pydantic.ValidationError as error:
            raise ValueError(_reason(error)) from None


def writer_of(
    kind: type, parts: list[Any], by_value: Callable[[object], object]
) -> Callable[[object], bytes] | None:
    """Return the function that writes a class that is no model, or None if the class declares
    nothing about writing. Raises TypeError or NameError.

    by_value: returns the dicts, lists and single values that stand for a value in JSON.
    """
    schema = _schema_of(kind, arbitrary_types_allowed=True)
    if not _declares_writing(schema):
        return None
    for part in parts:
        if not is_model(part):
            _check_defaults(part)
    schema = _changed(schema, partial(_for_writing, by_value))
    to_json = _serializer(kind, SchemaSerializer(schema), schema)

    def write(value: object) -> bytes:
        errors: list[Exception] = []
        json = to_json(value, fallback=by_value, context=errors)
        if errors:
            raise errors[0]
        return json

    return write


def model_writer_of(kind: Any, convert: Callable[[Any], object]) -> Callable[[object], bytes]:
    """Return the function that writes a model.

    convert: replaces a value that pydantic does not know.
    """
    schema = dict(kind.__pydantic_core_schema__)  # this builds a model that has ``defer_build``
    to_json = _serializer(kind, kind.__pydantic_serializer__, schema)
    return partial(to_json, fallback=convert)


def _serializer(kind: type, default: SchemaSerializer, schema: Any) -> Callable[..., bytes]:
    """Return a ``to_json`` that uses the aliases of each class without serialize_by_alias=False.

    pydantic's own default is the opposite, and its argument ``by_alias`` overrides all classes.
    It never warns, because a warning would print the value of a field that has the wrong type.
    """
    configs: list[tuple[object, Any]] = []

    def by_alias(node: _Node, _: _Node) -> _Node:
        if node["type"] not in {"model", "dataclass", "typed-dict"}:
            return node
        config = {"serialize_by_alias": True} | node.get("config", {})
        configs.append((node.get("cls"), config))
        return node | {"config": config}

    schema = _changed(schema, by_alias, enters_models=True)
    if all(one["serialize_by_alias"] for _, one in configs):
        return partial(default.to_json, by_alias=True, warnings=False)
    try:
        serializer = SchemaSerializer(schema, dict(configs).get(kind), _use_prebuilt=False)
    except TypeError:
        raise TypeError(
            f"{kind.__qualname__} uses serialize_by_alias=False, which cannot be sent with "
            f"pydantic {pydantic.VERSION}: install the newest pydantic, or remove that setting"
        ) from None
    return partial(serializer.to_json, warnings=False)


def _declares_writing(schema: Any) -> bool:
    keys: list[str] = []

    def note(node: _Node, config: _Node) -> _Node:
        if not is_model(node.get("cls")):
            keys.extend(key for key, value in (node | config).items() if value)
        return node

    _changed(schema, note)
    return any(key.startswith(("ser_", "serializ", "computed_fields")) for key in keys)


def _schema_of(kind: Any, *, arbitrary_types_allowed: bool = False) -> Any:
    type Payload = kind  # only behind an alias does a dataclass accept a config
    config = pydantic.ConfigDict(arbitrary_types_allowed=arbitrary_types_allowed)
    try:
        adapter = pydantic.TypeAdapter[Any](Payload, config=config)
        adapter.rebuild()  # or an undefined name would fail only with the first message
    except pydantic.PydanticUserError as error:
        raise TypeError(error.message) from None
    return adapter.core_schema


def _check_defaults(kind: Any) -> None:
    """Refuse a field that pydantic would neither set nor write."""
    for field in fields_of(kind):
        if not field.init and field.default is MISSING and field.default_factory is MISSING:
            raise TypeError(
                f"{kind.__qualname__}.{field.name} has init=False, so give it a default"
            )


def _check_bases(kind: type) -> None:
    """Refuse a class whose inherited fields pydantic would leave unchecked."""
    for base in generic_bases(kind):
        if any(one not in getattr(kind, "__parameters__", ()) for one in get_args(base)):
            raise TypeError(
                f"pydantic ignores the arguments of {base}, the base of {kind.__qualname__}. "
                "Pass that base itself, or use a generic model"
            )


def _reason(error: pydantic.ValidationError) -> str:
    if error.error_count() > ERRORS_LISTED_MAX:
        return f"the payload has {error.error_count():,} errors for {error.title}"
    found = error.errors(include_url=False, include_input=False)[:ERRORS_NAMED]
    return "; ".join(
        f"{one['msg']} - at `{'.'.join(map(str, ('$', *one['loc'])))}`" for one in found
    )


def _changed(
    schema: Any,
    change: Callable[[_Node, _Node], Any],
    config: _Node | None = None,
    *,
    enters_models: bool = False,
) -> Any:
    """Return a copy of a schema in which ``change`` has replaced each node outside of models.

    change: takes a node and the config of the class around it.
    enters_models: also replace the nodes inside of models.
    """
    changed = partial(_changed, change=change, enters_models=enters_models)
    if isinstance(schema, list | tuple):
        return type(schema)(changed(one, config=config) for one in schema)
    if not isinstance(schema, dict):
        return schema
    if not isinstance(schema.get("type"), str):  # fields or choices, by their names
        return {name: changed(one, config=config) for name, one in schema.items()}
    config = schema.get("config", config or {})
    if "serialization" in schema:  # the type has its own JSON for this node, as Base64Bytes has
        config = config | {"val_json_bytes": "declared", "ser_json_bytes": "declared"}
    if enters_models or not is_model(schema.get("cls")):
        inner = _INNER_NODES.intersection(schema)
        schema = schema | {key: changed(schema[key], config=config) for key in inner}
    return change(schema, config)


def _for_reading(node: _Node, config: _Node) -> Any:
    if node["type"] in _COLLECTIONS:
        return node | {"fail_fast": True}  # or each bad item would keep its errors in memory
    if node["type"] == "bytes" and "val_json_bytes" not in config:
        ref = node.pop("ref", None)
        from_base64 = partial(msgspec.convert, type=bytes)
        return core_schema.no_info_before_validator_function(from_base64, node, ref=ref)
    return node


def _for_writing(by_value: Callable[[object], object], node: _Node, config: _Node) -> Any:
    kind = node.get("cls", _BY_VALUE.get(node["type"]))
    if declared := node.get("serialization"):
        is_secret = getattr(declared.get("function"), "__name__", "").startswith(
            "_serialize_secret"
        )
        kind = (pydantic.Secret, pydantic.SecretStr, pydantic.SecretBytes) if is_secret else None
    if node["type"] == "bytes" and "ser_json_bytes" in config:
        return node
    if kind is None or not (declared or node["type"] in _BY_VALUE):
        return node
    own_class = kind if node["type"] == "dataclass" and not is_model(kind) else None

    def write(value: object, as_declared: Callable[[object], object], info: Any) -> object:
        # A subclass has further fields. A value of another class belongs to another member.
        if type(value) is own_class or not isinstance(value, kind):
            return as_declared(value)
        try:
            return by_value(value)
        except (TypeError, ValueError) as error:  # a union would swallow the error
            info.context.append(error)
            return None

    serialization = core_schema.wrap_serializer_function_ser_schema(write, info_arg=True)
    return node | {"serialization": serialization}
