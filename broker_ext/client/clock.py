"""The clocks of this package, which cannot import those of the store."""

from __future__ import annotations

import time
from typing import Final

block_s: Final = time.sleep
"""Sleeps while a lock is held. If gevent patches ``time`` after this import, existing locks stay
native, and switching to a greenlet that needs such a lock would block the process for ever."""


def monotonic_s() -> float:
    """Return seconds since some start, for pauses. They never go back."""
    return time.monotonic()


def wall_s() -> float:
    """Return seconds since 1970, for deadlines that outlive the process."""
    return time.time()


def sleep_s(seconds: float) -> None:
    """Block the calling thread."""
    time.sleep(seconds)
