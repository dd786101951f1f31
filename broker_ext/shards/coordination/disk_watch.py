"""Notices a disk that hangs. It causes no error, and the event loop goes on.

The wait is counted in looks, so a pause of the whole process is not held against the disk.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

LATE_S: Final = 5.0
"""A shard whose store has not answered for so long is stalled, and slows no other."""
HUNG_S: Final = 30.0
"""After so long it ends, so that a new process or another host can try."""

log = logging.getLogger("amqtt_durable.shards")


class DiskWatch:
    """How long a shard has been waiting for its store.

    is_excused: returns whether the store may take any time now, although its disk is sound.
    """

    def __init__(self, is_excused: Callable[[], bool]) -> None:
        self._is_excused = is_excused
        self._waited_s: float | None = None
        """None = it does not wait."""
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
        """Count the time since the last look (periodic)."""
        if self._waited_s is not None:
            was_late = self.is_late
            self._waited_s += passed_s
            self._unexcused_s = 0.0 if self._is_excused() else self._unexcused_s + passed_s
            if self.is_late and not was_late:
                log.warning("the store has not answered for %g s: this shard is stalled", LATE_S)

    @property
    def is_late(self) -> bool:
        """See LATE_S."""
        return self._waited_s is not None and self._waited_s > LATE_S

    @property
    def has_hung(self) -> bool:
        """See HUNG_S."""
        return self._waited_s is not None and self._unexcused_s > HUNG_S
