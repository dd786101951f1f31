"""Reaches a Unix socket in a data directory, even if its path is too long for a socket address."""

import contextlib
import errno
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

ADDRESS_BYTES_MAX: Final = 103
"""Longest path of a Unix socket that every POSIX system takes (Linux: 107)."""


@contextlib.contextmanager
def address(path: Path) -> Iterator[str]:
    """Yield the address of the Unix socket at ``path``.

    A path that is too long for an address is reached through the descriptor of its directory.
    Raises OSError on a system where that is not possible.
    """
    if len(os.fsencode(path)) <= ADDRESS_BYTES_MAX:
        yield str(path)
        return
    if not Path("/proc/self/fd").is_dir():
        raise OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG), str(path))
    directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{directory}/{path.name}"
    finally:
        os.close(directory)
