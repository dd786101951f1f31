"""The publishers that wait until the store has capacity again.

If all of them continued together, their data would exceed the limit at once. So publishers are
woken in turn, only as many as the store has room for.
"""

import asyncio
from collections.abc import Callable
from enum import IntEnum, auto
from typing import Final

from storage.commit.fair_queue import FairQueue
from storage.commit.stall import StallWatch

WAKE_PART: Final = 4
"""One turn of the loop wakes publishers for 1/WAKE_PART of the free capacity, because their data
takes a few turns to arrive."""


class Priority(IntEnum):
    """What a publisher has to write, in the order in which publishers are woken."""

    WILL = auto()
    SMALL = auto()
    BULK = auto()


class PausedPublishers:
    """The callbacks of paused publishers.

    free_bytes: returns how much a publisher may write now, given its priority and ``owes_acks``.
    stall: notices when no publisher has been woken for a long time.
    """

    def __init__(self, free_bytes: Callable[[Priority, bool], float]) -> None:
        self.stall = StallWatch()
        self._free_bytes = free_bytes
        self._queues: dict[tuple[Priority, bool], FairQueue[Callable[[], None]]] = {}
        self._is_waking = False

    def __bool__(self) -> bool:
        return bool(self._queues)

    def add(
        self, call: Callable[[], None], priority: Priority, size: int, *, owes_acks: bool
    ) -> None:
        """Add a publisher. See ``Committer.when_has_capacity``."""
        key = priority, owes_acks
        if key not in self._queues:
            self._queues[key] = FairQueue()
        self._queues[key].add(call, size)

    def wake(self) -> None:
        """Wake publishers over the next turns of the loop, as long as there is capacity."""
        if not self._is_waking:
            self._wake_some()

    def _wake_some(self) -> None:
        """Wake the next publishers, and look again when they have had a turn of the loop."""
        due: list[Callable[[], None]] = []
        for (priority, owes_acks), queue in sorted(self._queues.items()):
            share = self._free_bytes(priority, owes_acks) / WAKE_PART
            while queue and share >= 0:
                call, size = queue.pop()
                due.append(call)
                share -= size
            if not queue:
                del self._queues[priority, owes_acks]
        self._is_waking = bool(due)
        if due:
            self.stall.note_turns(due)
        for call in due:
            call()
        if due:
            asyncio.get_running_loop().call_soon(self._wake_some)
