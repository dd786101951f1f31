"""Finds the file system of a path in Linux's table of mounts."""

import os
import re
from pathlib import Path
from typing import Final

_MOUNT_TABLE: Final = Path("/proc/self/mounts")
_ESCAPE: Final = re.compile(rb"\\([0-7]{3})")
"""The table has an octal escape for each space in a path."""
_COPY_ON_WRITE: Final = ("btrfs", "zfs", "bcachefs")


def mount_of(path: Path) -> tuple[Path | None, str]:
    """Return the mount point and the type of file system of a resolved path, or (None, "").

    Raises FileNotFoundError on a system without the table, OSError, ValueError.
    """
    file_systems: dict[Path, str] = {}
    for line in _MOUNT_TABLE.read_bytes().splitlines():
        _, escaped, file_system, *_ = line.split(b" ")
        name = os.fsdecode(_ESCAPE.sub(lambda match: bytes([int(match[1], 8)]), escaped))
        file_systems[Path(name)] = os.fsdecode(file_system)  # a later mount hides an earlier mount
    for mount_point in (path, *path.parents):
        if mount_point in file_systems:
            return mount_point, file_systems[mount_point]
    return None, ""


def copies_on_write(directory: Path) -> bool:
    """Return whether overwriting a file in a directory is known to take new space."""
    try:
        _, file_system = mount_of(directory.resolve())
    except OSError, ValueError:
        return False
    return file_system in _COPY_ON_WRITE
