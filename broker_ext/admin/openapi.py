"""The OpenAPI 3.1 document, generated from the types of the operations."""

import inspect
from collections.abc import Mapping
from typing import Any, get_type_hints

import msgspec

from broker_ext.admin.arguments import arguments_type
from broker_ext.admin.declaration import Declaration
from broker_ext.admin.responses import Failed

type Schema = dict[str, Any]


def description(operations: Mapping[str, Declaration], version: str) -> dict[str, Any]:
    """Describe each operation as a POST below ``/api/``."""
    names = sorted(operations)
    (failed, *results), schemas = msgspec.json.schema_components(
        [Failed, *(get_type_hints(operations[name].run)["return"] for name in names)],
        ref_template="#/components/schemas/{name}",
    )
    return {
        "openapi": "3.1.0",
        "info": {"title": "amqtt-durable", "version": version},
        "security": [{"token": []}],
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "schemas": schemas,
        },
        "paths": {
            f"/api/{name}": {"post": _operation(name, operations[name], result, failed)}
            for name, result in zip(names, results, strict=True)
        },
    }


def _operation(name: str, declared: Declaration, result: Schema, failed: Schema) -> dict[str, Any]:
    summary, _, more = inspect.cleandoc(declared.run.__doc__ or "").partition("\n\n")
    (arguments,) = msgspec.json.schema(arguments_type(declared.run))["$defs"].values()
    succeeded = {"type": "object", "properties": {"result": result}, "required": ["result"]}
    return {
        "operationId": name,
        "summary": " ".join(summary.split()),
        "description": more,
        "requestBody": {"required": bool(arguments["required"]), "content": _json(arguments)},
        "responses": {
            "200": {"description": "Success", "content": _json(succeeded)},
            "default": {"description": "Failure", "content": _json(failed)},
        },
    }


def _json(schema: Schema) -> dict[str, Any]:
    return {"application/json": {"schema": schema}}
