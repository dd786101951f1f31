"""The timeouts of all connections, on a timer wheel with one slot for each second.

An idle connection is checked once per Keep Alive. A busy connection reads no clock and moves no
timer. It only remembers the current ``Tick``, which gets its timestamp when the wheel advances. So
a Keep Alive expires up to two ticks late, and never early.
"""

from collections.abc import Callable
from dataclasses import dataclass
from heapq import heappop, heappush
from math import inf

from storage.system.clock import Clock


@dataclass(slots=True)
class Tick:
    """The time between two advances of the wheel."""

    ended_s: float = inf


class Timer:
    """The timeouts of one connection.

    check: is called with the time, and returns when to call it again (inf for never).
    heard: the tick in which the client last sent something.
    deadline_s: the deadline that ``limit`` has set.
    """

    __slots__ = ("_slot", "check", "deadline_s", "heard", "wheel")

    def __init__(self, wheel: TimerWheel, check: Callable[[float], float]) -> None:
        self.wheel = wheel
        self.check: Callable[[float], float] | None = check
        self.heard = wheel.tick
        self.deadline_s = inf
        self._slot: set[Timer] | None = None

    def limit(self, seconds: float) -> None:
        """Set a deadline that the client's packets do not move."""
        self.deadline_s = self.wheel.clock.monotonic() + seconds
        if self._slot is not self.wheel.changed:
            self._move(self.wheel.changed)

    def restart_keep_alive(self) -> None:
        """Count the client's silence from now on."""
        self.heard = self.wheel.tick
        if self._slot is not self.wheel.changed:
            self._move(self.wheel.changed)

    def check_at(self, time_s: float) -> None:
        """Schedule the next call of ``check``, or no call if ``time_s`` is inf."""
        self._move(self.wheel.slot(int(time_s)) if time_s < inf else None)

    def _move(self, slot: set[Timer] | None) -> None:
        if self._slot is not None:
            self._slot.discard(self)
            if not self._slot:
                self._slot.clear()  # frees the set's memory: the slot stays for up to 27 hours
        self._slot = slot if self.check is not None else None
        if self._slot is not None:
            self._slot.add(self)

    def stop(self) -> None:
        """Stop the timer permanently."""
        self.check = None
        self._move(None)


class TimerWheel:
    """The timers of one broker.

    changed: the timers whose times have changed. A short-lived connection never gets as far as a
        slot.
    """

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.tick = Tick()
        self.changed: set[Timer] = set()
        self._slots: dict[int, set[Timer]] = {}
        self._seconds: list[int] = []  # a heap of the keys of _slots

    def slot(self, second: int) -> set[Timer]:
        """Return the set of timers that are due in the given second."""
        slot = self._slots.get(second)
        if slot is None:
            slot = self._slots[second] = set()
            heappush(self._seconds, second)
        return slot

    def advance(self, now_s: float) -> None:
        """Check the timers that are due."""
        self.tick.ended_s = now_s
        due, self.changed = list(self.changed), set()
        while self._seconds and self._seconds[0] <= now_s:
            due += self._slots.pop(heappop(self._seconds))
        try:
            while due:
                timer = due.pop()
                if timer.check is not None:
                    timer.check_at(timer.check(now_s))
        finally:
            self.tick = Tick()
            for timer in due:  # an error in one connection must not switch off the other timers
                timer.check_at(0)
