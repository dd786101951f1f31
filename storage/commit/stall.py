"""Distinguishes a stalled store from a store that is only busy.

A busy store slows down all publishers whose messages it stores, including those with QoS 0. Each
publisher waits for its *turn*, the permission to add messages to a batch. But QoS 0 must reach
online subscribers even if the disk hangs (P11). So when no waiting publisher has had a turn for
STALL_S, QoS 0 is no longer stored, and its publishers continue.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

STALL_S: Final = 5.0
"""Longer than a slow disk needs for a full batch."""


class StallWatch:
    """Watches the publishers that wait for capacity.

    is_stalled: no publisher has had a turn for STALL_S.
    """

    def __init__(self) -> None:
        self.is_stalled = False
        self._calls: dict[Callable[[], None], None] = {}
        self._timer: asyncio.TimerHandle | None = None

    def add(self, call: Callable[[], None]) -> None:
        """Run ``call`` if a stall begins before the caller's turn."""
        self._calls[call] = None
        if self._timer is None:
            self._start()

    def note_turns(self, calls: Iterable[Callable[[], None]]) -> None:
        """Note that some publishers get their turn, which ends a stall."""
        self.is_stalled = False
        for call in calls:
            self._calls.pop(call, None)
        self.stop()
        if self._calls:
            self._start()

    def stop(self) -> None:
        """Cancel the timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _start(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(STALL_S, self._stall)

    def _stall(self) -> None:
        # the spent timer stays until the next turn, so one stall wakes each publisher only once
        self.is_stalled = True
        calls, self._calls = self._calls, {}
        for call in calls:
            call()
