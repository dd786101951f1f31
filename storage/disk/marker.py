"""Notices a data directory that was restored whole, with cp, tar or rsync.

A replaced database normally disagrees with its *sidecar*, the file that repeats its identity
(``storage.disk.identity``). But such a restore puts back both files. So each opening and each close
also leaves a *marker*, an empty file with all its facts in its name:

    history.sqlite.marker-BOOT-HEAD-INODE-INODE_GENERATION

BOOT counts the openings of the database, and HEAD is its newest offset. The last two numbers
identify the database file: a file system changes the *inode generation* when it reuses an inode
number. Two findings reveal a restore:

- A copy over the directory leaves the newer marker in place, because the backup has no file of
  that name. The marker is then ahead of the database: for example, the marker has boot 6, and the
  database has boot 5.
- After the directory was deleted, the restored database often gets its old inode number again. The
  backup's own marker then has that number with another inode generation.

A false alarm can reset every session, so only these two findings count. A missing marker means
nothing, and file times are not used, because chown and backup tools change them.

The marker keeps its name while the store is open. Otherwise a backup of the whole machine would
often fail with a file that has vanished. On Linux, a later head is recorded in the name of an
extended attribute of the marker, which also survives a copy over the marker. Suppose that a broker
starts at head 100, is copied at head 150, and crashes at head 200. After the copy is put back, the
marker's name still says 100, and only the attribute shows that messages are missing.

These restores can go unnoticed:

- ``rsync --inplace --delete``.
- A restore into an emptied directory on a network, overlay, ZFS or FAT file system.
- A restore with cp directly after a crash, if all messages since the copy arrived within ten
  seconds (the attribute is updated every ``identity.SIDECAR_UPDATE_MS``), or if the system is not
  Linux.
"""

import logging
import os
import re
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from storage.disk.ownership import open_own
from storage.system.files import sync_directory
from storage.system.platform import native

log = logging.getLogger("amqtt_durable.store")

_HEAD_ATTRIBUTE: Final = "user.amqtt-durable.head-"


class Marker(NamedTuple):
    """The facts in a marker's name. An inode generation of 0 is unknown."""

    boot: int
    head: int
    inode: int
    inode_generation: int


class Markers:
    """The markers of one database. The caller must hold the lock of the directory.

    Create this object before the database is opened: the constructor opens and closes the file,
    which would drop SQLite's locks.
    """

    def __init__(self, database: Path) -> None:
        self._directory = database.parent
        self._prefix = f"{database.name}.marker-"
        self._database = database
        self._inode_generation = native.inode_generation(database)

    def why_restored(self, boot: int, head: int) -> str:
        """Return the evidence that the database was restored, or "". Raises OSError."""
        now = self._marker(boot, head)
        for path, was in self._read().items():
            last_head = max([was.head, *_later_heads(path)])
            if (was.boot, last_head) > (boot, head):
                return (
                    f"restored from a copy: boot {boot} and head {head}, but this directory has had"
                    f" boot {was.boot} and head {last_head}"
                )
            is_comparable = was.inode == now.inode and was.inode_generation and now.inode_generation
            if is_comparable and was.inode_generation != now.inode_generation:
                return "copied: the database is another file than before"
        return ""

    def write(self, boot: int, head: int) -> None:
        """Replace all markers with a marker for a boot and a head that are committed."""
        try:
            name = self._prefix + "-".join(map(str, self._marker(boot, head)))
            # delete first: a missing marker is harmless, but an old marker would repeat its alarm
            for path in self._read():
                path.unlink()
            os.close(open_own(self._directory / name))
            sync_directory(self._directory)
        except OSError as error:
            log.warning(
                "the marker file that detects a restore could not be written: %s", error.strerror
            )

    def advance(self, head: int) -> None:
        """Record a later committed head, if the file system has extended attributes."""
        if sys.platform == "linux":
            with suppress(OSError):
                for path in self._read():
                    for earlier in _later_heads(path):
                        os.removexattr(path, f"{_HEAD_ATTRIBUTE}{earlier}", follow_symlinks=False)
                    os.setxattr(path, f"{_HEAD_ATTRIBUTE}{head}", b"", follow_symlinks=False)

    def _marker(self, boot: int, head: int) -> Marker:
        return Marker(boot, head, self._database.stat().st_ino, self._inode_generation)

    def _read(self) -> dict[Path, Marker]:
        pattern = re.escape(self._prefix) + r"(\d+)-(\d+)-(\d+)-(\d+)"
        return {
            path: Marker(*map(int, match.groups()))
            for path in sorted(self._directory.iterdir())
            if (match := re.fullmatch(pattern, path.name))
        }


def _later_heads(marker: Path) -> list[int]:
    """Return the heads in a marker's extended attributes."""
    names: list[str] = []
    if sys.platform == "linux":
        with suppress(OSError):
            names = os.listxattr(marker, follow_symlinks=False)
    pattern = re.escape(_HEAD_ATTRIBUTE) + r"(\d+)"
    return [int(match[1]) for name in names if (match := re.fullmatch(pattern, name))]
