"""Explains the state of a command in plain words, for the dashboard and the command line."""

from typing import Final

from broker_ext.values.commands import CommandState, CommandStatus

_TOO_LATE: Final = "It is too late for a recall, because the device may already have the command."
_OBSTACLES: Final = {
    "no_subscriber": "no subscription for the topic",
    "forbidden": "no permission to receive the topic",
    "too_large": "a Maximum Packet Size that is too small for the command",
}
"""What the device has instead of taking the command."""
_PENDING: Final = {
    "scheduled": "The command waits for the end of its delay.",
    "queued": "The command waits for the device, which is offline or busy.",
    "sent": f"The command was sent, and is not acknowledged yet. {_TOO_LATE}",
}
_CAUSES: Final = {
    "expired": "it expired",
    "cancelled": "it was recalled",
    "superseded": "a newer message of its topic replaced it",
    "session_reset": "the device's session was reset",
    "session_expired": "the device's session expired",
    "session_ended": "the device's session ended",
    "unsubscribed": "the device unsubscribed",
    "retention": "a limit deleted it",
    "deleted": "a limit deleted it from the device's backlog",
    "rejected": "the device answered with an error",
    "never_acknowledged": "it reached max_delivery_attempts",
    "queue_full": "the device's queue was full",
    "qos0": "it was sent with QoS 0, which has no acknowledgement",
    "restored": "it was waiting in a restored backup, and is not sent again",
    "damaged": "its record is damaged",
} | {reason: f"the device had {what}" for reason, what in _OBSTACLES.items()}


def explained(status: CommandStatus) -> str:
    """Return one or two sentences on what has become of a command, or what it waits for."""
    reason = status.reason
    cause = _CAUSES.get(reason, reason)
    match status.state:
        case CommandState.DELIVERED:
            return f"The device has {'acknowledged it' if status.reply is None else 'replied'}."
        case CommandState.DROPPED:
            return f"The device never got the command: {cause}."
        case CommandState.UNKNOWN if reason == "forgotten":
            return "This command is never sent, but an earlier command with its id may have been."
        case CommandState.UNKNOWN:
            return f"The device may have got the command, but has not confirmed it: {cause}."
        case CommandState.PENDING if reason in _OBSTACLES:
            text = f"The command waits, because the device has {_OBSTACLES[reason]}."
            if reason == "no_subscriber":
                text += " Check the client id. A clean session has none while it is offline."
            return text
        case CommandState.PENDING:
            return _PENDING.get(reason, f"The command waits: {reason}.")
