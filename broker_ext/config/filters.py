"""The ``filters`` section of the options. ``broker_ext.routing.rules`` applies its rules."""

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final

from broker_ext.config.validation import unquoted
from broker_ext.values.amounts import Unit, amount, time_hint
from broker_ext.wire import valid_filter

EXPIRE_AFTER_S_MAX: Final = 10 * 365 * 86_400

_PLACEHOLDER: Final = re.compile(r"\*+|<[\w:]+>|:\w+")
"""A topic level in the style of a web framework's routes, or of file names."""


@dataclass(frozen=True, slots=True)
class FilterRule:
    """The rule for the messages of one topic filter.

    filter: the topic filter.
    expire_after_ms: the age at which a message expires; 0 means never.
    keep_latest: a client that was offline gets only the newest message of each topic.
    """

    filter: bytes
    expire_after_ms: int = 0
    keep_latest: bool = False


def false_wildcard(topic_filter: str) -> str | None:
    """Return the first level that looks like a wildcard, but matches only its own text."""
    return next(filter(_PLACEHOLDER.fullmatch, topic_filter.split("/")), None)


def filter_rules(filters: Mapping[str, Any]) -> tuple[FilterRule, ...]:
    """Read ``filters`` of the configuration. Raises ValueError."""
    return tuple(_rule(str(name), options) for name, options in filters.items())


def _rule(name: str, options: object) -> FilterRule:
    if not valid_filter(name.encode()) or name.startswith("$share/"):
        raise ValueError(f"filters has {name!r}, which is not a valid topic filter [MQTT-4.7.1]")
    if not isinstance(options, dict) or not options or options.keys() - {"expire_after", "keep"}:
        msg = f"filters: {name!r} takes expire_after (seconds) and keep (latest), nothing else"
        raise ValueError(msg)
    given = unquoted(options.get("expire_after", 0))
    seconds = amount(given, Unit.SECONDS) if isinstance(given, str | timedelta) else given
    if (
        isinstance(seconds, bool)
        or not isinstance(seconds, int | float)
        or not math.isfinite(seconds)
        or ("expire_after" in options and not 0.001 <= seconds <= EXPIRE_AFTER_S_MAX)
    ):
        msg = f"filters: expire_after of {name!r} is {given}; it must be seconds, above 0"
        raise ValueError(msg + time_hint(given))
    if options.get("keep", "latest") != "latest":
        raise ValueError(f"filters: keep of {name!r} is {options['keep']!r}; it must be latest")
    return FilterRule(name.encode(), int(seconds * 1000), "keep" in options)
