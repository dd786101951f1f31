"""The last acknowledged offset of a store with durability "os", kept off the disk.

Such a store acknowledges commits without waiting for the disk. After an unclean stop, the store is
complete if only the process died, and may have lost its end if the disk lost power. Nothing on that
disk tells the two apart. So every commit writes the head to shared memory, which outlives the
process but not the machine. If the next start finds that head both there and in the database,
nothing was lost.
"""

import mmap
import os
import uuid
from contextlib import suppress
from pathlib import Path
from typing import Final

from storage.disk.ownership import open_regular
from storage.rows.kv import U64

SHARED_MEMORY: Final = Path("/dev/shm")  # noqa: S108 - random names, created exclusively


class LiveHead:
    """Holds the head in shared memory under a random ``name``. Does nothing without /dev/shm."""

    def __init__(self, head: int) -> None:
        self.name = uuid.uuid4().hex
        self._memory: mmap.mmap | None = None
        try:
            fd = os.open(_path(self.name), os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
            with os.fdopen(fd, "r+b", buffering=0) as file:
                file.write(U64.pack(head))
                self._memory = mmap.mmap(fd, U64.size)
        except OSError:
            remove(self.name)

    def set(self, head: int) -> None:
        """Record a committed head, before it is acknowledged."""
        if self._memory is not None:
            self._memory[:] = U64.pack(head)


def read(name: str) -> int | None:
    """Return the head that is recorded under a name, or None if the record is gone."""
    try:
        with os.fdopen(open_regular(_path(name)), "rb") as file:
            raw = file.read(U64.size)
    except OSError, ValueError:
        return None
    return int.from_bytes(raw, "big") if len(raw) == U64.size else None


def remove(name: str) -> None:
    """Delete a record, if there is one of that name."""
    with suppress(OSError, ValueError):
        _path(name).unlink()


def _path(name: str) -> Path:
    """Return a record's path. Raises ValueError unless the name, from a sidecar, is a UUID."""
    return SHARED_MEMORY / f"amqtt-durable-{uuid.UUID(name).hex}"
