"""File operations that survive a power cut once they have returned. All raise OSError.

Syncing a file does not sync its name: that takes a sync of the directory.
"""

import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final
from urllib.parse import quote

from storage.system.paths import exists
from storage.system.platform import native

_UNSUPPORTED: Final = (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL)


def sqlite_uri(file: Path, *, create: bool = False) -> str:
    """Return the URI that opens a SQLite database for reading and writing.

    ``Path.as_uri`` makes the server of a Windows network path the URI's host, which SQLite refuses.
    """
    return f"file:{quote(bytes(file.absolute()), safe='')}?mode={'rwc' if create else 'rw'}"


def sync_file(file: Path) -> None:
    """Flush the content of a file.

    Not for a SQLite database that is open in this process: closing the file drops SQLite's locks.
    """
    native.sync_path(file)


def sync_directory(directory: Path) -> None:
    """Flush the names in a directory."""
    native.sync_path(directory)


def make_directory(directory: Path, mode: int = 0o700) -> None:
    """Create a directory and its parents, if they are missing. Parents get the default mode.

    The name of an existing directory is synced too: whoever created it may not have done so.
    """
    directory = directory.resolve()
    if not exists(directory.parent):
        make_directory(directory.parent, 0o777)
    native.create_directory(directory, mode)
    try:
        sync_directory(directory.parent)
    except OSError as error:
        # a service is often given its directory inside an unreadable or read-only one
        if error.errno not in (errno.EACCES, errno.EPERM, errno.EROFS, *_UNSUPPORTED):
            raise


def rename(source: Path, target: Path) -> None:
    """Flush a finished file, or a directory of synced files, and move it over ``target``."""
    sync_file(source)
    native.replace(source, target)
    for directory in dict.fromkeys((target.parent, source.parent)):
        sync_directory(directory)


def write_file(
    file: Path, content: str | bytes, *, create: Callable[[Path], int] | None = None
) -> None:
    """Create or replace a file atomically. Only one process may write the file at a time.

    A new file gets mode 0600. A replaced one keeps its owner and mode, so that root can edit what
    the broker has to read.

    content: text is written as UTF-8.
    create: opens the temporary file, and decides its owner and mode instead. This is for the files
        of a data directory.
    """
    # Outside a data directory, FILE.new may be somebody's draft.
    name = f".{file.name}.amqtt-durable.new" if create is None else f"{file.name}.new"
    temporary = file.with_name(name)
    temporary.unlink(missing_ok=True)
    try:
        if create is None:
            fd = native.create_private(temporary, like=file if exists(file) else None)
        else:
            fd = create(temporary)
        with os.fdopen(fd, "wb") as out:
            out.write(content.encode() if isinstance(content, str) else content)
            out.flush()
            native.sync(out.fileno())
        native.replace(temporary, file)
    except OSError:
        temporary.unlink(missing_ok=True)
        raise
    sync_directory(file.parent)
