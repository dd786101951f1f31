"""Why a command waits, or why it has ended. The values are stored, and programs compare them."""

from enum import StrEnum
from typing import Final, NamedTuple


class CommandReason(StrEnum):
    """The reasons that the commands give themselves.

    A sent command can also end with the name of a ``DropReason``, and a later release may have
    stored further reasons. So a record has its reason as text.
    """

    SCHEDULED = "scheduled"
    QUEUED = "queued"
    SENT = "sent"

    NO_SUBSCRIBER = "no_subscriber"
    FORBIDDEN = "forbidden"
    TOO_LARGE = "too_large"

    REPLY_DISCARDED = "reply_discarded"
    """The command is delivered, but ``max_command_bytes`` had no room for its reply."""

    EXPIRED = "expired"
    CANCELLED = "cancelled"
    SUPERSEDED = "superseded"
    SESSION_DELETED = "session_deleted"
    """An operator has run `forget` for the device while the command was waiting."""
    SESSION_ENDED = "session_ended"
    QOS0 = "qos0"
    """The command was sent with QoS 0, and so gets no acknowledgement."""
    RESTORED = "restored"
    DAMAGED = "damaged"
    FORGOTTEN = "forgotten"
    """The command was never sent, but the broker may have sent its id before, and forgotten it."""


class Obstacle(NamedTuple):
    """What keeps even an online device from taking a command.

    has: completes the sentence "The device has ...".
    advice: what an operator can do.
    """

    has: str
    advice: str


OBSTACLES: Final[dict[str, Obstacle]] = {
    CommandReason.NO_SUBSCRIBER: Obstacle(
        "no subscription for the topic",
        "Check the client id. A clean session has none while it is offline.",
    ),
    CommandReason.FORBIDDEN: Obstacle(
        "no permission to receive the topic", "Check the ACL and the topic plugins."
    ),
    CommandReason.TOO_LARGE: Obstacle(
        "a Maximum Packet Size that is too small for the command", "Send a smaller command."
    ),
}


def why_waiting(obstacle: str) -> str:
    """Return the end of a sentence such as "The command waits, because ...", and the advice."""
    has, advice = OBSTACLES[obstacle]
    return f"the device has {has}. {advice}"
