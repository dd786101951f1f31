"""Refuses to publish a class whose annotations may hide a declaration, such as ``exclude=True``.

A name that is imported under ``TYPE_CHECKING`` does not exist at run time. Linters move many
harmless imports there, such as ``datetime``, and their classes must still be published. So such a
name is looked up through its import statement. No module of the program is imported for that.
"""

import ast
import dataclasses
import inspect
import sys
from annotationlib import Format, ForwardRef, get_annotations
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from importlib.util import resolve_name
from types import ModuleType
from typing import Any, Final, get_type_hints

from broker_ext.values.type_parts import (
    attributes_of,
    declares_more_than_checks,
    has_fields,
    parts_of,
)

_VALUE_MODULES: Final = frozenset({"fractions", "ipaddress", "zoneinfo"})
"""The modules of the standard library that have types of values, and may not be imported yet."""


def resolved_parts(kind: type) -> list[Any]:
    """Return the parts of a class that is published. Raises TypeError or NameError."""
    try:
        parts = parts_of(kind)
    except (SyntaxError, TypeError, AttributeError) as error:
        texts = (get_annotations(base, format=Format.STRING).values() for base in kind.__mro__)
        if declares_more_than_checks(attributes_of(kind)) or any(
            "Annotated[" in text for of_base in texts for text in of_base
        ):
            raise TypeError(
                f"payload has the class {kind.__qualname__}, with an annotation that is no type: "
                f"{error}"
            ) from None
        return []
    # An inner dataclass is checked with its value, but the value of a TypedDict is a plain dict.
    for part in kind, *(one for one in parts if isinstance(one, type) and issubclass(one, dict)):
        _check_fields(part)
    return parts


def _check_fields(kind: type) -> None:
    """Raise TypeError unless each field is resolved, or is known to say nothing about writing."""
    for name, hint in _hints(kind, {}).items():
        parts = parts_of(hint, enters_dataclasses=False)
        if _is_unresolved(parts):
            found = parts_of(_hints(kind, _imported(kind))[name], enters_dataclasses=False)
            if _is_unresolved(found) or declares_more_than_checks(found):
                raise TypeError(
                    f"payload has the class {kind.__qualname__}, whose field {name!r} may be "
                    "excluded or renamed by an annotation that cannot be evaluated. Define its "
                    "names in the module, and do not import them under TYPE_CHECKING"
                )


def _is_unresolved(parts: list[Any]) -> bool:
    return any(isinstance(part, ForwardRef) for part in parts)


def _hints(kind: type, names: dict[str, object]) -> dict[str, Any]:
    if not has_fields(kind):
        return {}
    hints = get_type_hints(kind, None, names or None, True, format=Format.FORWARDREF)
    if dataclasses.is_dataclass(kind):  # its other annotations are never written
        return {one.name: hints[one.name] for one in dataclasses.fields(kind)}
    return hints


def _imported(kind: type) -> dict[str, object]:
    """Return the names that only a type checker knows in the modules of a class and its bases."""
    names: dict[str, object] = {}
    for base in reversed(kind.__mro__):
        with suppress(KeyError, OSError, TypeError):  # the module has no source
            module = sys.modules[base.__module__]
            names |= {name: one for name, one in _imports(module) if name not in vars(module)}
        names |= {name: one for name, one in vars(base).items() if isinstance(one, type)}
    return names | {kind.__name__: kind}


def _imports(module: ModuleType) -> Iterator[tuple[str, object]]:
    for node in ast.walk(ast.parse(inspect.getsource(module))):
        for alias in node.names if isinstance(node, ast.Import | ast.ImportFrom) else ():
            with suppress(ImportError, KeyError, AttributeError):  # the name stays unknown
                if isinstance(node, ast.ImportFrom):
                    path = resolve_name("." * node.level + (node.module or ""), module.__package__)
                    yield alias.asname or alias.name, getattr(_module(path), alias.name)
                else:
                    path = alias.name if alias.asname else alias.name.partition(".")[0]
                    yield alias.asname or path, _module(path)


def _module(path: str) -> ModuleType:
    return import_module(path) if path in _VALUE_MODULES else sys.modules[path]
