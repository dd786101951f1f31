"""What a destination answers to one message."""

from typing import NamedTuple

from storage.api.outbox import Failure


class SendResult(NamedTuple):
    """The result of a send.

    failure: NONE if the receiver has the message, and UNAVAILABLE if the receiver certainly
        accepted nothing.
    detail: the sender's own text for the log, such as "HTTP 503".
    retry_at_ms: when the receiver wants the next attempt, or 0 if the receiver did not say.
    said: the first line of the receiver's answer, for the dead letter only.
    is_unreachable: there was no connection, so the message cannot be the cause.
    is_refused: a webhook's response says that the endpoint has not processed the request.
    is_busy: that response is 429 or 503, either of which a rate limit may send.
    is_withheld: no request was made (``sinks.withholding``).
    """

    failure: Failure = Failure.NONE
    detail: str = ""
    retry_at_ms: int = 0
    said: bytes = b""
    is_unreachable: bool = False
    is_refused: bool = False
    is_busy: bool = False
    is_withheld: bool = False

    @property
    def is_unclear(self) -> bool:
        """Whether the send failed in a way that either the message or the destination may cause."""
        return self.failure is Failure.INDETERMINATE and not self.retry_at_ms

    def __repr__(self) -> str:
        """Without the receiver's answer (P13)."""
        return f"SendResult({self.failure.name}, {self.detail!r})"
