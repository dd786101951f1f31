"""Limits each process to a share of a core, so that a small machine can show how shards scale.

The governor stops a process that has used its share, and continues it later (SIGSTOP and SIGCONT).
That slows neither the disk nor the clock: timers of a held process cost it a larger part.
"""

import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Final

TICK_S: Final = 0.004
CREDIT_S_MIN: Final = 0.005
"""The CPU time that a stopped process must be owed before it continues."""
CREDIT_S_MAX: Final = 0.03
"""The CPU time that an idle process can save up."""

_SCHEDULER_CLOCK: Final = 2


def cpu_s(pid: int) -> float:
    """Return the CPU seconds of all threads of a process. /proc has only hundredths."""
    return time.clock_gettime(~pid << 3 | _SCHEDULER_CLOCK)  # as clock_getcpuclockid(3)


@contextmanager
def held(pids: Sequence[int], share: float) -> Iterator[None]:
    """Hold each process to a share of a core, during the block."""
    command = [sys.executable, "-I", __file__, str(share), *map(str, pids)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as governor:
        assert governor.stdout is not None
        governor.stdout.readline()
        try:
            yield
        finally:
            governor.communicate()
    if governor.returncode:
        raise subprocess.CalledProcessError(governor.returncode, command)


@dataclass(slots=True)
class _Account:
    """The CPU time of one process.

    used_s: its CPU time at the last look.
    credit_s: what it may still use.
    """

    pid: int
    used_s: float
    credit_s: float = 0.0
    is_stopped: bool = False

    def grant(self, seconds: float) -> None:
        used_s = cpu_s(self.pid)
        self.credit_s = min(self.credit_s + seconds - (used_s - self.used_s), CREDIT_S_MAX)
        self.used_s = used_s
        must_stop = self.credit_s < (CREDIT_S_MIN if self.is_stopped else 0)
        if must_stop != self.is_stopped:
            self.is_stopped = must_stop
            os.kill(self.pid, signal.SIGSTOP if must_stop else signal.SIGCONT)


def _govern(share: float, pids: Sequence[int]) -> None:
    """Run until the standard input ends, which it also does if the benchmark is killed."""
    accounts = [_Account(pid, cpu_s(pid)) for pid in pids]
    then_s = time.monotonic()
    print(flush=True)
    try:
        while not select.select([sys.stdin], [], [], TICK_S)[0]:
            now_s = time.monotonic()
            for account in accounts:
                account.grant((now_s - then_s) * share)
            then_s = now_s
    finally:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


if __name__ == "__main__":
    _govern(float(sys.argv[1]), [int(pid) for pid in sys.argv[2:]])
