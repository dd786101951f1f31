"""The clock. No other module reads the time (``tests/test_layout.py``).

Stored deadlines are times of ``now_ms``. Time-outs use ``monotonic``.
"""

from __future__ import annotations

import time
from typing import Protocol


class Clock(Protocol):
    """The time, for everything that needs it."""

    def now_ms(self) -> int:
        """Return milliseconds since 1970. They never go back."""
        ...

    def wall_ms(self) -> int:
        """Return milliseconds since 1970 of the wall clock, for others. It may jump."""
        ...

    def monotonic(self) -> float:
        """Return seconds since some start. They never go back."""
        ...

    def go_on_from(self, ms: int) -> None:
        """Set ``now_ms``, before anything counts on it. The store knows a later time if the wall
        clock was set back while the broker was down; and the nodes of a cluster share one time."""
        ...


class SystemClock:
    """The wall clock at start, then the monotonic clock. So no deadline changes if the wall clock
    jumps (HK-13)."""

    __slots__ = ("_base_ms",)

    def __init__(self) -> None:
        self._base_ms = int(time.time() * 1000) - int(time.monotonic() * 1000)

    def go_on_from(self, ms: int) -> None:
        self._base_ms = ms - int(time.monotonic() * 1000)

    def now_ms(self) -> int:
        return self._base_ms + int(time.monotonic() * 1000)

    def wall_ms(self) -> int:
        return int(time.time() * 1000)

    def monotonic(self) -> float:
        return time.monotonic()
