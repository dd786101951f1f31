"""The disk of the shared log, on one machine. The log must not fill it.

NATS needs free space to delete records, and so does a shard on the same disk to catch up.

Rule 1. A large log takes no record near the point where a store is nearly full. It then counts as
        full: the shard that pins it catches up, or is given up.
Rule 2. A small log, whose trim would free nothing, takes records until only the reserve is free.
Rule 3. NATS writes a marker for each deleted record, and frees a file only when all shards have
        deleted theirs. So a trim goes only as far as the markers fit.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from broker_ext.shards.directory import LOG
from storage.disk.space import DiskSpace, reserve_bytes

BLOCK_BYTES: Final = 8 << 20
"""The largest block of nats-server."""
LARGE_BYTES: Final = 2 * BLOCK_BYTES
"""A trim may leave the first and the last file. A small disk has a quarter."""
CATCH_UP_BYTES: Final = 4 * BLOCK_BYTES
"""What a shard may store before the log frees anything behind it. A small disk has an eighth."""
MARKER_BYTES: Final = 32
REFUSAL: Final = "its disk is nearly full"


def file_bytes(directory: Path) -> int:
    """Return the size of the files with records in the directory of NATS."""
    size = 0
    with suppress(OSError):  # NATS has just deleted one
        for file in (directory / LOG).rglob("*.blk"):
            size += file.stat().st_size
    return size


class LogDisk:
    """One shard's share of the free space, from one ``look`` to the next.

    count: how many shards there are.
    is_filled: see rule 1.
    trim_max: see rule 3. It counts the records of all shards.
    """

    def __init__(self, directory: Path, count: int) -> None:
        self.is_filled = False
        self.trim_max = sys.maxsize
        self._directory = directory
        self._count = count
        self._share = sys.maxsize

    def look(self, log_bytes: int) -> None:
        """Measure the disk (periodic)."""
        try:
            space = DiskSpace.of(self._directory)
        except OSError:  # the log is on other servers
            return
        total, free = space
        for_large = space.usable_bytes - min(CATCH_UP_BYTES, total // 8)
        until_large = min(LARGE_BYTES, total // 4) - log_bytes
        self.is_filled = max(for_large, until_large) < self._count
        self._share = max(for_large, min(until_large, free - reserve_bytes(total))) // self._count
        self.trim_max = free // (MARKER_BYTES * (self._count + 1))

    def takes(self, size: int) -> bool:
        """Return whether some contents may be sent, and count them if so."""
        if self._share <= 0:
            return False
        self._share -= size
        return True
