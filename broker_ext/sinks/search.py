"""Finds out whether a webhook's server errors are the fault of the endpoint or of some messages.

An endpoint that is down answers HTTP 500, and so does a working endpoint that cannot process one
device's messages. The sink pauses in both cases. During the pause, it searches its queue for a
message that the endpoint accepts:

1. The sink sends the first message of the queue. If an outage has just ended, this send succeeds,
   so no newer message overtakes the backlog.
2. Otherwise, the sink sends each message that it has not tried yet, one at a time and in order.

A failed send of a search does not count as an attempt, and the message keeps its place. A search
begins at most once a second, and only if there are new messages.
"""

from __future__ import annotations

from enum import Enum, auto

from storage.api.outbox import Message


class SearchStep(Enum):
    """The message that a search sends next."""

    NONE = auto()
    FIRST = auto()
    UNTRIED = auto()


class QueueSearch:
    """The progress of one sink's search.

    step: the message to send next.
    has_new_messages: messages may have been enqueued since the last search began.
    tried_through: the (due_ms, id) of the last message in the queue that got a server error.
    """

    def __init__(self) -> None:
        self.step = SearchStep.NONE
        self.has_new_messages = True
        self.tried_through = (0, 0)

    def begin(self) -> None:
        """Begin a search if there are new messages, unless a search is running."""
        if self.has_new_messages and self.step is SearchStep.NONE:
            self.step, self.has_new_messages = SearchStep.FIRST, False

    def note_error(self, message: Message) -> None:
        """Note a server error, also outside a search."""
        self.tried_through = max(self.tried_through, (message.due_ms, message.id))
        if self.step is SearchStep.FIRST:
            self.step = SearchStep.UNTRIED

    def finish(self) -> None:
        """End the search, because every message that is due has been tried."""
        self.step = SearchStep.NONE

    def reset(self) -> None:
        """End the search early. Earlier errors may have come from an outage, so forget them."""
        self.step, self.has_new_messages = SearchStep.NONE, True
        self.tried_through = (0, 0)
