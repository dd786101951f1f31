"""Measures how long commits take, and logs a commit that hangs.

A disk that hangs reports no error, so nothing else tells the operator why publishers wait.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from storage.system.clock import Clock

log = logging.getLogger("amqtt_durable.store")

HANGING_S: Final = 10.0
"""A commit that runs for this long counts as hanging."""
LOOKS: Final = 10
"""The log waits for HANGING_S in this many steps. A blocked event loop or a suspended machine
prolongs only one step, and so is not blamed on the disk."""


class CommitDuration:
    """The duration of the running commit, including its retries, and of the previous commit.

    is_failing: returns whether the store reports errors, which the committer logs itself.
    previous_s: how long the previous commit took.
    """

    def __init__(self, clock: Clock, is_failing: Callable[[], bool]) -> None:
        self._clock = clock
        self._is_failing = is_failing
        self.previous_s = 0.0
        self._began_s: float | None = None
        self._is_logged = False
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_running(self) -> bool:
        """Whether a commit is running."""
        return self._began_s is not None

    @property
    def running_s(self) -> float:
        """For how long the current commit has run, or 0 if no commit is running."""
        return 0.0 if self._began_s is None else self._clock.monotonic() - self._began_s

    @property
    def hanging_s(self) -> float:
        """As ``running_s``, but 0 until the commit counts as hanging."""
        seconds = self.running_s
        return seconds if seconds >= HANGING_S else 0.0

    def note_began(self) -> None:
        """Note that a commit begins."""
        self._began_s = self._clock.monotonic()
        self._look(LOOKS)

    def note_ended(self) -> None:
        """Note that the running commit has succeeded."""
        self.previous_s, self._began_s = self.running_s, None
        self.stop()
        if self._is_logged:
            self._is_logged = False
            log.warning("the commit has finished after %.0f s", self.previous_s)

    def stop(self) -> None:
        """Cancel the timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _look(self, looks_left: int) -> None:
        if looks_left:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(HANGING_S / LOOKS, self._look, looks_left - 1)
        elif not self._is_failing():
            self._is_logged = True
            log.error(
                "a commit has not finished for %g s: nothing is acknowledged until it does; "
                "does the disk hang?",
                HANGING_S,
            )
