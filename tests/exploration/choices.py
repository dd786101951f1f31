"""Strategies that choose the order of events in an exploration.

At a *choice point*, several events (``Option``) are possible, and the first is the default. Each
event belongs to an actor: the event loop, the store, a client or a plugin. A *schedule* lists the
deviations from the default: ``"7=1 12=2"`` takes option 1 at choice point 7, and option 2 at choice
point 12. Both count from 0.

To *delay* an actor is to skip it until nothing else can happen. One deviation thus makes a write, a
plugin or a client as late as possible, which would otherwise take hundreds of specific choices.
This is the delay bounding of Emmi, Qadeer and Rakamaric.
"""

import random
from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

__all__ = ["Chooser", "Delays", "Option", "Replay", "Usual", "Wandering", "systematic"]


class Option(NamedTuple):
    """An event that can happen next.

    actor: who causes the event.
    name: the description in the trace.
    rank: 0 for a normal event. An event of a higher rank, such as a fault, is never the default.
    """

    actor: str
    name: str
    do: Callable[[], None]
    rank: int = 0


class Chooser(Protocol):
    def choose(self, options: Sequence[Option]) -> int:
        """Return the index of the next event. There are at least two options."""
        ...


class Usual:
    """Always chooses the default option."""

    def choose(self, options: Sequence[Option]) -> int:
        del options
        return 0


class Replay:
    """Repeats the choices of a recorded schedule."""

    def __init__(self, taken: dict[int, int]) -> None:
        self._taken = taken
        self._point = -1

    @classmethod
    def read(cls, text: str) -> Replay:
        """Parse a schedule such as ``"7=1 12=2"``."""
        pairs = (pair.split("=") for pair in text.split())
        return cls({int(point): int(index) for point, index in pairs})

    def choose(self, options: Sequence[Option]) -> int:
        self._point += 1
        return min(self._taken.get(self._point, 0), len(options) - 1)


class Delays:
    """Delays actors at the given choice points, and otherwise chooses the default.

    at: choice point -> index of the option to take; the actors of those before it are delayed.
    widths: how many options each choice point had, for ``systematic``.
    """

    def __init__(self, at: dict[int, int]) -> None:
        self._at = at
        self._late: list[str] = []
        self.widths: list[int] = []

    def choose(self, options: Sequence[Option]) -> int:
        order = self._order(options)
        point = len(self.widths)
        self.widths.append(len(order))
        skip = self._at.get(point, 0)
        if skip >= len(order):
            skip = 0
        if not options[order[skip]].rank:
            for index in order[:skip]:
                if options[index].actor not in self._late:
                    self._late.append(options[index].actor)
        return order[skip]

    def _order(self, options: Sequence[Option]) -> list[int]:
        """Sort the options: normal events, then those of delayed actors, then higher ranks."""
        late = self._late
        if late and all(o.rank or o.actor in late for o in options):
            late.clear()  # only delayed actors are left, so their delay ends
        return sorted(
            range(len(options)), key=lambda i: (options[i].rank, options[i].actor in late, i)
        )


class Wandering:
    """Chooses at random, with one of three strategies that the seed selects.

    "coin" chooses uniformly. "rare" seldom deviates from the default. "late" gives the actors
    priorities that seldom change, so that some actors are very late.
    """

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)  # noqa: S311 - chance, not secrets
        self._manner = self._random.choice(("coin", "rare", "late", "late"))
        self._rate = self._random.choice((0.03, 0.1, 0.3))
        self._priorities: dict[str, float] = {}

    def choose(self, options: Sequence[Option]) -> int:
        draw = self._random
        usual = [i for i, option in enumerate(options) if option.rank == 0]
        unusual = [i for i, option in enumerate(options) if option.rank]
        if unusual and (not usual or draw.random() < self._rate / 3):
            return draw.choice(unusual)
        if self._manner == "coin":
            return draw.choice(usual)
        if self._manner == "rare":
            return draw.choice(usual) if draw.random() < self._rate else usual[0]
        priorities = self._priorities
        if draw.random() < self._rate:
            priorities[options[draw.choice(usual)].actor] = draw.random()
        return max(
            usual, key=lambda i: priorities.setdefault(options[i].actor, 0.5 + draw.random())
        )


def systematic(
    run: Callable[[Delays], None], *, delays_max: int, schedules_max: int, seed: int = 0
) -> Iterator[Delays]:
    """Run the schedules with no delay, then with one delay, and so on. Yield after each run.

    If the schedules with some number of delays exceed ``schedules_max``, ``seed`` draws a sample.
    """
    frontier: list[dict[int, int]] = [{}]
    draw = random.Random(seed)  # noqa: S311 - chance, not secrets
    left = schedules_max
    for delays in range(delays_max + 1):
        following: list[dict[int, int]] = []
        if len(frontier) > left:
            frontier = draw.sample(frontier, left)
        for at in frontier:
            chooser = Delays(at)
            run(chooser)
            yield chooser
            if delays < delays_max:
                first = max(at, default=-1) + 1
                for point in range(first, len(chooser.widths)):
                    following += [{**at, point: i} for i in range(1, chooser.widths[point])]
        left -= len(frontier)
        if left <= 0:
            return
        frontier = following
