"""Decides how many deliveries a session claims beyond its in-flight window.

A delivery that was claimed ahead can be sent right after an acknowledgement, without waiting for a
commit. But the store cannot distinguish such a delivery from a sent delivery, so after a crash the
message is resent even if it has expired.

A session therefore claims ahead only what its client is about to receive: the number of deliveries
acknowledged in PERIOD_S, minus one window. If the client slows down, the unsent deliveries return
to the backlog.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from broker_ext.delivery.window import Window

PERIOD_S: Final = 0.25
"""The measuring period, which is much longer than a commit. A client that acknowledges less than a
window per period can afford to wait for commits."""
PERIODS_MAX: Final = 4
"""Unsent deliveries return to the backlog if they would wait longer than this many periods."""


class ClaimPace:
    """Adapts ``Window.ahead`` to the client's speed. Created when the session first lags.

    give_back: returns the unsent deliveries to the history.
    """

    __slots__ = ("_give_back", "_settled", "_timer", "_window")

    def __init__(self, window: Window, give_back: Callable[[], None]) -> None:
        self._window = window
        self._give_back = give_back
        self._settled = 0
        self._timer: asyncio.TimerHandle | None = None

    def settled(self, count: int) -> None:
        """Count acknowledged deliveries, after their settlement is committed."""
        window = self._window
        self._settled += count
        window.ahead = max(window.ahead, self._settled - window.size)
        self._wait()

    def _wait(self) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(PERIOD_S, self._period_ended)

    def _period_ended(self) -> None:
        window, settled = self._window, self._settled
        self._timer, self._settled = None, 0
        window.ahead = max(settled - window.size, 0)
        if window.has_unsent and window.claimed - window.size > PERIODS_MAX * settled:
            self._give_back()
        if window.ahead or (window.has_unsent and window.claimed > window.size):
            self._wait()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
