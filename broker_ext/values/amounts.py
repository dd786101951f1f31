"""Reads times and sizes, as options, commands and the Python API take them."""

import re
from collections.abc import Mapping
from datetime import timedelta
from decimal import Decimal
from enum import Enum
from typing import Final

type Duration = float | str | timedelta
"""Seconds, a text such as "1h", or a ``timedelta``."""


class Unit(Enum):
    """What a number counts. The YAML may then name a larger unit: `15m`, `10GB`."""

    SECONDS = "s"
    BYTES = "bytes"


_FACTORS: Final[dict[Unit, Mapping[str, int | Decimal]]] = {
    Unit.SECONDS: {"ms": Decimal("0.001"), "s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400},
    Unit.BYTES: {f"{letter}b": 1000**n for n, letter in enumerate("kmgt", start=1)}
    | {f"{letter}ib": 1024**n for n, letter in enumerate("kmgt", start=1)},
}
_NUMBER: Final = r"[0-9]{1,15}(?:\.[0-9]{1,9})?"
_AMOUNT: Final = re.compile(rf"({_NUMBER}) ?([a-z]+)", re.IGNORECASE)


def amount(given: str | timedelta, unit: Unit) -> float | None:
    """Read a value that has a unit, or return None for other values. Bytes are rounded down."""
    if isinstance(given, timedelta):
        if unit is not Unit.SECONDS:
            return None
        return given.total_seconds() if given.microseconds else int(given.total_seconds())
    found = _AMOUNT.fullmatch(given)
    factor = _FACTORS[unit].get(found[2].lower()) if found else None
    if found is None or factor is None:
        return None
    if found[2] == "M":  # ambiguous between months and minutes
        return None
    exact = Decimal(found[1]) * factor
    return int(exact) if unit is Unit.BYTES or exact == int(exact) else float(exact)


def time_hint(given: object) -> str:
    """Return what to append to the refusal of a time, or "" if it has no familiar mistake."""
    text = str(given)
    if re.fullmatch(rf"{_NUMBER} ?M", text):
        return ": write minutes as m, and months as days"
    parts = [amount(one[0], Unit.SECONDS) or 0 for one in _AMOUNT.finditer(text)]
    if len(parts) > 1 and all(parts) and not _AMOUNT.sub("", text).strip():
        total_ms = round(sum(parts) * 1000)
        units_ms = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1}
        unit = next(name for name, size in units_ms.items() if total_ms % size == 0)
        return f": use a single unit, as in {total_ms // units_ms[unit]}{unit}"
    return ""


def seconds_of(argument: str, given: Duration) -> float:
    """Return an argument of the Python API in seconds. The caller checks the range.

    Raises TypeError or ValueError, which names the argument.
    """
    wanted = 'must be seconds, a time such as "90s", "15m", "12h" or "7d", or a timedelta'
    if isinstance(given, str | timedelta):
        if (seconds := amount(given, Unit.SECONDS)) is not None:
            return float(seconds)
        if isinstance(given, str) and re.fullmatch(_NUMBER, given):  # as from the environment
            return float(given)
        raise ValueError(f"{argument} {wanted}, not {given!r:.60}{time_hint(given)}")
    if isinstance(given, bool) or not hasattr(given, "__float__"):
        raise TypeError(f"{argument} {wanted}, not {type(given).__name__}")
    return float(given)
