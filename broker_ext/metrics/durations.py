"""Formats durations and other amounts, for events, logs and commands."""

from collections.abc import Sequence
from typing import Final

TIMES: Final = (("d", 86_400), ("h", 3600), ("min", 60), ("s", 1))


def in_units(amount: float, units: Sequence[tuple[str, int]]) -> str:
    """Format an amount in the largest unit that fits, with at most one decimal."""
    unit, one = next((pair for pair in units if amount >= pair[1]), units[-1])
    count = amount / one
    return f"{count:.1f} {unit}" if count < 10 and count % 1 >= 0.05 else f"{count:.0f} {unit}"


def duration_text(seconds: float) -> str:
    """Return a rounded duration, such as "1.5 h"."""
    return in_units(seconds, TIMES)
