"""File operations that survive a power cut once they have returned. All raise OSError.

Syncing a file does not sync its name: that takes a sync of the directory.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Final

_UNSUPPORTED: Final = (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL)


def _sync(fd: int) -> None:
    # macOS leaves data in the drive's cache after fsync. Not all its file systems can do better.
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
        else:
            return
    os.fsync(fd)


def _sync_path(path: Path, flags: int) -> None:
    fd = os.open(path, flags)
    try:
        _sync(fd)
    finally:
        os.close(fd)


def sync_file(file: Path) -> None:
    """Flush the content of a file.

    Not for a SQLite database that is open in this process: closing the file drops SQLite's locks.
    """
    _sync_path(file, os.O_RDONLY)


def sync_directory(directory: Path) -> None:
    """Flush the names in a directory."""
    _sync_path(directory, os.O_RDONLY | os.O_DIRECTORY)


def make_directory(directory: Path, mode: int = 0o700) -> None:
    """Create a directory and its parents, if they are missing. Parents get the default mode.

    The name of an existing directory is synced too: whoever created it may not have done so.
    """
    directory = directory.resolve()
    if not directory.parent.exists():
        make_directory(directory.parent, 0o777)
    directory.mkdir(mode=mode, exist_ok=True)
    try:
        sync_directory(directory.parent)
    except OSError as error:
        # a service is often given its directory inside an unreadable or read-only one
        if error.errno not in (errno.EACCES, errno.EPERM, errno.EROFS, *_UNSUPPORTED):
            raise


def rename(source: Path, target: Path) -> None:
    """Flush a finished file, or a directory of synced files, and move it over ``target``."""
    sync_file(source)
    source.replace(target)
    for directory in dict.fromkeys((target.parent, source.parent)):
        sync_directory(directory)


def write_file(
    file: Path, content: str | bytes, *, create: Callable[[Path], int] | None = None
) -> None:
    """Create or replace a file atomically. Only one process may write the file at a time.

    A new file gets mode 0600. A replaced one keeps its owner and mode, so that root can edit what
    the broker has to read.

    content: text is written as UTF-8.
    create: opens the temporary file, and decides its owner and mode instead.
    """
    temporary = file.with_name(f"{file.name}.new")
    temporary.unlink(missing_ok=True)
    try:
        with os.fdopen((create or _create_private)(temporary), "wb") as out:
            if create is None and file.exists():
                before = file.stat()
                os.fchown(out.fileno(), before.st_uid, before.st_gid)
                os.fchmod(out.fileno(), stat.S_IMODE(before.st_mode))
            out.write(content.encode() if isinstance(content, str) else content)
            out.flush()
            _sync(out.fileno())
        temporary.replace(file)
    except OSError:
        temporary.unlink(missing_ok=True)
        raise
    sync_directory(file.parent)


def _create_private(file: Path) -> int:
    return os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
