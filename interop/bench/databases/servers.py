"""The databases, and a disk with slow syncs."""

import os
import sqlite3
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import psycopg

from interop.support.postgresql import postgresql

DATABASES: Final = ("sqlite", "postgresql")

_TABLE: Final = "CREATE TABLE readings (id TEXT PRIMARY KEY, topic TEXT, value FLOAT, time TEXT)"
_SLOW_SYNC: Final = """
#include <errno.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int slowly(long call, int fd) {
    struct timespec end;
    clock_gettime(CLOCK_MONOTONIC, &end);
    end.tv_nsec += NANOSECONDS;
    end.tv_sec += end.tv_nsec / 1000000000;
    end.tv_nsec %= 1000000000;
    int result = syscall(call, fd);
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &end, 0) == EINTR);
    return result;
}
int fsync(int fd) { return slowly(SYS_fsync, fd); }
int fdatasync(int fd) { return slowly(SYS_fdatasync, fd); }
"""


@contextmanager
def slow_syncs(milliseconds: float) -> Iterator[None]:
    """Make each sync last at least this long, in the processes that the block starts. Needs cc.

    Unlike on a real disk, the syncs of different processes do not queue behind each other.
    """
    if not milliseconds:
        yield
        return
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        Path(folder).chmod(0o755)  # PostgreSQL may run as another user
        library, delay = f"{folder}/slow.so", f"-DNANOSECONDS={milliseconds * 1e6:.0f}L"
        command = ["cc", "-shared", "-fPIC", delay, "-o", library, "-xc", "-"]
        subprocess.run(command, input=_SLOW_SYNC, text=True, check=True)
        with patch.dict(os.environ, LD_PRELOAD=library):
            yield


@contextmanager
def running(database: str, count: int) -> Iterator[list[str]]:
    """Create empty databases, and yield their addresses. With PostgreSQL, they share a server."""
    names = [f"stack{number}" for number in range(count)]
    if database == "sqlite":
        with tempfile.TemporaryDirectory(prefix="bench-") as folder:
            yield [f"{folder}/{name}.db" for name in names]
    else:
        with postgresql() as server:
            with psycopg.connect(server.address) as db:
                for name in names:
                    db.execute(f"CREATE SCHEMA {name}")
            yield [f"{server.address}&options=-csearch_path%3D{name}" for name in names]


class Table:
    """The benchmark's own connection to the table of readings, which it creates."""

    def __init__(self, database: str, address: str) -> None:
        self._db: sqlite3.Connection | psycopg.Connection[Any]
        if database == "sqlite":
            self._db = sqlite3.connect(address, timeout=60, isolation_level=None)
            self._db.execute("PRAGMA journal_mode = WAL")
            self._lock, self._clear = "BEGIN IMMEDIATE", "DELETE FROM readings"
        else:
            self._db = psycopg.connect(address, autocommit=True)
            self._lock, self._clear = "BEGIN; LOCK readings", "TRUNCATE readings"
        self._db.execute(_TABLE)

    def clear(self) -> None:
        self._db.execute(self._clear)

    def rows(self) -> int:
        ((count,),) = self._db.execute("SELECT count(*) FROM readings").fetchall()
        return int(count)

    @contextmanager
    def locked(self) -> Iterator[None]:
        self._db.execute(self._lock)
        yield
        self._db.execute("COMMIT")

    def close(self) -> None:
        self._db.close()
