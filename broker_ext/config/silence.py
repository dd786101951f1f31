"""Validates the option ``silence``. ``broker_ext.timers.silence`` watches the sources."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from broker_ext.values.amounts import seconds_of, time_hint
from broker_ext.wire import is_reserved, valid_filter

PERIOD_S_MAX: Final = 10 * 365 * 86_400


@dataclass(frozen=True, slots=True)
class SilenceRule:
    """How long the sources of one topic filter may be quiet."""

    filter: bytes
    period_ms: int

    @property
    def stem(self) -> bytes:
        """The filter that the names of the sources match."""
        return self.filter.removesuffix(b"/#")

    @property
    def is_one_source(self) -> bool:
        """Whether the filter joins all its topics into the same source."""
        return self.filter != self.stem and b"+" not in self.stem


def silence_rules(given: Mapping[str, Any]) -> tuple[SilenceRule, ...]:
    """Read ``silence`` of the configuration. Raises ValueError."""
    return tuple(_rule(str(name), period) for name, period in given.items())


def _rule(name: str, period: Any) -> SilenceRule:
    encoded = name.encode()
    if not valid_filter(encoded) or name.startswith("$share/") or is_reserved(encoded):
        raise ValueError(f"silence has {name!r}, which is no filter for the topics of clients")
    if name in {"#", "/#"}:
        raise ValueError(f"silence has {name!r}, which names no source: write +/# or the like")
    if "{" in name:
        raise ValueError(f"silence has {name!r}; only handlers have named levels, so write +")
    try:
        seconds = seconds_of(f"silence: {name!r}", period)
    except TypeError, ValueError:
        raise ValueError(
            f"silence: {name!r} must be seconds, or a time such as 90s, 15m, 12h, 7d"
            + time_hint(period)
        ) from None
    if not 1 <= seconds <= PERIOD_S_MAX:
        raise ValueError(f"silence: {name!r} is {seconds:g} s; it must be 1 s to 10 years")
    return SilenceRule(encoded, round(seconds * 1000))
