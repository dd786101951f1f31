"""``SystemClock``: broker time ignores jumps of the wall clock, and includes a suspend."""

import subprocess
import sys
from types import SimpleNamespace

import pytest

from storage.system.clock import SystemClock


@pytest.mark.parametrize("jump_s", [3600.0, -3600.0])
def test_a_jump_of_the_wall_clock_does_not_move_broker_time(
    monkeypatch: pytest.MonkeyPatch, jump_s: float
) -> None:
    wall_s, mono_s = 1_700_000_000.0, 50.0
    time = SimpleNamespace(time=lambda: wall_s)
    monkeypatch.setattr("storage.system.clock._uptime_s", lambda: mono_s)
    monkeypatch.setattr("storage.system.clock.time", time)
    clock = SystemClock()
    assert clock.now_ms() == clock.wall_ms() == 1_700_000_000_000
    wall_s, mono_s = wall_s + 5 + jump_s, mono_s + 5
    assert clock.now_ms() == 1_700_000_005_000
    assert clock.wall_ms() == 1_700_000_005_000 + jump_s * 1000
    clock.go_on_from(1_800_000_000_000)
    mono_s += 1
    assert clock.now_ms() == 1_800_000_001_000


@pytest.mark.thorough
def test_the_time_of_a_suspend_counts():
    """A time namespace simulates a day of suspend by shifting CLOCK_BOOTTIME."""
    suspended = ["unshare", "--map-root-user", "--time", "--boottime", "86400", "--fork"]
    if sys.platform != "linux" or subprocess.run([*suspended, "true"], check=False).returncode:
        pytest.skip("needs a time namespace")
    read = "from storage.system.clock import SystemClock; print(SystemClock().monotonic())"
    before_s = SystemClock().monotonic()
    assert (
        float(subprocess.check_output([*suspended, sys.executable, "-c", read])) > before_s + 86_400
    )


@pytest.mark.thorough
@pytest.mark.linux("CLOCK_BOOTTIME")
def test_a_python_without_the_name_clock_boottime_reads_the_same_clock():
    """A Python that was built with an old glibc lacks that name."""
    read = (
        "import time; vars(time).pop('CLOCK_BOOTTIME', None);"
        "from broker_ext import DurableBroker;"
        "from storage.system.clock import SystemClock; print(SystemClock().monotonic())"
    )
    before_s = SystemClock().monotonic()
    read_s = float(subprocess.check_output([sys.executable, "-c", read]))
    assert before_s <= read_s <= SystemClock().monotonic()
