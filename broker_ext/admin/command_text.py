"""Explains the state of a command in plain words, for the dashboard and the command line."""

from typing import Final

from broker_ext.commands.reasons import OBSTACLES, CommandReason, why_waiting
from broker_ext.values.commands import CommandState, CommandStatus

_TOO_LATE: Final = "It is too late for a recall, because the device may already have the command."
_PENDING: Final[dict[str, str]] = {
    CommandReason.SCHEDULED: "The command waits for the end of its delay.",
    CommandReason.QUEUED: "The command waits for the device, which is busy.",
    CommandReason.SENT: f"The command was sent, and is not acknowledged yet. {_TOO_LATE}",
}
_OFFLINE: Final[dict[str, str]] = {
    CommandReason.QUEUED: "The command waits for the device, which is offline.",
    CommandReason.NO_SUBSCRIBER: "The command waits for the device, which is offline, and has to "
    "subscribe to the topic when it returns.",
}
_DISCARDED: Final = "The device has replied, but the reply was discarded at max_command_bytes."
_CAUSES: Final[dict[str, str]] = {
    CommandReason.EXPIRED: "it expired",
    CommandReason.CANCELLED: "it was recalled",
    CommandReason.SUPERSEDED: "a newer message of its topic replaced it",
    CommandReason.SESSION_DELETED: "an operator deleted the device's session with `forget`",
    "session_reset": "the device's session was reset",
    "session_expired": "the device's session expired",
    CommandReason.SESSION_ENDED: "the device's session ended",
    "unsubscribed": "the device unsubscribed",
    "retention": "a limit deleted it",
    "deleted": "a limit deleted it from the device's backlog",
    "rejected": "the device answered with an error",
    "never_acknowledged": "it reached max_delivery_attempts",
    "queue_full": "the device's queue was full",
    CommandReason.QOS0: "it was sent with QoS 0, which has no acknowledgement",
    CommandReason.RESTORED: "it was waiting in a restored backup, and is not sent again",
    CommandReason.DAMAGED: "its record is damaged",
} | {reason: f"the device had {obstacle.has}" for reason, obstacle in OBSTACLES.items()}


def explained(status: CommandStatus, *, is_offline: bool = False) -> str:  # noqa: PLR0911
    """Return one or two sentences on what has become of a command, or what it waits for.

    is_offline: the device has connected before, and is offline, or was when the command ended.
    """
    reason = status.reason
    cause = _CAUSES.get(reason, reason)
    if is_offline and reason == CommandReason.NO_SUBSCRIBER:
        cause = f"the device was offline, and had {OBSTACLES[reason].has}"
    if is_offline and status.state is CommandState.PENDING and reason in _OFFLINE:
        return _OFFLINE[reason]
    match status.state:
        case CommandState.DELIVERED:
            done = "acknowledged it" if status.reply is None else "replied"
            return _DISCARDED if reason else f"The device has {done}."
        case CommandState.DROPPED:
            return f"The device never got the command: {cause}."
        case CommandState.UNKNOWN if reason == CommandReason.FORGOTTEN:
            return "This command is never sent, but an earlier command with its id may have been."
        case CommandState.UNKNOWN:
            return f"The device may have got the command, but has not confirmed it: {cause}."
        case CommandState.PENDING if reason in OBSTACLES:
            return f"The command waits, because {why_waiting(reason)}"
        case CommandState.PENDING:
            return _PENDING.get(reason, f"The command waits: {reason}.")
