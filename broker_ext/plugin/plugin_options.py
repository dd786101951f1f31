"""Prepares the options of other plugins for amqtt's parser, which evaluates their ``Config``.

An annotation may name a class that only a type checker imports. Such an option is not checked.
"""

from annotationlib import Format, ForwardRef
from collections.abc import Callable, Iterator, Mapping
from dataclasses import field, fields, make_dataclass
from typing import Any, get_args, get_origin, get_type_hints

from broker_ext.config.validation import with_dicts


def declared_types(config: type) -> dict[str, Any]:
    """Return the annotation of each option. A name that is not defined becomes a ForwardRef."""
    return get_type_hints(config, format=Format.FORWARDREF)


def parse_options(
    config: type, given: Mapping[str, Any], parse: Callable[[type, Mapping[str, Any]], object]
) -> object:
    """Return an instance of a plugin's ``Config``. Raises what ``parse`` raises.

    parse: amqtt's parser, which needs a dict for each option that is declared as a mapping. Any
        other option may be a live mapping of the program, and is not copied.
    """
    kinds = declared_types(config)
    given = {
        name: with_dicts(value) if {dict, Mapping} & _origins(kinds.get(name)) else value
        for name, value in given.items()
    }
    undefined = {name for name, kind in kinds.items() if ForwardRef in _origins(kind)}
    if not undefined:
        return parse(config, given)
    options = [
        (
            one.name,
            Any if one.name in undefined else kinds[one.name],
            field(default=one.default, default_factory=one.default_factory),
        )
        for one in fields(config)
        if one.init
    ]
    return config(**vars(parse(make_dataclass(config.__name__, options, kw_only=True), given)))


def _origins(kind: object) -> set[object]:
    """Return the classes in an annotation, such as dict, str and int for ``dict[str, int]``."""

    def walk(part: object) -> Iterator[object]:
        origin = get_origin(part) or part
        yield origin if isinstance(origin, type) else type(origin)
        for argument in part if isinstance(part, list) else get_args(part):  # a Callable has a list
            yield from walk(argument)

    return set(walk(kind))
