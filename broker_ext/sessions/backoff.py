"""When the broker repeats an access check that was denied or undecided, and for how long.

Paused subscriptions, undecided PUBLISH packets and undecided wills all follow these rules.
"""

from typing import Final, NamedTuple

from storage.system.backoff import Backoff

RECHECK_MS_MIN: Final = 1000
RECHECK_MS_MAX: Final = 30_000


def recheck_backoff() -> Backoff[int]:
    """Return the pauses between the checks of one question, in milliseconds."""
    return Backoff(RECHECK_MS_MIN, RECHECK_MS_MAX)


class Downtime(NamedTuple):
    """The outages of the whole access server.

    total_ms: the duration of all outages since the broker started, including a current outage.
    is_down: there is a current outage.
    """

    total_ms: int = 0
    is_down: bool = False


class UndecidedTopics:
    """The topics of one connection that are undecided, each with the start of its grace period.

    A grace period does not count outages of the whole server. So a server that is overloaded when
    the fleet returns still has the rest of the period to answer each client.

    topics_max: beyond this number, the oldest topic is forgotten.
    """

    __slots__ = ("_since_ms", "_topics_max")

    def __init__(self, topics_max: int) -> None:
        self._since_ms: dict[bytes, int] = {}
        self._topics_max = topics_max

    def __len__(self) -> int:
        return len(self._since_ms)

    def __contains__(self, topic: bytes) -> bool:
        return topic in self._since_ms

    def may_wait(self, topic: bytes, now_ms: int, grace_s: float, downtime: Downtime) -> bool:
        """Note that a topic is undecided, and return whether its grace period still lasts."""
        now_ms -= downtime.total_ms
        since_ms = self._since_ms.setdefault(topic, now_ms)
        if len(self._since_ms) > self._topics_max:
            del self._since_ms[next(iter(self._since_ms))]
        return downtime.is_down or now_ms < since_ms + grace_s * 1000

    def decided(self, topic: bytes) -> None:
        """Note an answer about a topic. The next outage has a new grace period."""
        self._since_ms.pop(topic, None)
