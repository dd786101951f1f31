"""Broker time across restarts and reboots, with wall clocks that are wrong."""

from random import Random

import pytest

from storage.system.timeline import EARLIEST_MS, SHIFTS_MAX, ClockReading, Timeline

HOUR = 3_600_000
DAY = 24 * HOUR
YEAR = 365 * DAY
TODAY = 1_800_000_000_000


class Machine:
    """A simulated host. ``true_ms`` is the real time, and ``error_ms`` its wall clock's error."""

    def __init__(self, error_ms=0, downtime_ms_max=None):
        self.true_ms = self.booted_ms = TODAY
        self.error_ms, self.boots, self.downtime_ms_max = error_ms, 1, downtime_ms_max
        self.timeline = Timeline().resumed(self.reading, 0)

    @property
    def reading(self):
        uptime_ms = self.true_ms - self.booted_ms
        wall_ms = self.true_ms + self.error_ms
        return ClockReading(wall_ms, uptime_ms, str(self.boots), self.downtime_ms_max)

    @property
    def now_ms(self):
        return self.timeline.time_at(self.reading.monotonic_ms)

    def run(self, ms, error_ms=None):
        self.true_ms += ms
        self.error_ms = self.error_ms if error_ms is None else error_ms
        self.timeline = self.timeline.observed(self.reading, self.now_ms)

    def restart(self, down_ms, error_ms=0, *, reboots):
        """Restart the broker after ``down_ms``, and return how far broker time has advanced."""
        stopped_ms = self.now_ms
        self.true_ms += down_ms
        self.error_ms = error_ms
        if reboots:
            self.boots, self.booted_ms = self.boots + 1, self.true_ms
        self.timeline = self.timeline.resumed(self.reading, stopped_ms)
        return self.now_ms - stopped_ms


@pytest.mark.parametrize("reboots", [False, True])
def test_with_a_right_clock_broker_time_is_the_wall_clock(reboots):
    machine = Machine()
    assert machine.restart(30 * DAY, reboots=reboots) == 30 * DAY
    assert (machine.now_ms, machine.timeline.is_shifted) == (machine.true_ms, False)


@pytest.mark.parametrize("error_ms", [-3 * DAY, -TODAY, 9 * YEAR])
def test_a_clock_that_is_set_between_two_starts_changes_no_deadline(error_ms):
    machine = Machine(error_ms)
    assert machine.now_ms >= EARLIEST_MS
    assert machine.restart(HOUR, reboots=False) == HOUR
    assert machine.timeline.date_of(machine.now_ms) == machine.true_ms


@pytest.mark.parametrize("error_ms", [-3 * DAY, -TODAY])
def test_a_correction_does_not_count_as_downtime_after_a_reboot(error_ms):
    machine = Machine(error_ms)
    machine.run(HOUR, error_ms=0)
    assert machine.restart(HOUR, reboots=True) == HOUR


def test_a_boot_years_ahead_does_not_count_and_later_outages_do():
    machine = Machine()
    assert machine.restart(HOUR, 9 * YEAR, reboots=True) == 0
    machine.run(HOUR, error_ms=0)
    assert machine.restart(DAY, reboots=True) == DAY


def test_a_clock_that_was_set_back_by_mistake_makes_no_outage():
    machine = Machine()
    machine.run(HOUR, error_ms=-30 * DAY)
    assert machine.restart(HOUR, reboots=True) == HOUR


@pytest.mark.parametrize("is_corrected_while_up", [False, True])
def test_a_boot_months_ahead_hides_no_later_outage(is_corrected_while_up):
    machine = Machine()
    machine.restart(HOUR, 100 * DAY, reboots=True)
    if is_corrected_while_up:
        machine.run(HOUR, error_ms=0)
    else:
        assert machine.restart(HOUR, reboots=True) == 0
    assert [machine.restart(DAY, reboots=True) for _ in range(3)] == [DAY] * 3


def test_a_clock_that_was_set_ahead_until_a_reboot_hides_no_later_outage():
    machine = Machine()
    machine.run(HOUR, error_ms=30 * DAY)
    assert machine.restart(HOUR, reboots=True) == 0
    assert [machine.restart(down, reboots=True) for down in (DAY, 40 * DAY)] == [DAY, 40 * DAY]


def test_a_start_without_a_downtime_limit_keeps_the_stored_limit():
    machine = Machine(downtime_ms_max=0)
    machine.downtime_ms_max = None
    assert machine.restart(DAY, reboots=True) == 0


def test_a_correction_moves_the_dates_of_this_boot_and_no_earlier_ones():
    machine = Machine()
    machine.run(HOUR)
    earlier = machine.now_ms, machine.true_ms
    machine.restart(3 * DAY, -3 * DAY, reboots=True)
    machine.run(HOUR)
    later = machine.now_ms, machine.true_ms
    machine.run(HOUR, error_ms=0)
    for time_ms, date_ms in (earlier, later):
        assert machine.timeline.date_of(time_ms) == date_ms
        assert machine.timeline.time_of(date_ms) == time_ms
    assert machine.timeline.time_of(earlier[1] + DAY) == earlier[0]


@pytest.mark.parametrize("seed", range(5))
def test_without_trust_in_the_wall_clock_time_never_runs_back_or_too_fast(seed):
    chance = Random(seed)  # noqa: S311 - a seeded test
    machine = Machine(downtime_ms_max=0)
    errors = [0, 0, HOUR, -3 * DAY, 40 * DAY, 9 * YEAR, -TODAY]
    for _ in range(400):
        machine.run(chance.randrange(DAY), chance.choice(errors))
        down_ms = chance.randrange(DAY)
        counted_ms = machine.restart(down_ms, chance.choice(errors), reboots=chance.random() < 0.5)
        assert 0 <= counted_ms <= down_ms
        assert len(machine.timeline.shifts) <= SHIFTS_MAX
