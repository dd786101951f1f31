"""Computes when to retry an outbox message after a failed attempt."""

import random
from dataclasses import dataclass
from typing import Final

from storage.api.outbox import RETRY_DELAYS_MS

JITTER: Final = 0.1
"""Delays vary by this fraction, so that messages that failed together are not retried together."""


@dataclass(frozen=True, slots=True)
class Schedule:
    """The delays between the attempts to deliver a message.

    delays_ms: the delays after the first attempt, the second and so on. The last delay repeats.
    jitter: the fraction by which each delay varies at random, from 0 to 1.
    """

    delays_ms: tuple[int, ...] = RETRY_DELAYS_MS
    jitter: float = JITTER

    def __post_init__(self) -> None:
        if not self.delays_ms or min(self.delays_ms) <= 0:
            raise ValueError("retry_delays_ms needs delays above 0")
        if not 0 <= self.jitter <= 1:
            raise ValueError(f"jitter is 0 to 1, not {self.jitter}")

    def due_ms(
        self,
        attempts: int,
        now_ms: int,
        *,
        chance: float | None = None,
        retry_at_ms: int | None = None,
    ) -> int:
        """Return the time of the next attempt.

        attempts: how many attempts failed before this one.
        chance: a number from 0 to 1 for the jitter; None means a random one.
        retry_at_ms: the time that the destination has asked for. A past time is ignored, because
            all attempts would be used up at once.
        """
        if retry_at_ms and retry_at_ms >= now_ms:
            return retry_at_ms
        if chance is None:
            chance = random.random()  # noqa: S311 - no secret
        delay_ms = self.delays_ms[min(attempts, len(self.delays_ms) - 1)]
        return now_ms + round(delay_ms * (1 + self.jitter * (2 * chance - 1)))
