"""Sets the owner and permissions of the files in a data directory.

After `sudo amqtt-durable restore`, the broker must still be able to write its files. So files are
given to the owner of the directory. Only that owner can open them, and also the directory's group
if the directory is closed to other users (0750, 0770). Symbolic links are not followed, because
root may be working in another user's directory.

On Windows, files inherit the access control list of the directory instead.
"""

import errno
import os
import stat
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from storage.system.platform import native


def open_own(path: Path) -> int:
    """Open or create a file to write it. Returns its descriptor. Raises OSError.

    Not for a SQLite database that is open in this process: closing the file ends SQLite's locks.
    """
    fd = os.open(path, os.O_RDWR | os.O_CREAT | native.OPEN_FLAGS, 0o600)
    with suppress(OSError):  # a file of somebody else, or a file system without owners
        native.inherit_permissions(fd, path.parent)
    return fd


def own(paths: Iterable[Path]) -> None:
    """Set the owner and permissions of files where possible. Missing files are created."""
    for path in paths:
        with suppress(OSError):
            os.close(open_own(path))


def open_regular(path: Path) -> int:
    """Open a file to read it, which another user may have made. Returns its descriptor.

    Raises OSError, also if it is a link, a device or a FIFO.
    """
    if not stat.S_ISREG(path.lstat().st_mode):
        raise OSError(errno.EINVAL, "it is not a regular file", str(path))
    return os.open(path, os.O_RDONLY | native.OPEN_FLAGS)
