"""Finds the clients that have published most in the last 15 minutes, in bounded memory.

Messages are counted in periods of PERIOD_MS. The current period tracks up to COUNTED_MAX clients.
When that table is full, and when the period ends, only the heaviest publishers are kept. So a count
may be too low, but is never too high, and only the smaller publishers are forgotten.
"""

from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from heapq import nlargest
from operator import attrgetter
from typing import Final, Literal

from storage.topics.filters import Filters

PERIOD_MS: Final = 5 * 60_000
PERIODS: Final = 3
COUNTED_MAX: Final = 4096
KEPT_MAX: Final = 64
"""A trimmed period keeps this many top clients by messages, and this many by bytes."""
NAMED_IN_LOSS: Final = 3


@dataclass(slots=True)
class PublisherTotal:
    """What one client has published.

    bytes: The size of the payloads.
    topic: The topic of its last message.
    """

    client_id: bytes
    topic: bytes
    messages: int = 0
    bytes: int = 0


class Publishers:
    """Counts messages by their publisher."""

    def __init__(self, now_ms: int) -> None:
        self._present: dict[bytes, PublisherTotal] = {}
        self._past: deque[dict[bytes, PublisherTotal]] = deque(maxlen=PERIODS - 1)
        self._begins_ms = deque([now_ms], maxlen=PERIODS)

    @property
    def since_ms(self) -> int:
        """When the oldest period began."""
        return self._begins_ms[0]

    def count(self, client_id: bytes, topic: bytes, size: int, messages: int = 1) -> None:
        """Count a client's messages. ``size`` is the total size of their payloads."""
        published = self._present.get(client_id)
        if published is None:
            if len(self._present) >= COUNTED_MAX:
                self._present = _heavy(self._present)
            published = self._present[client_id] = PublisherTotal(client_id, topic)
        published.topic = topic
        published.messages += messages
        published.bytes += size

    def turn(self, now_ms: int) -> None:
        """Begin a new period if the current period has lasted PERIOD_MS."""
        if now_ms - self._begins_ms[-1] >= PERIOD_MS:
            self._past.append(_heavy(self._present))
            self._present = {}
            self._begins_ms.append(now_ms)

    def heaviest(self) -> Collection[PublisherTotal]:
        """Return the clients with most messages and those with most bytes, in no order."""
        totals: dict[bytes, PublisherTotal] = {}
        for period in (*self._past, _heavy(self._present)):
            for client_id, one in period.items():
                total = totals.setdefault(client_id, PublisherTotal(client_id, one.topic))
                total.topic = one.topic
                total.messages += one.messages
                total.bytes += one.bytes
        return totals.values()

    def behind(
        self, filters: Collection[bytes], measure: Literal["messages", "bytes"]
    ) -> tuple[tuple[bytes, int, int], ...]:
        """Return the publishers that probably filled a backlog, as (client id, messages, bytes).

        The result is for ``LostBacklog.publishers``. A client is named only if its last topic
        matches the backlog's ``filters``, because other clients may not have contributed.
        """
        subscribed: Filters[bytes] = Filters()
        for name in filters:
            subscribed[name] = name
        own = (one for one in self.heaviest() if one.client_id and subscribed.match(one.topic))
        named = nlargest(NAMED_IN_LOSS, own, key=attrgetter(measure))
        return tuple((one.client_id, one.messages, one.bytes) for one in named)


def _heavy(period: Mapping[bytes, PublisherTotal]) -> dict[bytes, PublisherTotal]:
    return {
        one.client_id: one
        for measure in ("messages", "bytes")
        for one in nlargest(KEPT_MAX, period.values(), key=attrgetter(measure))
    }
