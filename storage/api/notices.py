"""What a returning client must be told. Each consumer record stores one ``Notice``.

``broker_ext.history.resume`` has the transitions between the states.
"""

from enum import StrEnum
from typing import Final, NamedTuple


class Pending(StrEnum):
    """What CONNACK has to report. The values are stored."""

    NOTHING = "nothing"
    """Session Present 1: the session is complete."""
    GAP = "gap"
    """Session Present 1 with 410: the session has skipped deleted messages."""
    UNCHECKED = "unchecked"
    """Session Present 1 with 409: the session has resumed in another generation."""
    RESET = "reset"
    """The client's earlier session is gone. The record is a new session."""


class Notice(NamedTuple):
    """What each CONNACK reports to a client, until the client is known to have read a CONNACK.

    pending: the state.
    code: 409 or 410. With 0, CONNACK gives no reason.
    reason: a stable name, such as "history-pruned".
    position: the offset up to which the session had received everything.
    through: with 409 the head of the history, with 410 the last lost offset. If nothing is
        pending, a program's last report stands for the losses up to this offset.
    times: how many connections were told, and have subscribed or published.
    """

    pending: Pending
    code: int = 0
    reason: str = ""
    position: int = 0
    through: int = 0
    times: int = 0

    @property
    def is_reset(self) -> bool:
        """Whether CONNACK reports a reset."""
        return self.pending is Pending.RESET

    def has_told(self, gap: Notice) -> bool:
        """Return whether this notice is left from a report that also stands for a later gap."""
        is_within = gap.pending is Pending.GAP and 0 < gap.through <= self.through
        return is_within and self.pending is Pending.NOTHING


NO_NOTICE: Final = Notice(Pending.NOTHING)
SESSION_EXPIRED: Final = Notice(Pending.RESET, 410, "expired")
SESSION_DELETED: Final = Notice(Pending.RESET, 410, "deleted")
SESSION_GONE: Final = Notice(Pending.RESET, 410, "unknown")
"""The session was deleted, and the store does not know why."""
SESSION_MAY_BE_MISSING: Final = Notice(Pending.RESET)
"""The store was restored, and does not know whether the client has had a session."""
