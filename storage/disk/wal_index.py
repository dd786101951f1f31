"""Accesses SQLite's WAL index (the ``-shm`` file) to measure the WAL and to restart a checkpoint.

Python's sqlite3 has no call for either task. The header's layout is stable, because different
versions of SQLite share the file: two copies of 48 bytes, each with the number of frames in the WAL
at byte 16, in native byte order.
"""

import mmap
import os
import weakref
from struct import Struct
from typing import Final

from storage.system.platform import native

_HEADER_BYTES: Final = 48
_FRAMES: Final = Struct("=16xI")


class WalIndex:
    """The index of a database that a connection has open. Raises OSError."""

    def __init__(self, database: str) -> None:
        fd = os.open(f"{database}-shm", os.O_RDWR | native.OPEN_FLAGS)
        self._close_fd = weakref.finalize(self, os.close, fd)
        self._header = mmap.mmap(fd, _HEADER_BYTES)

    @property
    def frames(self) -> int:
        """Committed pages in the WAL. Reading it makes no system call, so it keeps the GIL."""
        return int(_FRAMES.unpack_from(self._header)[0])

    def invalidate(self) -> None:
        """Clear the header, as if a writer had crashed while updating it.

        The next transaction rebuilds the index from the WAL, and then no frame counts as
        checkpointed.
        """
        self._header[:] = bytes(_HEADER_BYTES)

    def close(self) -> None:
        """Close the index. Close all connections first: on POSIX, this drops SQLite's locks."""
        self._header.close()
        self._close_fd()
