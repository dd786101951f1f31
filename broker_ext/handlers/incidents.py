"""Finds which of a handler's dead letters belong to a report, so that a command can name them.

``dead_letters`` and ``rejected_topics`` decide whether there is a report, and look only at recent
messages. But a bad release may have run for a weekend, and through many restarts. So while there is
a report, the older dead letters are read once too, and are grouped into *incidents*.
"""

from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from broker_ext.handlers.dead_letters import BURST_MS, PAGE, has_exception, is_unintended
from broker_ext.handlers.rejected_topics import LISTED_MS, TOPICS_MAX
from broker_ext.inline.bursts import BURST_LETTERS, is_burst
from broker_ext.inline.envelope import RetryEnvelope
from broker_ext.metrics.problems import TOPIC_BYTES_MAX
from storage.api.outbox import Failure, Message, OutboxReads

PAGES_MAX: Final = 125
"""One call of ``read`` reads no more pages."""
BURST_TOPICS_MAX: Final = 100
"""How many topics of a burst are counted. A topic with a majority is among the first."""
NEAR_MESSAGES: Final = 50
"""Dead letters this close together may be the beginning of a burst. A release that rejects about
a fifth of the messages causes its first burst only after a while."""


class LetterSummary(NamedTuple):
    """A dead letter without its payload. Summaries sort in the order of their queue.

    topic: the beginning of the topic.
    arrived_ms: when the message arrived, or 0 if no replay can pass the message.
    was_retried: such messages become dead letters in any order.
    """

    ended_ms: int
    id: int
    topic: bytes
    ordinal: int
    arrived_ms: int
    was_retried: bool

    @classmethod
    def of(cls, letter: Message) -> LetterSummary:
        """Summarize a dead letter. A retained copy has no offset, and a damaged letter no body."""
        envelope, body = RetryEnvelope.of(letter), letter.message
        topic = b"" if body is None else body.topic[:TOPIC_BYTES_MAX]
        is_replayable = body is not None and body.qos and letter.offset
        arrived_ms = envelope.arrived_ms if is_replayable else 0
        was_retried = any(failure is not Failure.REJECTED for _, failure in letter.failed_attempts)
        return cls(letter.ended_ms, letter.id, topic, envelope.ordinal, arrived_ms, was_retried)

    def is_near(self, previous: LetterSummary) -> bool:
        """Return whether this dead letter may have the cause of the previous dead letter."""
        has_order = not (self.was_retried or previous.was_retried)
        return not has_order or self.ordinal - previous.ordinal <= NEAR_MESSAGES


def earliest(*times_ms: int) -> int:
    """Return the earliest time that is not 0, or else 0."""
    return min(filter(None, times_ms), default=0)


@dataclass(slots=True)
class Incident:
    """Dead letters that probably have one cause.

    since_ms: the oldest arrival among the messages that a replay can pass, or 0.
    topics: for a burst, the dead letters of each topic.
    """

    first: LetterSummary
    last: LetterSummary
    since_ms: int = 0
    count: int = 0
    topics: dict[bytes, Incident] = field(default_factory=dict)

    def add(self, letter: LetterSummary) -> None:
        """Include a later dead letter."""
        self.last = letter
        self.since_ms = earliest(self.since_ms, letter.arrived_ms)
        self.count += 1

    @property
    def main_topic(self) -> Incident | None:
        """The dead letters of the topic that has the majority, if there is such a topic."""
        return next((one for one in self.topics.values() if 2 * one.count > self.count), None)


def _continued(incident: Incident | None, letter: LetterSummary, pause_ms: int) -> Incident:
    """Add a dead letter to an incident, or after a pause to a new incident."""
    if incident is None or letter.ended_ms - incident.last.ended_ms >= pause_ms:
        incident = Incident(letter, letter)
    incident.add(letter)
    return incident


class IncidentSearch:
    """Reads one queue from a time on. Begin a new search after a repair.

    is_complete: the search has reached the newest dead letter in its last ``read``.
    bursts: the bursts of the last day, oldest first. Bursts within LISTED_MS are one incident.
    unintended: the latest dead letters that the program has not rejected itself.
    topics: the latest dead letters with an exception or a reason, by their topic.
    """

    def __init__(
        self, outbox: OutboxReads, was_replayed: Callable[[Message], bool], since_ms: int
    ) -> None:
        self.is_complete = False
        self.bursts: deque[Incident] = deque()
        self.unintended: Incident | None = None
        self.topics: OrderedDict[bytes, Incident] = OrderedDict()
        self._outbox = outbox
        self._was_replayed = was_replayed
        self._after = (since_ms, 0)
        self._latest: deque[LetterSummary] = deque(maxlen=BURST_LETTERS)
        self._near: Incident | None = None
        """The latest dead letters that are each near the previous dead letter."""

    async def read(self, queue: bytes) -> None:
        """Read further dead letters. Raises StoreError."""
        for _ in range(PAGES_MAX):
            letters = await self._outbox.dead_letters(queue, self._after, PAGE)
            for letter in letters:
                if (letter.ended_ms, letter.id) > self._after:  # two calls may overlap
                    self._after = letter.ended_ms, letter.id
                    self._add(letter)
            if len(letters) < PAGE:
                self.is_complete = True
                return
        self.is_complete = False

    def _add(self, stored: Message) -> None:
        letter = LetterSummary.of(stored)
        if has_exception(stored):  # also if replayed, because a replay tolerates scattered errors
            before = self.topics.pop(letter.topic, None)
            self.topics[letter.topic] = _continued(before, letter, LISTED_MS)
            if len(self.topics) > TOPICS_MAX:
                self.topics.popitem(last=False)
        if self._was_replayed(stored):
            return
        if is_unintended(stored):
            self.unintended = _continued(self.unintended, letter, BURST_MS)
        if self._near and not letter.is_near(self._near.last):
            self._near = None
        self._near = _continued(self._near, letter, LISTED_MS)
        latest = self._latest
        if latest and letter.ended_ms - latest[-1].ended_ms >= BURST_MS:
            latest.clear()  # the ordinals of an earlier process may be near by chance
        latest.append(letter)
        if len(latest) == BURST_LETTERS and is_burst([one.ordinal for one in latest]):
            self._add_burst()
        if self.bursts and (burst := self.bursts[-1]).last >= self._near.first:
            burst.since_ms = earliest(burst.since_ms, self._near.since_ms)

    def _add_burst(self) -> None:
        bursts, first = self.bursts, self._latest[0]
        if bursts and first.ended_ms - bursts[-1].last.ended_ms < LISTED_MS:
            burst = bursts[-1]
            letters = [one for one in self._latest if one > burst.last]
        else:
            burst, letters = Incident(first, first), list(self._latest)
            bursts.append(burst)
        for letter in letters:
            burst.add(letter)
            if letter.topic in burst.topics or len(burst.topics) < BURST_TOPICS_MAX:
                burst.topics.setdefault(letter.topic, Incident(letter, letter)).add(letter)
        while burst.last.ended_ms - bursts[0].last.ended_ms > BURST_MS:
            bursts.popleft()

    def burst_with(self, letter: Message) -> Incident | None:
        """Return the burst that has a dead letter, if any."""
        summary = LetterSummary.of(letter)
        return next((one for one in self.bursts if one.first <= summary <= one.last), None)
