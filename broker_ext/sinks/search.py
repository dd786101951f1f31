"""Finds out whether a webhook's server errors are the fault of the endpoint or of some messages.

An endpoint that is down answers HTTP 500, and so does a working endpoint that cannot process one
device's messages. The sink pauses in both cases. During the pause, it searches its queue for a
message that the endpoint accepts:

1. The sink sends the first message of the queue. If an outage has just ended, this send succeeds,
   so no newer message overtakes the backlog.
2. Otherwise, the sink sends each message that it has not tried yet, one at a time and in order.
   Retries are skipped, because they probably fail again, and each may take a whole timeout.
   Topics that have not failed in this search go first, so that one device's burst of slow failures
   does not hide the other devices.

A failed send of a search does not count as an attempt, and the message keeps its place. A search
begins at most once a second, and only if there are new messages.

If an outage ends during step 2, the accepted message overtakes the messages that were tried before.
A webhook with one worker promises order, so its search tries only the oldest message of each topic.
Messages that await a retry have already lost their place in that order.

An overloaded endpoint accepts a few requests at random. Searches would end each of its pauses, so
the endpoint would get several times the requests, and the backlog would use up a short ``retry``.
A bad message fails every time, so a successful retry shows that the endpoint itself is *unstable*.
The sink then waits out its pauses without searching.
"""

from enum import Enum, auto
from typing import Final

from broker_ext.sinks.retry_share import FRONT, LATE_ATTEMPTS, Place, place_of
from storage.api.outbox import Claimed, Failure, Message

UNSTABLE_MS: Final = 300_000
"""The longest time for which a successful retry prevents searches."""
STABLE_AFTER_ACCEPTED: Final = 10
"""An endpoint that accepts this many messages in a row is stable again."""
FEW_ATTEMPTS: Final = 5
"""A search does send a retry with at most this many attempts left: the free try may save it."""


class SearchStep(Enum):
    """The message that a search sends next."""

    NONE = auto()
    FIRST = auto()
    OTHER_TOPIC = auto()
    """Look ahead for an untried message whose topic has not failed in this search."""
    UNTRIED = auto()


class QueueSearch:
    """The progress of one sink's search.

    step: the message to send next.
    has_new_messages: messages may have been enqueued since the last search began.
    tried_through: the (due_ms, id) of the last message in the queue that got a server error.
    keeps_topic_order: no message may overtake a queued message with the same topic.
    """

    def __init__(self, *, keeps_topic_order: bool) -> None:
        self.keeps_topic_order = keeps_topic_order
        self._failed_topics: dict[int, Place] = {}
        """By the hash of a topic, the (due_ms, id) of the last message that a search has passed."""
        self.step = SearchStep.NONE
        self.has_new_messages = True
        self.tried_through = FRONT
        self._looked_through = FRONT
        """How far the step OTHER_TOPIC has looked ahead."""
        self._first_failures: dict[int, int] = {}
        """By the hash of a topic, the id of the first message that failed in this search."""
        self._worked_ms = 0
        """When a search last found that the endpoint accepts other messages than the first."""
        self._answered_ms = 0
        """When the endpoint last accepted or rejected a message."""
        self._unstable_until_ms = 0
        self._accepted_in_a_row = 0

    def begin(self, now_ms: int) -> None:
        """Begin a search if there are new messages, unless a search is running."""
        if now_ms < self._unstable_until_ms:
            return
        if self.has_new_messages and self.step is SearchStep.NONE:
            self.step, self.has_new_messages = SearchStep.FIRST, False
            self._first_failures.clear()

    @property
    def place(self) -> Place:
        """The place in the queue behind which the next step begins."""
        if self.step is SearchStep.OTHER_TOPIC:
            return max(self.tried_through, self._looked_through)
        return self.tried_through if self.step is SearchStep.UNTRIED else FRONT

    def admit(self, claimed: Claimed, step: SearchStep) -> bool:
        """Return whether to send the message of a search's claim. If not, the search moves on."""
        if not claimed.messages:
            if not claimed.more:
                has_looked_ahead = self.step is SearchStep.OTHER_TOPIC
                self.step = SearchStep.UNTRIED if has_looked_ahead else SearchStep.NONE
            return False
        (message,) = claimed.messages
        if step is not SearchStep.FIRST and self._must_skip(message, step):
            self._move_past(message, step)
            return False
        return True

    def _must_skip(self, message: Message, step: SearchStep) -> bool:
        """Return whether a message is probably bad, or could break the order of its topic."""
        if (
            message.failure is Failure.INDETERMINATE
            and message.attempts_max - message.attempts > FEW_ATTEMPTS
        ):
            return True
        topic = _topic_hash(message)
        if step is SearchStep.OTHER_TOPIC:
            return topic in self._first_failures
        return topic in self._failed_topics or self._first_failures.get(topic) == message.id

    def _move_past(self, message: Message, step: SearchStep) -> None:
        """Continue the search behind the message."""
        place = place_of(message)
        if step is SearchStep.OTHER_TOPIC:
            self._looked_through = place
            return
        self.tried_through = max(self.tried_through, place)
        failed = self._failed_topics
        if step is SearchStep.NONE:  # the message was the first, and leaves its place
            self._failed_topics = {topic: last for topic, last in failed.items() if last > place}
        elif self.keeps_topic_order and not message.failure:
            topic = _topic_hash(message)
            failed[topic] = max(failed.get(topic, place), place)

    def note_error(self, message: Message, step: SearchStep) -> None:
        """Note a server error, also outside a search."""
        self._accepted_in_a_row = 0
        self._move_past(message, step)
        if self.step is SearchStep.NONE:
            return
        if self.keeps_topic_order:  # such a search skips the failed topics anyway
            self.step = SearchStep.UNTRIED
        else:
            self.step = SearchStep.OTHER_TOPIC
            self._first_failures.setdefault(_topic_hash(message), message.id)

    def note_answer(self, message: Message, step: SearchStep, now_ms: int) -> None:
        """Note that the endpoint has accepted or rejected a message, also outside a search."""
        self._accepted_in_a_row += 1
        self._answered_ms = now_ms
        if self._accepted_in_a_row >= STABLE_AFTER_ACCEPTED:
            self._unstable_until_ms = 0
        elif message.failure is Failure.INDETERMINATE:
            self._unstable_until_ms, self._worked_ms = now_ms + UNSTABLE_MS, 0
        elif step in {SearchStep.OTHER_TOPIC, SearchStep.UNTRIED}:
            self._worked_ms = now_ms

    def blames(self, message: Message, now_ms: int) -> bool:
        """Return whether the endpoint was found working while the message waited."""
        is_stable = now_ms >= self._unstable_until_ms
        if message.attempts >= LATE_ATTEMPTS or (message.failure and is_stable):
            return message.created_ms <= self._answered_ms
        return message.due_ms <= self._worked_ms

    def reset(self) -> None:
        """End the search early. Earlier errors may have come from an outage, so forget them."""
        self.step, self.has_new_messages = SearchStep.NONE, True
        self.tried_through = self._looked_through = FRONT
        self._failed_topics.clear()


def _topic_hash(message: Message) -> int:
    assert message.message is not None, "a claimed message has a body"
    return hash(message.message.topic)
