"""Owner and permissions of the files in a data directory.

Rule 1. Files belong to the owner of the directory. So the broker can write what
        `sudo amqtt-durable restore` has made.
Rule 2. Only their owner can open them, and the group of a directory that others cannot open (0750,
        0770).
Rule 3. Links are not followed, because root may work in the directory of another user.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path


def open_own(path: Path) -> int:
    """Open or create a file to write it. Returns its descriptor. Raises OSError.

    Not for a SQLite database that is open in this process: closing the file ends SQLite's locks.
    """
    flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
    fd = os.open(path, flags, 0o600)
    with suppress(OSError):  # a file of somebody else, or a file system without owners
        directory = path.parent.stat()
        if os.geteuid() == 0:
            os.fchown(fd, directory.st_uid, directory.st_gid)
        is_for_group = not directory.st_mode & 0o007 and os.fstat(fd).st_gid == directory.st_gid
        os.fchmod(fd, 0o600 | (directory.st_mode & 0o060 if is_for_group else 0))
    return fd


def own(paths: Iterable[Path]) -> None:
    """Apply the rules to files, as far as this process may."""
    for path in paths:
        with suppress(OSError):
            os.close(open_own(path))


def open_regular(path: Path) -> int:
    """Open a file to read it, which another user may have made. Returns its descriptor.

    Raises OSError, also if it is a link, a device or a FIFO.
    """
    if not stat.S_ISREG(path.lstat().st_mode):
        raise OSError(errno.EINVAL, "it is not a regular file", str(path))
    return os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
