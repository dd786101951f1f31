"""Formats the durations in the texts of events."""

from __future__ import annotations


def duration_text(seconds: float) -> str:
    """Return a rounded duration, such as "36 h"."""
    for unit, length in (("d", 86_400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{seconds:.0f} s" if seconds >= 10 else f"{seconds:.1f} s"
