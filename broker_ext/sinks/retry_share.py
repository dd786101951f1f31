"""Keeps the retries of a webhook from taking the workers that new messages need.

A message that always times out blocks a worker in each of its attempts, and the outbox has a single
queue. So a *late* retry is sent only in two cases:

- Another worker stays free for new messages.
- The failures of late retries have used less than SHARE of the workers' time. A successful retry
  costs nothing, so the retries speed up after a repair.

Otherwise the retry is *set aside*: the message stays due, and claims begin behind it. Whenever late
retries may be sent, claims alternate between those that were set aside and the rest of the queue.

Nothing is stored. After a restart, the first slow failures set the retries aside again.
"""

from typing import Final

from storage.api.outbox import Claimed, Message

LATE_ATTEMPTS: Final = 5
"""After this many attempts, the retries of a message are late. Earlier retries often succeed."""
SHARE: Final = 0.2
"""The share of the workers' time that failing late retries may use."""
SAVED_MS_MAX: Final = 5_000
"""For how long an unused share accumulates, so that a few quick failures set nothing aside."""
POLL_MS: Final = 5_000
"""How often to look for other due retries while some are set aside. Each look is a commit."""

type Place = tuple[int, int]
"""The position of a message in its queue, as (due_ms, id)."""
FRONT: Final[Place] = (0, 0)


def place_of(message: Message) -> Place:
    """Return the position of a message in its queue."""
    return message.due_ms, message.id


class LateRetryShare:
    """The time that one webhook has for late retries.

    aside_through: the place of the last retry that is set aside, or FRONT if there is none.
    """

    def __init__(self, workers: int) -> None:
        self.aside_through = FRONT
        self._workers = workers
        self._used_until_ms = 0
        self._claimed_ms = 0
        self._is_turn_of_retries = False

    def _has_capacity(self, busy: int, now_ms: int) -> bool:
        has_spare_worker = busy + 1 < self._workers
        return has_spare_worker or now_ms >= self._used_until_ms

    def has_retries_to_send(self, busy: int, now_ms: int) -> bool:
        """Return whether a retry that was set aside may be sent beside ``busy`` other messages."""
        return self.aside_through != FRONT and self._has_capacity(busy, now_ms)

    def is_worth_a_claim(self, now_ms: int) -> bool:
        """Return whether to claim although the only due messages may be those set aside."""
        return self.aside_through == FRONT or now_ms >= self._claimed_ms + POLL_MS

    def begin_claim(self, limit: int, busy: int, now_ms: int) -> tuple[int, Place]:
        """Return the limit of the next claim, and the place behind which the claim begins."""
        is_for_retries = self._is_turn_of_retries and self.has_retries_to_send(busy, now_ms)
        self._is_turn_of_retries, self._claimed_ms = not is_for_retries, now_ms
        if not is_for_retries:
            return limit, self.aside_through
        return (limit if now_ms >= self._used_until_ms else 1), FRONT

    def note_claimed(self, after: Place, claimed: Claimed) -> None:
        """Note the outcome of a claim that began behind the place ``after``."""
        last = place_of(claimed.messages[-1]) if claimed.messages else FRONT
        if after == FRONT and (not claimed.more or last >= self.aside_through):
            self.aside_through = FRONT

    def admit(self, message: Message, busy: int, now_ms: int) -> bool:
        """Return whether to send a message now. If not, the caller must release the message.

        Call this for the claimed messages in their order, so that only late retries are set aside.
        """
        if message.attempts < LATE_ATTEMPTS:
            return True
        follows_older_retries = FRONT < self.aside_through < place_of(message)
        if self._has_capacity(busy, now_ms) and not follows_older_retries:
            return True
        self.aside_through = max(self.aside_through, place_of(message))
        self._is_turn_of_retries = False
        return False

    def note_released(self, message: Message) -> None:
        """Make sure that claims skip a released message only if it is a late retry."""
        if message.attempts < LATE_ATTEMPTS:
            self.aside_through = min(self.aside_through, (message.due_ms, message.id - 1))

    def note_failure(self, message: Message, began_ms: int, now_ms: int) -> None:
        """Charge the duration of a failed send to the share, if the send was a late retry."""
        if message.attempts >= LATE_ATTEMPTS:
            cost_ms = round((now_ms - began_ms) / SHARE)
            used_until_ms = max(self._used_until_ms, began_ms - SAVED_MS_MAX)
            # Without this limit, the retries on spare workers would use up the share for hours.
            if used_until_ms < now_ms + cost_ms:
                self._used_until_ms = used_until_ms + cost_ms // self._workers
