"""Bounded tables of the clients that have one kind of problem.

Each kind has its own table of up to CLIENTS_MAX clients, which evicts the least recent client.
Unauthenticated connections can cause only refusals and timeouts, so they evict no other problems.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from broker_ext.metrics.problem_kinds import (
    ClientProblem,
    ProblemKind,
)

if TYPE_CHECKING:
    from broker_ext.metrics.events import Event


CLIENTS_MAX: Final = 10_000
RECENT_MS: Final = 15 * 60_000


@dataclass(slots=True)
class Streak:
    """A series of similar events of one client, such as consecutive refusals.

    since_ms: When the first event occurred.
    last: The newest event.
    times: The number of events.
    earlier_address: The address in the event before the newest, or "" if there is none.
    """

    since_ms: int
    last: Event
    times: int = 1
    earlier_address: str = ""


@dataclass(slots=True)
class Recurrence[T]:
    """The repeated occurrences of one client's problem that is not derived from events.

    last: The details of the latest occurrence.
    """

    since_ms: int
    last_ms: int
    last: T
    times: int = 1


class Streaks(OrderedDict[str, Streak]):
    """The streaks of one kind by client id, the least recent first."""

    def extend(self, event: Event) -> None:
        """Add an event to its client's streak, or begin a new streak."""
        streak = self.get(event.client_id)
        if streak is None:
            self[event.client_id] = Streak(event.at_ms, event)
            if len(self) > CLIENTS_MAX:
                self.popitem(last=False)
            return
        streak.earlier_address, streak.last = streak.last.address, event
        streak.times += 1
        self.move_to_end(event.client_id)


class Recurrences[T](OrderedDict[bytes, Recurrence[T]]):
    """The recurrences of one kind by client id, the least recent first.

    times_min: The number of occurrences that counts as a problem.
    describe: Returns the text of the problem.
    lasts_ms: How long the problem is current after it last occurred.
    applies: Returns False if the problem has ended before that time.
    """

    def __init__(
        self, times_min: int, describe: Callable[[Recurrence[T]], str], lasts_ms: int = RECENT_MS
    ) -> None:
        super().__init__()
        self._lasts_ms = lasts_ms
        self._times_min = times_min
        self._describe = describe
        self.applies: Callable[[], bool] = lambda: True

    def add(self, client_id: bytes, details: T, now_ms: int, *, is_new: bool = True) -> None:
        """Record an occurrence, and evict the least recent client if the table is full.

        is_new: False if the last occurrence merely continues.
        """
        known = self.get(client_id)
        if known is None:
            self[client_id] = Recurrence(now_ms, now_ms, details)
            if len(self) > CLIENTS_MAX:
                self.popitem(last=False)
            return
        known.last_ms, known.last = now_ms, details
        known.times += is_new
        self.move_to_end(client_id)

    def is_news(self, client_id: bytes, now_ms: int) -> bool:
        """Return whether the client is known not to have had this problem recently.

        A table that is full of recent problems may have evicted the client.
        """
        known = self.get(client_id)
        if known is None and len(self) >= CLIENTS_MAX:
            known = next(iter(self.values()))
        return known is None or now_ms - known.last_ms >= self._lasts_ms

    def current(self, now_ms: int) -> Iterator[tuple[int, str]]:
        """Yield the ``times`` and the client id of each current problem."""
        for client_id, known in self.items():
            if self._is_current(known, now_ms):
                yield known.times, client_id.decode()

    def of(self, client_id: str, kind: ProblemKind, now_ms: int) -> Iterator[ClientProblem]:
        """Yield the problem of a client, if it is current."""
        known = self.get(client_id.encode())
        if known is not None and self._is_current(known, now_ms):
            text = self._describe(known)
            yield ClientProblem(client_id, kind, known.times, known.since_ms, known.last_ms, text)

    def _is_current(self, known: Recurrence[T], now_ms: int) -> bool:
        is_recent = now_ms - known.last_ms < self._lasts_ms
        return is_recent and known.times >= self._times_min and self.applies()
