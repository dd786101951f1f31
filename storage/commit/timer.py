"""Closes the open batch on the event loop, at the time that ``storage.commit.policy`` chooses.

The store commits one batch at a time, so a batch that becomes due during a commit is closed when
that commit ends.

After a commit for several clients, their next packets are usually about to be read. The next batch
then *gathers*: it stays open for a few more turns of the loop. On an idle loop, these turns take
microseconds.
"""

import asyncio
import math
from collections.abc import Callable
from typing import Final

from storage.commit.policy import INTERVAL, CommitPolicy, Wait
from storage.system.clock import Clock

GATHER_WAITERS_MIN: Final = 5
"""The next batch gathers after a commit with at least this many operations and acknowledgements.
One publisher with one subscriber stays below this number."""
GATHER_TURNS: Final = 8
"""Enough for a device to get from its accept to its first write."""
GATHER_S_MAX: Final = 0.02
"""After this time a batch waits for no further turn."""
ONE_MESSAGE_S: Final = 0.001
"""Requests within this time count as one message, with its deliveries and its acknowledgement."""


class BatchTimer:
    """The deadline of the open batch.

    close: closes the open batch, and calls ``reset``.
    is_due: the deadline has passed, so further requests change nothing.
    """

    def __init__(self, policy: CommitPolicy, clock: Clock, close: Callable[[], None]) -> None:
        self.is_due = False
        self._policy = policy
        self._clock = clock
        self._close = close
        self._loop = asyncio.get_running_loop()
        self._handle: asyncio.Handle | None = None
        self._deadline_s = math.inf
        self.requested: dict[Wait, float] = {}
        """When each kind of wait was first requested for the open batch."""
        self._last_message_s = -math.inf
        self._is_paused = False
        self._gathers = False

    @property
    def is_set(self) -> bool:
        """Whether any write has asked for the open batch to be closed."""
        return bool(self.requested)

    def request(self, wait: Wait, patience: float = 1.0) -> None:
        """Bring the deadline forward as far as a new write needs. See ``CommitPolicy.delay_s``."""
        if self.is_due:
            return
        if wait is INTERVAL:
            self._last_message_s = self._clock.monotonic()
        if wait in self.requested and patience == 1:
            return  # an earlier write of the same kind has the earlier deadline
        now_s = self._clock.monotonic()
        self.requested.setdefault(wait, now_s)
        delay_s = self._policy.delay_s(wait, now_s, patience)
        if not delay_s:
            self._cancel()
            self.is_due = True
            if not self._is_paused:
                self._handle = self._loop.call_soon(self._close_when_gathered)
        elif now_s + delay_s < self._deadline_s:
            self._cancel()
            self._deadline_s = now_s + delay_s
            self._handle = self._loop.call_later(delay_s, self._expire, wait, delay_s)

    def reset(self) -> None:
        """Forget the deadline, because a new batch is open."""
        self._cancel()
        self.is_due = False
        self._deadline_s = math.inf
        self.requested.clear()

    def pause(self) -> None:
        """Close no batch until ``resume``, because the store is busy or closed."""
        self._is_paused = True

    def resume(self, waiters: int) -> None:
        """Close the open batch if it has become due during a commit.

        waiters: how many operations and acknowledgements that commit had.
        """
        self._is_paused = False
        self._gathers = waiters >= GATHER_WAITERS_MIN
        if self.is_due:
            self._close_when_gathered()

    def _cancel(self) -> None:
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def _expire(self, wait: Wait, delay_s: float) -> None:
        self._handle = None
        self.is_due = True
        if not self._is_paused:
            is_wasted = self._last_message_s < self.requested[wait] + ONE_MESSAGE_S
            self._policy.note_waited(wait, self._clock.monotonic(), delay_s, is_wasted=is_wasted)
            self._close_when_gathered()

    def _close_when_gathered(self) -> None:
        self._gather(GATHER_TURNS if self._gathers else 0, self._clock.monotonic() + GATHER_S_MAX)

    def _gather(self, turns: int, until_s: float) -> None:
        if turns and self._clock.monotonic() < until_s:
            self._handle = self._loop.call_soon(self._gather, turns - 1, until_s)
        else:
            self._handle = None
            self._close()
