"""Divides a handler's time between its backlog and its due retries. This module does no I/O.

If retries waited for the end of the backlog, a busy handler would never run them. If retries took
turns with new messages, a retry that fails slowly would hold the backlog back. So new messages earn
the time that retries spend. A failure earns nothing, so an outage uses up no further attempts.
"""

import math
from typing import Final

SHARE: Final = 0.2
CALL_S_MIN: Final = 0.0001
"""About what the broker itself spends on a call."""
CREDIT_S_MAX: Final = 1.0
"""New messages earn no more while this much is unspent."""


class RetryShare:
    """The time that the retries of one handler may spend while there is a backlog."""

    def __init__(self, concurrency: int) -> None:
        self._credit_s = 0.0
        self._running = 0
        self._running_max = math.ceil(concurrency * SHARE)

    @property
    def has_turn(self) -> bool:
        """Whether a due retry goes before the backlog."""
        return self._credit_s > 0 and self._running < self._running_max

    def earn(self, took_s: float) -> None:
        """Note that a new message was handled."""
        if self._credit_s < CREDIT_S_MAX:
            self._credit_s += max(took_s, CALL_S_MIN) * SHARE / (1 - SHARE)

    def forfeit(self) -> None:
        """Drop the unspent time, because the handler pauses."""
        self._credit_s = min(self._credit_s, 0.0)

    def begin_retry(self) -> None:
        """Note that a retry occupies a worker."""
        self._running += 1

    def end_retry(self, took_s: float, *, has_backlog: bool) -> None:
        """Note that a retry has ended. Without a backlog, the time of retries is free."""
        self._running -= 1
        if has_backlog:
            # Many retries may have begun in idle time. Their debts must not add up.
            spent_s = max(took_s, CALL_S_MIN)
            self._credit_s = max(
                self._credit_s - spent_s, min(self._credit_s, -spent_s * self._running_max)
            )
        else:
            self._credit_s = 0.0
