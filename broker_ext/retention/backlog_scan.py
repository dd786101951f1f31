"""Which consumers need which part of the history, and how much of it. Pure.

A *backlog scan* counts what the store's index knows of consumers and filters
(``Store.backlog_owners``, ``Store.sizes``). It reads no message.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Final, NamedTuple

from storage.api import BacklogOwner, TopicSizes
from storage.rows.blocks import ONE_MESSAGE
from storage.topics.filters import Filters

OFFSET_MAX: Final = 1 << 63
"""Behind every message."""


class BacklogSize(NamedTuple):
    """How much history waits for a consumer. If two of its filters match a message, it counts
    twice.

    oldest: first offset of the first block that has some. loses_ms: when it will lose some;
    0 = not soon.
    """

    messages: int
    bytes: int
    owner: BacklogOwner
    oldest: int
    loses_ms: int = 0


@dataclass(slots=True)
class _FilterBacklog:
    """The messages that wait for one filter.

    after: the positions of the consumers that have it, ascending.
    sizes, oldest: at [n], size of the blocks that only the first n of them need, and the first one.
    sums, firsts: the same of all blocks from [n] on, the last n first.
    """

    after: list[int] = field(default_factory=list)
    sizes: list[int] = field(default_factory=lambda: [0])
    oldest: list[int] = field(default_factory=lambda: [OFFSET_MAX])
    sums: list[int] = field(default_factory=list)
    firsts: list[int] = field(default_factory=list)


class BacklogScan:
    """A count at one moment. First all consumers are added, then all sizes. Then it gives answers.

    head: of the history when it began. Later messages count as needed. unneeded_after: so does
    everything up to here. passed: filters with messages that their subscribers have passed.
    """

    def __init__(self, head: int) -> None:
        self.head = self.unneeded_after = head
        self.backlog_owners: list[BacklogOwner] = []
        self.passed: set[bytes] = set()
        self._in_flight: set[int] = set()
        self._waiting: Filters[_FilterBacklog] = Filters()

    def add_owner(self, owner: BacklogOwner, skipped: int = 0) -> None:
        """Add a consumer that needs history. skipped: it will not get the messages up to here."""
        if skipped > owner.after:
            owner = owner._replace(after=skipped)
        self.backlog_owners.append(owner)
        self._in_flight.update(owner.in_flight)
        for topic_filter, from_offset in owner.filters:
            waiting = self._waiting.get(topic_filter)
            if waiting is None:
                waiting = self._waiting[topic_filter] = _FilterBacklog()
            insort(waiting.after, max(owner.after, from_offset))
            waiting.sizes.append(0)
            waiting.oldest.append(OFFSET_MAX)

    def add_sizes(self, sizes: TopicSizes) -> None:
        """Add how much some blocks have of a topic or a filter."""
        topic, blocks, is_filter = sizes
        found = (
            list(filter(None, [self._waiting.get(topic)]))
            if is_filter
            else self._waiting.match(topic)
        )
        for waiting in found:
            for first, size in blocks:
                place = bisect_left(waiting.after, first)
                waiting.sizes[place] += size
                waiting.oldest[place] = min(waiting.oldest[place], first)
        first = blocks[0][0]
        if first <= min([self.head, *(waiting.after[0] for waiting in found)]):
            self.passed.add(topic)
            self.unneeded_after = min(self.unneeded_after, first - 1)

    def weigh(self, owner: BacklogOwner) -> BacklogSize:
        """Return how much history waits for a consumer."""
        total, oldest = 0, OFFSET_MAX
        for topic_filter, from_offset in owner.filters:
            waiting = self._waiting[topic_filter]
            if not waiting.sums:
                waiting.sums = list(accumulate(reversed(waiting.sizes)))
                waiting.firsts = list(accumulate(reversed(waiting.oldest), min))
            place = bisect_left(waiting.after, max(owner.after, from_offset))
            from_end = len(waiting.after) - place - 1
            total += waiting.sums[from_end]
            oldest = min(oldest, waiting.firsts[from_end])
        return BacklogSize(*divmod(total, ONE_MESSAGE), owner, oldest)

    def needed_after(self, topic: bytes) -> int:
        """No consumer needs messages of a topic up to this offset, unless they are in flight."""
        return min([self.head, *(waiting.after[0] for waiting in self._waiting.match(topic))])

    def is_in_flight(self, offset: int) -> bool:
        return offset in self._in_flight
