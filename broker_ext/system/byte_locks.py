"""Locks on a file, or on its bytes, that last until their own descriptor is closed.

A process loses its POSIX locks, such as SQLite's, when it closes any descriptor of the file. Linux
also has locks of an open file description, which outlast that. The store has its own such locks
(``storage.system.lasting_locks``), because it and the client library do not import each other.
"""

import os
import sys
from contextlib import suppress
from struct import Struct
from typing import Final

if sys.platform != "win32":
    import fcntl

_F_OFD_SETLK: Final = 37
"""``fcntl`` lacks this name if Python was built for an old C library."""
_FLOCK: Final = Struct("hhqqi0q")
"""``struct flock``: the type, the origin, the start, the length and the pid."""


class ByteLocks:
    """Some lasting locks. Where a system or file system has none, the methods do nothing."""

    def __init__(self) -> None:
        self._fds: list[int] = []

    def take(self, path: str, start: int, length: int, *, is_exclusive: bool = False) -> bool:
        """Lock a range without waiting. Returns False if another holder has a conflicting lock."""
        if sys.platform == "linux":
            kind = fcntl.F_WRLCK if is_exclusive else fcntl.F_RDLCK
            try:
                self._fds.append(fd := os.open(path, os.O_RDWR))
                fcntl.fcntl(fd, _F_OFD_SETLK, _FLOCK.pack(kind, os.SEEK_SET, start, length, 0))
            except OSError as error:
                return not isinstance(error, BlockingIOError)
        return True

    def release(self) -> None:
        """End the locks, also for a parent process. The process's POSIX locks stay."""
        if sys.platform == "linux":
            for fd in self._fds:
                with suppress(OSError):  # ``take`` has failed in the same way
                    fcntl.fcntl(fd, _F_OFD_SETLK, _FLOCK.pack(fcntl.F_UNLCK, os.SEEK_SET, 0, 0, 0))

    def close(self) -> None:
        """Close the descriptors, which also drops this process's POSIX locks on their files."""
        while self._fds:
            os.close(self._fds.pop())


class FileLock:
    """A lasting, exclusive lock on a whole file, which is created if necessary.

    On Windows the methods do nothing, because no lock ends there with another descriptor.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._fd: int | None = None

    def take(self) -> bool:
        """Lock the file without waiting. Returns False if another holder has the lock."""
        if sys.platform != "win32":
            if self._fd is None:
                self._fd = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
            try:
                fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return False
        return True

    def release(self) -> None:
        if sys.platform != "win32" and self._fd is not None:
            fcntl.flock(self._fd, fcntl.LOCK_UN)

    def close(self) -> None:
        """Close the descriptor. ``take`` opens the file again."""
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None
