"""Locks a data directory, so that only one process uses it at a time.

The process holds an exclusive lock on the file ``lock``, and writes its pid there. The lock ends
with the process. On POSIX it must remain an ``flock``, which earlier releases use. The file is
never deleted, because two processes could then lock two different files.
"""

import os
from pathlib import Path

from storage.api.errors import StoreLocked, StoreUnavailable
from storage.disk.ownership import open_own
from storage.system.forks import CALLED_IN_CHILD
from storage.system.platform import native


class DirectoryLock:
    """A lock from ``acquire`` to ``release``, or to the end of the process."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.path = directory / "lock"
        self._fd = -1

    def acquire(self) -> None:
        """Lock the directory. Raises StoreLocked, without waiting."""
        try:
            fd = open_own(self.path)
        except OSError as error:
            raise StoreUnavailable(f"{self.path}: {error.strerror}") from error
        try:
            if not native.try_lock(fd):
                pid = _alive(os.read(fd, 20).strip())
                os.close(fd)
                raise StoreLocked(
                    str(self._directory), "only one process at a time can use a data directory", pid
                )
        except OSError as error:
            os.close(fd)
            raise StoreUnavailable(f"{self.path}: {error.strerror}") from error
        try:
            os.ftruncate(fd, 0)
            os.write(fd, b"%d\n" % os.getpid())
        except OSError:
            pass  # the disk is full: the lock works without a pid
        self._fd = fd
        CALLED_IN_CHILD.add(self.release)  # the parent's descriptor keeps the lock

    def release(self) -> None:
        """Release the lock, if it is held."""
        CALLED_IN_CHILD.discard(self.release)
        if self._fd >= 0:
            native.close_locked(self._fd)
            self._fd = -1


def _alive(text: bytes) -> int:
    """Return the pid in a lock file, or 0 if the pid is missing or its process has ended.

    In those cases, the lock's holder could not write its own pid.
    """
    pid = int(text) if text.isdigit() else 0
    return pid if native.is_running(pid) else 0
