"""Keeps the broker's time consistent across restarts, even if the wall clock is wrong.

If deadlines followed the wall clock, setting that clock could expire every session. So every stored
time is *broker time* (``Clock.now_ms``), which follows the monotonic clock and never goes back. The
store keeps a ``Timeline``, from which the next start continues the broker time.

People and other programs are shown *dates*: broker times that are shifted to the wall clock. A
correction of the wall clock also corrects the dates since the machine's last boot.
"""

from datetime import UTC, datetime
from typing import Final, NamedTuple

from storage.system.clock import Clock

EARLIEST_MS: Final = 1_000_000_000_000
"""Broker time begins in 2001 at the earliest. A machine without a clock boots in 1970, where "a
month ago" would be negative, and a time could not be told from a duration."""
DOWNTIME_MS_MAX: Final = 365 * 86_400_000
STEP_MS: Final = 2000
"""The wall clock counts as set when it has moved by more than this against the monotonic one."""
SHIFTS_MAX: Final = 100


class ClockReading(NamedTuple):
    """The clocks of the machine at one moment.

    boot_id: as ``Clock.boot_id`` returns it.
    downtime_ms_max: the longest outage that counts. None keeps the limit of the last start.
    """

    wall_ms: int
    monotonic_ms: int
    boot_id: str
    downtime_ms_max: int | None = None

    @classmethod
    def of(cls, clock: Clock, downtime_ms_max: int | None = None) -> ClockReading:
        """Read a clock now."""
        return cls(clock.wall_ms(), int(clock.monotonic() * 1000), clock.boot_id(), downtime_ms_max)


class Shift(NamedTuple):
    """The date of a broker time from ``since_ms`` on is that time plus ``by_ms``."""

    since_ms: int
    by_ms: int


