"""What a CONNACK says about a device's persistent session."""

from dataclasses import dataclass
from enum import StrEnum

from paho.mqtt.client import ConnectFlags
from paho.mqtt.properties import Properties

from broker_ext.client.errors import GenerationChanged
from broker_ext.client.properties import resume_error, user_properties


class Outcome(StrEnum):
    """What happened to a client's session when the client connected."""

    RESUMED = "resumed"
    """The session resumed with every queued message. Shared subscriptions are not checked."""
    UNCHECKED = "unchecked"
    """The session resumed after a restore, so messages may be missing, or arrive again."""
    GAP = "gap"
    """The session resumed, but queued messages were deleted (``on_history_pruned: skip``)."""
    NEW = "new"
    """The broker has no earlier session to report on."""
    RESET = "reset"
    """The earlier session is gone, with its subscriptions and queued messages."""


@dataclass(frozen=True, slots=True)
class SessionStatus:
    """What became of a session, and why.

    outcome: whether the session resumed, and how completely.
    code: the broker's code (409 or 410), if it gave one.
    reason: the broker's reason, such as ``history-pruned``, if it gave one.
    """

    outcome: Outcome
    code: int | None = None
    reason: str = ""

    @property
    def is_complete(self) -> bool:
        """Whether the session resumed without loss. If not, resubscribe and refresh your state."""
        return self.outcome is Outcome.RESUMED

    def __str__(self) -> str:
        if self.code is None:
            return self.outcome.value
        return f"{self.outcome} ({self.code} {self.reason})"


def session_status(flags: ConnectFlags, properties: Properties | None = None) -> SessionStatus:
    """Return whether the session resumed, according to the broker's CONNACK.

    Call this function in paho's ``on_connect``, with that callback's ``flags`` and ``properties``,
    if the connection was accepted. MQTT 3.1.1 has only the Session Present flag, so the outcome is
    then either RESUMED or NEW.
    """
    error = resume_error(properties)
    if error is None:
        return SessionStatus(Outcome.RESUMED if flags.session_present else Outcome.NEW)
    if not flags.session_present or user_properties(properties).get("reset") == "repeated":
        outcome = Outcome.RESET
    elif isinstance(error, GenerationChanged):
        outcome = Outcome.UNCHECKED
    else:
        outcome = Outcome.GAP
    return SessionStatus(outcome, error.code, error.reason)
