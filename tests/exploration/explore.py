"""Run a scenario under many schedules."""

import gc
import logging
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from tests.exploration.choices import Replay, Wandering, systematic
from tests.exploration.world import Violation

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.exploration.choices import Chooser

__all__ = ["Explored", "Scenario", "explore", "replay"]

DELAYS_MAX = 2


class Explorable(Protocol):
    """A ``World`` or a ``Cluster``.

    trace: the names of the events so far.
    taken: the schedule so far, as choice point -> index of the chosen option.
    """

    trace: list[str]
    taken: dict[int, int]

    def run(self) -> None:
        """Run to the end, in the chooser's order. Raises Violation if a promise is broken."""
        ...


@dataclass(frozen=True, slots=True)
class Scenario:
    """A named scenario. ``make`` builds a fresh world for a chooser."""

    name: str
    make: Callable[[Chooser], Explorable]


@dataclass(slots=True)
class Explored:
    """The number of schedules that ran, and the report of the first violation, if any."""

    schedules: int = 0
    violation: str = ""


def _run(scenario: Scenario, chooser: Chooser, found: Explored, how: str) -> None:
    found.schedules += 1
    try:
        scenario.make(chooser).run()
    except Violation as violation:
        found.violation = f"scenario: {scenario.name}, {how}\n{violation}"


def explore(scenario: Scenario, schedules: int, seed: int) -> Explored:
    """Run a scenario under many schedules, and stop at the first violation.

    Systematic schedules (up to DELAYS_MAX delays) alternate with random schedules, because some
    violations are found by only one of the two kinds.
    """
    found = Explored()
    before = logging.root.manager.disable
    logging.disable(logging.WARNING)
    gc.collect()
    gc.freeze()
    try:
        walk = systematic(
            lambda chooser: _run(scenario, chooser, found, "systematic"),
            delays_max=DELAYS_MAX,
            schedules_max=schedules // 2,
            seed=seed,
        )
        for n in range(schedules - schedules // 2):
            _run(scenario, Wandering(seed + n), found, f"seed {seed + n}")
            if not found.violation:
                next(walk, None)
            if found.violation:
                break
    finally:
        logging.disable(before)
    return found


def replay(scenario: Scenario, schedule: str) -> Explored:
    """Run one schedule, as ``World.failure_report`` wrote it."""
    found = Explored()
    _run(scenario, Replay.read(schedule), found, "replayed")
    return found
