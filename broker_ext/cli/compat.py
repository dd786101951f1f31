"""Flags of the first release, kept for the scripts that use them and hidden from `--help`."""

from __future__ import annotations

import math
from typing import Annotated

import typer

UnmaskOption = Annotated[bool, typer.Option("--unmask", hidden=True)]
"""Has no effect, because names are always printed in full."""

DaysOption = Annotated[float | None, typer.Option(min=0, hidden=True)]
"""A duration in days: `--done-days 30` means the same as `--done 30d`."""


def kept_ms(flag: str, ms: int | None, days: float | None, default_days: int) -> int:
    """Return the milliseconds given by `FLAG` or by the older `FLAG-days`, or else the default."""
    if ms is not None:
        if days is not None:
            raise typer.BadParameter(f"give {flag} or {flag}-days, not both")
        return ms
    kept = (default_days if days is None else days) * 86_400_000
    if not math.isfinite(kept):
        raise typer.BadParameter(f"{flag}-days must be a finite number")
    return int(kept)
