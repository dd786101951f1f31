"""The kinds of loss, and their reasons. The values are stored, and appear in logs and in JSON."""

from enum import StrEnum


class LossKind(StrEnum):
    """What has happened to a consumer that lost messages."""

    __repr__ = str.__repr__  # log lines quote the value

    RESET = "reset"
    """The consumer was deleted, because it could not resume."""
    SKIPPED = "skipped"
    """The consumer continues after a gap."""
    EXPIRED = "expired"
    """The consumer was deleted at its deadline."""
    FORGOTTEN = "forgotten"
    """A client or an operator has ended the consumer, or one of its subscriptions."""
    DENIED = "denied"
    """The ACL has denied a subscription for too long."""
    DROPPED = "dropped"
    """Single messages were dropped."""


class LossReason(StrEnum):
    """Why a backlog was lost.

    A reason can also be the option of a limit, the ``DropReason`` of single messages, or what a
    bridge has learned from its remote broker. So a stored reason is any text.
    """

    __repr__ = str.__repr__

    CLEAN_START = "clean-start"
    ENDED_WITH_CONNECTION = "session-ended"
    NO_CONNACK = "no connack"
    """The session was created by a CONNECT that was never answered."""
    DELETED = "deleted"
    UNSUBSCRIBED = "unsubscribed"
    LAST_MEMBER_LEFT = "last-member-left"
    EXPIRED = "expired"
    EXPIRED_AT_CONNECT = "session-expired"
    PARKED = "parked"
    DENIAL_GRACE = "denial_grace"
    HISTORY_PRUNED = "history-pruned"
    HISTORY_UNAVAILABLE = "history-unavailable"
    GENERATION_CHANGED = "generation-changed"
    POSITION_AHEAD = "position-ahead"
    DAMAGED = "damaged"
    RECORD_MISSING = "record-missing"
    SHARD_GIVEN_UP = "shard-given-up"
    SHARD_RESTORED = "shard-restored"
