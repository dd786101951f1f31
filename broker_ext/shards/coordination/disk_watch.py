"""Detects a hanging disk, which raises no error and does not block the event loop.

The shard measures how long it waits for its store. The time is counted in periodic ticks instead of
by a clock, so a pause of the whole process is not blamed on the disk.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

LATE_S: Final = 5.0
"""After this wait, the shard counts as stalled, so other shards no longer slow down for it."""
HUNG_S: Final = 30.0
"""After this wait, the shard ends, so that a new process or another host can take over."""

log = logging.getLogger("amqtt_durable.shards")


class DiskWatch:
    """Measures how long a shard has been waiting for its store.

    is_excused: returns whether the store has a known reason to be slow, such as a rekey.
    """

    def __init__(self, is_excused: Callable[[], bool]) -> None:
        self._is_excused = is_excused
        self._waited_s: float | None = None
        """The length of the current wait, or None if the shard is not waiting."""
        self._unexcused_s = 0.0

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the time in which the caller waits for the store."""
        self._waited_s = self._unexcused_s = 0.0
        try:
            yield
        finally:
            if self.is_late:
                log.warning("the wait for the store has ended")
            self._waited_s = None

    def look(self, passed_s: float) -> None:
        """Add the time since the previous call to the current wait. Called periodically."""
        if self._waited_s is not None:
            was_late = self.is_late
            self._waited_s += passed_s
            self._unexcused_s = 0.0 if self._is_excused() else self._unexcused_s + passed_s
            if self.is_late and not was_late:
                log.warning("the store has not answered for %g s: this shard is stalled", LATE_S)

    @property
    def is_late(self) -> bool:
        """Whether the current wait has lasted longer than LATE_S."""
        return self._waited_s is not None and self._waited_s > LATE_S

    @property
    def has_hung(self) -> bool:
        """Whether the wait has lasted longer than HUNG_S without a known reason."""
        return self._waited_s is not None and self._unexcused_s > HUNG_S
