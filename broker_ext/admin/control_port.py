"""Replaces the control socket with a loopback port, where no Unix socket can be used.

Every local user can connect to a port, so requests need a token. Each start writes the port and a
new random token to ``control.token`` in the data directory, which other users cannot read.

The broker keeps the file locked. A client ignores a file that is not locked, because another
program may have taken the port of a killed broker.
"""

import errno
import os
import secrets
import socket
import stat
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from storage.system.platform import native

HOST: Final = "127.0.0.1"


def open_port(file: Path, undo: ExitStack) -> tuple[socket.socket, str]:
    """Listen on a free port, and write the file. Returns the socket and the token. Raises OSError.

    undo: Receives a callback that unlocks and deletes the file. Close ``undo`` before the socket.
    """
    file.unlink(missing_ok=True)  # Windows refuses if a running broker has the file open
    fd = native.create_private(file)
    undo.callback(_withdraw, file, fd)
    if not native.try_lock(fd):
        raise OSError(errno.EBUSY, "another process has locked it")
    opened, token = socket.create_server((HOST, 0)), secrets.token_urlsafe(32)
    try:
        os.write(fd, f"{opened.getsockname()[1]} {token}\n".encode("ascii"))
    except OSError:
        opened.close()
        raise
    return opened, token


def is_exposed(file: Path) -> bool:
    """Return whether users who cannot change the store can read the token. Raises OSError.

    On FAT and in some shared folders, the mount options give all files the same permissions.
    """
    mode = file.stat().st_mode
    classes = ((stat.S_IRGRP, stat.S_IWGRP), (stat.S_IROTH, stat.S_IWOTH))
    return any(mode & read and not mode & write for read, write in classes)


def _withdraw(file: Path, fd: int) -> None:
    native.close_locked(fd)
    with suppress(OSError):  # a client is reading the file
        file.unlink()


def find_port(file: Path) -> tuple[int, str]:
    """Return the port and the token of a running broker.

    Raises FileNotFoundError or ConnectionRefusedError if no broker runs, OSError, ValueError.
    """
    fd = os.open(file, os.O_RDONLY | native.OPEN_FLAGS)
    try:
        line = os.read(fd, 100)
        # Do not test the lock of an empty file, because a starting broker is about to lock it.
        if not line or native.try_lock(fd, is_shared=True):
            raise ConnectionRefusedError
    finally:
        native.close_locked(fd)
    port, token = line.decode("ascii").split()
    return int(port), token
