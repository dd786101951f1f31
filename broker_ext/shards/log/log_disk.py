"""Keeps the shared log from filling the disk, when NATS runs on the shards' machine.

The shared log grows while a shard lags, because only records that all shards have stored can be
trimmed. If the log filled the disk, that state would be permanent: the lagging shard needs free
space to catch up, and NATS needs free space to delete records.

So each shard measures the disk regularly, and appends only its share of the space that the log may
still use. That space depends on the log's size, because NATS frees only whole files:

- A *large* log has files that a trim will free. It stops growing shortly before the stores would
  find the disk nearly full, until the lagging shard catches up or is given up.
- Trimming a *small* log would free nothing, so stopping it early would not help. It may grow until
  it is large, or until only the space reserved for deletions is free (``storage.disk.space``).
"""

import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from broker_ext.shards.directory import LOG
from storage.disk.space import DiskSpace, reserve_bytes

BLOCK_BYTES: Final = 8 << 20
"""The largest file in which nats-server stores records."""
LARGE_BYTES: Final = 2 * BLOCK_BYTES
"""From this size on, a log counts as large, because a trim may leave the first and last file.

The threshold is at most a quarter of the disk.
"""
CATCH_UP_BYTES: Final = 4 * BLOCK_BYTES
"""The space that a lagging shard may need before its progress frees a file of the log.

At most an eighth of the disk is kept free for this purpose.
"""
MARKER_BYTES: Final = 32
"""The space for the marker that NATS writes when it deletes a record."""
REFUSAL: Final = "its disk is nearly full"


def file_bytes(directory: Path) -> int:
    """Return the total size of the record files in the NATS directory."""
    size = 0
    with suppress(OSError):  # NATS has just deleted a file
        for file in (directory / LOG).rglob("*.blk"):
            size += file.stat().st_size
    return size


class LogDisk:
    """One shard's share of the free space, which each call of ``look`` recalculates.

    count: the number of shards.
    is_filled: the log is large, and has used all the space that it may use.
    trim_max: how many record numbers one trim may span, including other shards' records. A trim
        first needs more space: NATS writes a marker for each deleted record, but frees a file only
        after all shards have deleted their records in that file. This limit makes the markers fit.
    """

    def __init__(self, directory: Path, count: int) -> None:
        self.is_filled = False
        self.trim_max = sys.maxsize
        self._directory = directory
        self._count = count
        self._share = sys.maxsize

    def look(self, log_bytes: int) -> None:
        """Measure the disk, and renew the share for a log of this size (periodic)."""
        try:
            space = DiskSpace.of(self._directory)
        except OSError:  # the log is on other servers
            return
        total, free = space
        room_if_large = space.usable_bytes - min(CATCH_UP_BYTES, total // 8)
        until_large = min(LARGE_BYTES, total // 4) - log_bytes
        room_while_small = min(until_large, free - reserve_bytes(total))
        self._share = max(room_if_large, room_while_small) // self._count
        # A small log that has no room is not to blame, so giving up a shard would not help.
        self.is_filled = max(room_if_large, until_large) < self._count
        self.trim_max = free // (MARKER_BYTES * (self._count + 1))

    def takes(self, size: int) -> bool:
        """Return whether the share permits a write. If so, deduct ``size`` from the share.

        The last write may exceed the share, or a large record could wait for ever.
        """
        if self._share <= 0:
            return False
        self._share -= size
        return True
