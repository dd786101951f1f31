"""The cores and memory that this process may use. A container often has less than its host."""

import math
import os
from pathlib import Path, PurePosixPath
from typing import Final

CGROUPS: Final = Path("/sys/fs/cgroup")
MEMBERSHIP: Final = Path("/proc/self/cgroup")


def usable_cores() -> int:
    """Return the number of cores that the CPU affinity and the control groups allow."""
    limits = [os.process_cpu_count() or 1]
    for group in _groups("cpu"):
        match _numbers(group, "cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"):
            case [quota, period] if period:
                limits.append(math.ceil(quota / period))
    return min(limits)


def memory_limit_bytes() -> int | None:
    """Return the lowest memory limit of the control groups, or None if there is no limit."""
    files = ("memory.max", "memory.limit_in_bytes")
    limits = [limit for group in _groups("memory") for limit in _numbers(group, *files)]
    return min(limits, default=None)


def _groups(controller: str) -> list[Path]:
    """Return the directories of this process's cgroup (v1 or v2) and of its ancestors."""
    groups = []
    for line in _text(MEMBERSHIP).splitlines():
        controllers, _, path = line.partition(":")[2].partition(":")
        if not controllers or controller in controllers.split(","):
            root = CGROUPS / controller if controllers else CGROUPS
            own = PurePosixPath(path.lstrip("/"))
            groups += [root / group for group in (own, *own.parents)]
    return groups


def _numbers(group: Path, *files: str) -> list[int]:
    """Return the numbers in some files, without "max" and -1, which both mean unlimited."""
    words = [word for file in files for word in _text(group / file).split()]
    return [int(word) for word in words if word.isdecimal()]


def _text(file: Path) -> str:
    try:
        return file.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""  # this system has no control groups, or has the other version
