"""Judges whether the results of a replay have repaired its messages. This module does no I/O.

Scattered bad payloads are rejected in every replay. But a failure, a burst of errors or a majority
of errors suggests that the bad release is still running.
"""

from collections import Counter, deque
from typing import Final, NamedTuple

from broker_ext.inline.bursts import BURST_LETTERS, BURST_MESSAGES_MAX, is_burst, is_exception
from broker_ext.inline.delivery import SUCCESS, InlineDelivery
from broker_ext.metrics.events import text_of
from storage.api.outbox import Failure

_COUNTED_AS: Final = {SUCCESS: "handled", Failure.REJECTED: "rejected", Failure.EXPIRED: "expired"}


class ReplayPlace(NamedTuple):
    """A replayed message without its payload. Places sort in the order of the history."""

    ordinal: int
    offset: int
    arrival_ms: int

    @classmethod
    def of(cls, delivery: InlineDelivery) -> ReplayPlace:
        """Return the place of a delivery."""
        return cls(delivery.ordinal, delivery.entry.offset, delivery.arrival_ms)


class ReplayResults:
    """The results of one replay. An *error* is a rejection with an exception or a reason.

    counts: the messages that were "handled", "rejected", "failed", "expired" and "queued".
    said: the text of the latest exception, which may quote a payload (P13).
    failures_in_a_row: how many of the latest messages have failed.
    bursts_through: the offset at which the last burst of errors ends, or 0.
    """

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.said = ""
        self.failures_in_a_row = 0
        self.bursts_through = 0
        self._errors = 0
        self._latest_errors: deque[ReplayPlace] = deque(maxlen=BURST_LETTERS)
        self._first_fault: tuple[ReplayPlace, str] | None = None
        """The first failure or burst of errors, and its description."""

    def add(self, delivery: InlineDelivery, failure: Failure, said: bytes) -> None:
        """Count the result of a message."""
        kind = _COUNTED_AS.get(failure, "failed")
        self.counts[kind] += 1
        if kind == "failed":
            self._failed(delivery)
        else:
            self.failures_in_a_row = 0
        if is_exception(said):
            if kind == "failed" or not self.counts["failed"]:  # a reject must not hide a failure
                self.said = said.decode(errors="replace")
            if kind == "rejected":
                self._rejected_as_error(delivery)

    def _failed(self, delivery: InlineDelivery) -> None:
        self.failures_in_a_row += 1
        self._note_fault(
            ReplayPlace.of(delivery),
            f"the handler has failed, first on a message to {text_of(delivery.entry.topic)!r}. "
            "Correct the handler, or add the exception to reject_on if the payload is bad",
        )

    def _rejected_as_error(self, delivery: InlineDelivery) -> None:
        self._errors += 1
        latest = self._latest_errors
        latest.append(ReplayPlace.of(delivery))
        if len(latest) == BURST_LETTERS and is_burst([one.ordinal for one in latest]):
            self.bursts_through = max(self.bursts_through, max(latest).offset)
            self._note_fault(
                min(latest), "the handler has rejected many messages with an exception or a reason"
            )

    def _note_fault(self, place: ReplayPlace, why: str) -> None:
        if self._first_fault is None or place < self._first_fault[0]:
            self._first_fault = place, why

    @property
    def fault(self) -> str:
        """Why these results make a replay incomplete, or ""."""
        if self._first_fault is not None:
            return self._first_fault[1]
        if self.is_mostly_rejected:
            return "the handler has rejected most messages with an exception or a reason"
        return ""

    @property
    def is_mostly_rejected(self) -> bool:
        """Whether the bad release seems to be running still, in a replay too short for a burst.

        One error proves nothing, because a continued replay may begin with a bad payload.
        """
        return self._errors > max(1, self._called - self._errors)

    @property
    def has_repaired(self) -> bool:
        """Whether these results may end a report. Filtering out every message repairs nothing."""
        only_filters = self.counts["rejected"] and not (self.counts["handled"] or self._errors)
        return not (only_filters or self.is_mostly_rejected)

    @property
    def _called(self) -> int:
        return self.counts["handled"] + self.counts["rejected"] + self.counts["failed"]

    def doubtful_places(self) -> list[ReplayPlace]:
        """Return the first fault, and the errors that may yet begin a burst."""
        recent = self._called - BURST_MESSAGES_MAX
        places = [one for one in self._latest_errors if one.ordinal > recent]
        if self._first_fault is not None:
            places.append(self._first_fault[0])
        return places
