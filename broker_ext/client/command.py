"""The delivery state and status of a command that a ``Commander`` sends."""

from dataclasses import dataclass, field
from enum import StrEnum


class CommandState(StrEnum):
    """The delivery state of a command that a ``Commander`` sends."""

    PENDING = "pending"
    """The command has no outcome yet."""
    DELIVERED = "delivered"
    """The device has acknowledged the command."""
    DROPPED = "dropped"
    """The device never acknowledged the command, and the broker has stopped trying."""
    UNKNOWN = "unknown"
    """The delivery receipt may have been lost. A late receipt still updates the state."""


@dataclass(frozen=True, slots=True)
class CommandStatus:
    """The status of a command that a ``Commander`` sends.

    id: the id of the command, which the device receives as Correlation Data.
    device: the client id of the device.
    state: the delivery state.
    reason: why the command was dropped, or why its outcome is unknown.
    in_flight: whether a dropped command may have been sent, so that the device may have acted.
    reply: the payload of the first reply on the command's Response Topic, or None.
    """

    id: str
    device: str
    state: CommandState
    reason: str = ""
    in_flight: bool = False
    reply: bytes | None = field(default=None, repr=False)

    def __str__(self) -> str:
        return f"{self.state} ({self.reason})" if self.reason else self.state.value
