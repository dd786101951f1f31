"""Lets a task sleep until a broker time, or until it is woken."""

import asyncio
from contextlib import suppress
from typing import Final

from storage.system.clock import Clock

SLEEP_S_MAX: Final = 5.0
"""The event loop's clock stands still while the machine is suspended, but broker time does not."""


class TimedSleep:
    """The sleep of one task."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._woken = asyncio.Event()

    def wake(self) -> None:
        """End the current sleep, or else the next one."""
        self._woken.set()

    async def until(self, until_ms: int | None, longest_s: float = SLEEP_S_MAX) -> None:
        """Sleep until a time, but at most for ``longest_s``. With None, only ``wake`` ends it."""
        sleep_s = None
        if until_ms is not None:
            sleep_s = min((until_ms - self._clock.now_ms()) / 1000, longest_s)
        with suppress(TimeoutError):
            async with asyncio.timeout(sleep_s):
                await self._woken.wait()
        self._woken.clear()
