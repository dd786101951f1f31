"""A clock that tests move."""

import uuid


class ManualClock:
    """A clock that tests move. Starts at 1,000,000,000,000 ms."""

    __slots__ = ("_boot_id", "_mono_ms", "_now_ms", "_wall_ms")

    def __init__(self, now_ms: int = 1_000_000_000_000) -> None:
        self._now_ms = now_ms
        self._wall_ms = now_ms
        self._mono_ms = 0
        self._boot_id = uuid.uuid4().hex

    def now_ms(self) -> int:
        return self._now_ms

    def wall_ms(self) -> int:
        return self._wall_ms

    def monotonic(self) -> float:
        return self._mono_ms / 1000

    def boot_id(self) -> str:
        return self._boot_id

    def go_on_from(self, ms: int) -> None:
        self._now_ms = ms

    def advance(self, *, ms: int) -> None:
        """Move all clocks."""
        self._now_ms += ms
        self._wall_ms += ms
        self._mono_ms += ms

    def jump(self, *, ms: int) -> None:
        """Simulate a reboot, after which the wall clock differs by ``ms``."""
        self._boot_id = uuid.uuid4().hex
        self._now_ms += ms
        self._wall_ms += ms

    def set_right(self, *, ms: int) -> None:
        """Set the wall clock while the broker runs."""
        self._wall_ms += ms


def pass_time(broker, seconds):
    """Advance a broker's manual clock, and check the connections' deadlines after each second."""
    for _ in range(seconds):
        broker.clock.advance(ms=1000)
        broker.core.connection_set.check_deadlines(broker.clock.monotonic())
