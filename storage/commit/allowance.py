"""Limits the messages that are still stored while the disk is nearly full.

Publishers wait on a nearly full disk, and the remaining space is reserved for the writes that free
space (``storage.disk.space``). Two kinds of message may use a little of that reserve, each with an
allowance of its own:

- Messages that were accepted before the shortage was noticed, and the broker's own messages, such
  as wills. Their batch would otherwise block all later batches.
- The answers of handlers. A handler's backlog may be what fills the disk, and a message leaves that
  backlog only in the commit that stores its answers (P20).
"""

from collections.abc import Iterable
from typing import Final

from storage.api import RETAINED, Entry

RESERVE_USE_BYTES_MAX: Final = 1 << 20
"""The allowance for all messages except answers."""
ANSWERS_BYTES_MAX: Final = 1 << 20
"""The allowance for answers. The allowance is renewed, but the stored messages grow by at most
twice as much (``renew_answers``)."""


class DiskAllowance:
    """Counts how much of both allowances is used.

    overhead_bytes: what the committer adds to the size of each message.
    """

    def __init__(self, overhead_bytes: int) -> None:
        self._overhead_bytes = overhead_bytes
        self.reset()

    def reset(self) -> None:
        """Restore both allowances, because a shortage of space has begun or ended."""
        self._used_bytes = 0
        """The bytes committed during the shortage, minus those of the allowed answers."""
        self._answers_bytes = 0
        """The bytes of the answers that were allowed since the last renewal."""
        self._renewal_bytes_max: int | None = None
        """The size of the stored messages at the first renewal."""

    def covers(self, size: int) -> bool:
        """Return whether a batch with this many bytes of messages may use the reserve."""
        return self._used_bytes + size <= RESERVE_USE_BYTES_MAX

    def use(self, size: int) -> None:
        """Count a batch of messages that was committed on a nearly full disk."""
        self._used_bytes += size

    def allow_answers(self, answers: Iterable[Entry]) -> bool:
        """Let a handler's answers use the reserve, or return False if they have to wait."""
        size = sum(
            # a retained message is also stored outside the history
            (one.size + self._overhead_bytes) * (2 if one.flags & RETAINED else 1)
            for one in answers
        )
        if self._answers_bytes + size > ANSWERS_BYTES_MAX:
            return False
        self._answers_bytes += size
        # The answers neither use the allowance of other messages, nor depend on what is left of it.
        self._used_bytes = min(self._used_bytes, RESERVE_USE_BYTES_MAX) - size
        return True

    def renew_answers(self, stored_bytes: int) -> None:
        """Renew the allowance for answers, unless the store has grown since the first renewal.

        stored_bytes: the size of the history and of the retained messages, with all answers.
        """
        if self._renewal_bytes_max is None:
            self._renewal_bytes_max = stored_bytes
        if stored_bytes <= self._renewal_bytes_max:
            self._answers_bytes = 0