class Timeline(NamedTuple):
    """How broker time relates to the clocks of the machine. The default is for a new store.

    now_ms: the broker time at which the clocks were read.
    monotonic_ms: the monotonic clock at that time.
    boot_id: the boot that ``monotonic_ms`` belongs to; "" means that it is not known.
    lag_ms: how far broker time was behind the wall clock when that was last set.
    downtime_ms_max: the longest outage that counts.
    shifts: the shifts to the wall clock, the oldest first. The last is for this boot.
    """

    now_ms: int = 0
    monotonic_ms: int = 0
    boot_id: str = ""
    lag_ms: int = 0
    downtime_ms_max: int = DOWNTIME_MS_MAX
    shifts: tuple[Shift, ...] = (Shift(0, 0),)

    def resumed(self, reading: ClockReading, seen_ms: int, known_ms: int = 0) -> Timeline:
        """Return the timeline of a broker that starts now, with broker time advanced by the outage.

        Without a reboot, the monotonic clock measures the outage. After a reboot the wall clock
        does, less the corrections that the broker has seen. A wall clock that was wrong in the last
        run may or may not have been corrected since, so the shorter of the two possible outages
        counts, unless it is negative. An outage above ``downtime_ms_max`` is then treated as a
        clock error, and ignored.

        seen_ms: the latest broker time in the store, 0 in a new store.

        known_ms: the current broker time, if the last owner of a cluster has reported it.
        """
        last_ms = max(self.now_ms, seen_ms)
        limit_ms = reading.downtime_ms_max
        timeline = self if limit_ms is None else self._replace(downtime_ms_max=limit_ms)
        is_same_boot = self.boot_id == reading.boot_id != ""
        if is_same_boot and reading.monotonic_ms >= self.monotonic_ms:
            now_ms = max(known_ms or self.time_at(reading.monotonic_ms), last_ms)
            return timeline.observed(reading, now_ms)
        now_ms = known_ms or reading.wall_ms - self.lag_ms
        if not known_ms and self.now_ms:  # else there is no shift, or it is damaged
            shift_ms = self.shifts[-1].by_ms
            continued_ms = reading.wall_ms - shift_ms
            if last_ms <= continued_ms and not last_ms <= now_ms <= continued_ms:
                now_ms, timeline = continued_ms, timeline._replace(lag_ms=max(shift_ms, 0))
        if not known_ms and last_ms and now_ms - last_ms > timeline.downtime_ms_max:
            now_ms = last_ms
        now_ms = max(now_ms, last_ms, EARLIEST_MS)
        shift = Shift(last_ms + 1 if last_ms else 0, _rounded(reading.wall_ms - now_ms))
        return timeline._replace(
            now_ms=now_ms,
            monotonic_ms=reading.monotonic_ms,
            boot_id=reading.boot_id,
            shifts=(*self._distinct_shifts(), shift) if last_ms else (shift,),
        )

    def _distinct_shifts(self) -> list[Shift]:
        """Return the newest shifts, without those that repeat the one before."""
        shifts: list[Shift] = []
        for shift in self.shifts:
            if not shifts or abs(shift.by_ms - shifts[-1].by_ms) > STEP_MS:
                shifts.append(shift)
        return shifts[1 - SHIFTS_MAX :]

    def observed(self, reading: ClockReading, now_ms: int) -> Timeline:
        """Return the timeline after a later reading in the same boot, at broker time ``now_ms``."""
        timeline = self._replace(now_ms=now_ms, monotonic_ms=reading.monotonic_ms)
        *earlier, current = self.shifts
        if abs(reading.wall_ms - now_ms - current.by_ms) <= STEP_MS:
            return timeline
        by_ms = _rounded(reading.wall_ms - now_ms)
        # A clock that was set back may be the wrong one. If it counted as a negative lag, a reboot
        # with the right clock would look like a long outage.
        shifts = (*earlier, current._replace(by_ms=by_ms))
        return timeline._replace(lag_ms=max(by_ms, 0), shifts=shifts)

    def time_at(self, monotonic_ms: int) -> int:
        """Return the broker time at a reading of the monotonic clock in the same boot."""
        return self.now_ms + monotonic_ms - self.monotonic_ms

    @property
    def is_shifted(self) -> bool:
        """Whether any date differs from its broker time."""
        return any(shift.by_ms for shift in self.shifts)

    def date_of(self, time_ms: int) -> int:
        """Return the date of a broker time, in milliseconds since 1970."""
        newest_first = (shift for shift in reversed(self.shifts) if shift.since_ms <= time_ms)
        return time_ms + next(newest_first, self.shifts[0]).by_ms

    def time_of(self, date_ms: int) -> int:
        """Convert a date to broker time. A date in an ignored outage gives that outage's start."""
        until_ms = None
        for shift in reversed(self.shifts):
            time_ms = date_ms - shift.by_ms
            if time_ms >= shift.since_ms:
                return time_ms if until_ms is None else min(time_ms, until_ms)
            until_ms = shift.since_ms - 1
        return max(date_ms - self.shifts[0].by_ms, 1)


def utc(date_ms: int) -> datetime:
    """Return a date as a ``datetime`` in UTC."""
    return datetime.fromtimestamp(date_ms / 1000, UTC)


def date_text(date: int | datetime) -> str:
    """Format a date for people, such as 2026-05-17 08:30:00 UTC. A number is in milliseconds."""
    return f"{date if isinstance(date, datetime) else utc(date):%Y-%m-%d %H:%M:%S} UTC"


def iso_date(date_ms: int) -> str:
    """Format a date exactly and as one word, such as 2026-05-17T08:30:00.000Z."""
    return f"{utc(date_ms):%Y-%m-%dT%H:%M:%S}.{date_ms % 1000:03}Z"


def iso_second(date_ms: int) -> str:
    """Format a date as one word, rounded down to a second, such as 2026-05-17T08:30:00Z."""
    return f"{utc(date_ms):%Y-%m-%dT%H:%M:%SZ}"


def _rounded(shift_ms: int) -> int:
    """Return 0 for a shift that is only the time between two readings, or a short restart."""
    return shift_ms if abs(shift_ms) > STEP_MS else 0
