"""Marks the options whose valid values can do harm by accident.

A mark is the ``metadata`` of the option's field. ``broker_ext.config.review`` reads the marks.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from broker_ext.config.validation import Unit

MARK: Final = "mark"
"""The key of a mark in a field's metadata."""


@dataclass(frozen=True, slots=True)
class ProtectingOption:
    """An option whose empty value turns a protection off.

    alternatives: the options of the same section that provide the same protection.
    off: the boolean that turns the protection off on purpose.
    is_remembered: whether the data directory records that the option was on.
    """

    alternatives: tuple[str, ...] = ()
    off: bool = False
    is_remembered: bool = True


@dataclass(frozen=True, slots=True)
class DeletingLimit:
    """A time or size beyond which messages are deleted.

    unit: what a number without a unit counts.
    doubtful_max: up to this number, the user has probably forgotten a larger unit.
    """

    unit: Unit
    doubtful_max: int


def protects(
    *, alternatives: tuple[str, ...] = (), off: bool = False, is_remembered: bool = True
) -> Mapping[str, object]:
    """Return the metadata of a ``ProtectingOption``."""
    return {MARK: ProtectingOption(alternatives, off, is_remembered)}


DELETES_BY_AGE: Final = {MARK: DeletingLimit(Unit.SECONDS, 365)}
DELETES_BY_SIZE: Final = {MARK: DeletingLimit(Unit.BYTES, 9999)}
