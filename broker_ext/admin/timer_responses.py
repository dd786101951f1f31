"""The results of the operations on timers. The rules of ``responses`` apply."""

from typing import TypedDict


class DelayedRow(TypedDict):
    """A pending delayed message.

    number: Identifies the message while it is pending. A replacement has a new number.
    key: The publisher's key, or "".
    """

    number: int
    key: str
    topic: str
    due_ms: int
    expires_ms: int
    qos: int
    retain: bool
    payload_bytes: int


class DelayedPage(TypedDict):
    """Pending delayed messages, in the order in which they are due."""

    delayed: list[DelayedRow]
    next: str


class Cancelled(TypedDict):
    """Whether the message was still pending."""

    cancelled: bool


class TracedDelays(TypedDict):
    """The pending delayed messages of a topic.

    first: The ten that are due next.
    """

    count: int
    first: list[DelayedRow]


class SilentRow(TypedDict):
    """A source that has sent nothing since its silent event.

    silent_ms: The time of the event.
    period_s: The period of the source's filter, or quiet_s if the period was raised beyond that.
    quiet_s: The source had sent nothing for at least this long before the event. This exceeds the
        period after a restart or a pause of the broker.
    """

    source: str
    silent_ms: int
    period_s: float
    quiet_s: float


class SilentPage(TypedDict):
    """Silent sources, the most recent silence first."""

    silent: list[SilentRow]
    next: str
