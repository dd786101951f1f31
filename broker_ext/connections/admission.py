"""Spreads the CONNECTs of a returning fleet over many commits.

Live messages share each turn of the loop and each commit with the CONNECTs that are under way. So
their number is limited, and the others wait before any work is done for them.

Rule 1. CONNECTs begin in the order of their arrival.
Rule 2. Slow ones hold nobody up: while others wait, a CONNECT counts for COUNTED_S at most. So a
        slow plugin or login limits the rate to no less than IN_PROGRESS_MAX in that time.
Rule 3. That time stands still while AT_STORE_MAX wait for the store. Else a long commit would make
        the next one longer still. A store that hangs holds nobody up for more than HANGING_S (P11).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

IN_PROGRESS_MAX: Final = 64
"""Some 15 ms of work. Fewer would share their commit too little."""
COUNTED_S: Final = 0.025
AT_STORE_MAX: Final = 192
HANGING_S: Final = 2.0


class QueuedConnect(Protocol):
    """A CONNECT."""

    def begin(self) -> None:
        """Begin the work, and call ``ConnectQueue.ended`` after it."""
        ...


class ConnectQueue:
    """The CONNECTs of a broker that are under way, or wait to begin.

    at_store: returns how many CONNECTs wait for the store.
    """

    def __init__(self, at_store: Callable[[], int]) -> None:
        self._at_store = at_store
        self._crowded_s = 0.0
        """How long so many have waited for the store (rule 3)."""
        self._under_way: set[QueuedConnect] = set()
        self._waiting: deque[QueuedConnect] = deque()
        self._timer: asyncio.TimerHandle | None = None

    def add(self, connect: QueuedConnect) -> None:
        """Let a CONNECT begin, now or in its turn."""
        self._waiting.append(connect)
        self._admit()

    def ended(self, connect: QueuedConnect) -> None:
        """Give the place of a CONNECT to the next one."""
        self._under_way.discard(connect)
        if self._waiting:
            self._admit()

    def _admit(self) -> None:
        while self._waiting and len(self._under_way) < IN_PROGRESS_MAX:
            connect = self._waiting.popleft()
            self._under_way.add(connect)
            connect.begin()
        if self._waiting and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(COUNTED_S, self._pass_slow_ones)

    def _pass_slow_ones(self) -> None:
        self._timer = None
        self._crowded_s = self._crowded_s + COUNTED_S if self._at_store() >= AT_STORE_MAX else 0.0
        if not 0 < self._crowded_s < HANGING_S:
            self._under_way.clear()
        self._admit()
