"""Tells the rejects of a bad release from a trickle of bad payloads."""

from collections.abc import Sequence
from typing import Final

from broker_ext.inline.failures import REJECT_CALL

BURST_LETTERS: Final = 20
BURST_MESSAGES_MAX: Final = 5 * BURST_LETTERS


def is_exception(said: bytes) -> bool:
    """Return whether the text of a failure is an exception, or a reason in its place."""
    return said not in {b"", REJECT_CALL}


def is_burst(ordinals: Sequence[int]) -> bool:
    """Return whether BURST_LETTERS rejected messages with these ordinals are a burst."""
    return min(ordinals) > 0 and max(ordinals) - min(ordinals) < BURST_MESSAGES_MAX
