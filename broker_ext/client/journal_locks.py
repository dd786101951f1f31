"""Locks between the processes that share a command journal.

A lock is an exclusive transaction on an empty SQLite database beside the journal. SQLite's locks
work on every platform, end with their process, are not inherited by a forked child, and also
exclude a second journal object in the same process.

A suspended process, for example in a debugger, keeps the connection, so commands wait until that
process continues or ends. If the process was suspended while writing to the journal, calls in other
processes block, even beyond their timeout.
"""

from __future__ import annotations

import os
import sqlite3
from contextlib import suppress
from typing import Final

from broker_ext.client.clock import block_s, monotonic_s

_RETRY_S: Final = 0.0005
"""The pause is constant, because SQLite's growing pauses put the longest waiter last."""


class ProcessLock:
    """An exclusive lock on a file. Methods raise OSError and sqlite3.Error."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._db: sqlite3.Connection | None = None

    def acquire(self, timeout_s: float) -> bool:
        """Wait for the lock, and return whether this object holds the lock."""
        if self._db is None:
            self._db = connect(self._path, timeout_s=0)
        if not self._db.in_transaction:
            try:
                execute_when_unlocked(self._db, "PRAGMA journal_mode = MEMORY", timeout_s)
                execute_when_unlocked(self._db, "BEGIN EXCLUSIVE", timeout_s)
            except sqlite3.Error as error:
                if not is_busy(error):
                    raise
        return self._db.in_transaction

    def release(self) -> None:
        """Release the lock if this object holds the lock."""
        if self._db is not None:
            self._db.rollback()

    def close(self) -> None:
        """Release the lock and close the file. ``acquire`` opens the file again."""
        if self._db is not None:
            self._db.close()
            self._db = None


def connect(path: str, timeout_s: float) -> sqlite3.Connection:
    """Open a database. Only its owner may read a new file, because a journal holds payloads."""
    # An existing file must not be opened here: on POSIX, closing any descriptor of a file releases
    # all locks that the process holds on that file.
    with suppress(FileExistsError):
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
    return sqlite3.connect(path, timeout=timeout_s, isolation_level=None, check_same_thread=False)


def execute_when_unlocked(db: sqlite3.Connection, statement: str, timeout_s: float) -> None:
    """Repeat a statement while the database is locked. After the timeout, raise SQLite's error."""
    deadline_s = monotonic_s() + timeout_s
    while True:
        try:
            db.execute(statement).fetchall()
        except sqlite3.Error as error:
            if not is_busy(error) or monotonic_s() >= deadline_s:
                raise
            block_s(_RETRY_S)
        else:
            return


def is_busy(error: Exception) -> bool:
    """Return whether an error means that another connection has locked the database."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_BUSY
