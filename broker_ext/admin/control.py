"""The control socket, through which the command line reaches a running broker.

The Unix socket ``control.sock`` in the data directory serves the admin API without a token.
``broker_ext.admin.client`` is its client. ``broker_ext.admin.control_port`` replaces the socket on
Windows, and wherever the path is too long for a socket.

Rule 1. Only the owner of the data may connect: the socket has mode 0600 from its first moment.
Rule 2. If the socket cannot be opened, that is logged and the broker starts without it.
Rule 3. The socket of a killed broker is replaced. A socket that answers is left alone.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import socket
import stat
from pathlib import Path
from typing import Final

from broker_ext.admin.access import AdminAccess
from broker_ext.admin.client import SOCKET_NAME, TOKEN_NAME
from broker_ext.admin.control_port import open_port
from broker_ext.admin.health import Readiness
from broker_ext.admin.operations import AdminApi, Caller
from broker_ext.admin.server import BACKLOG, CallerOf, Server
from broker_ext.system import IS_WINDOWS
from storage.system.unix_sockets import address

log = logging.getLogger("amqtt_durable.control")

OWNER: Final = Caller("the control socket", may_write=True)


class Control:
    """The control socket of one broker.

    Call ``start`` when the broker has loaded, and ``stop`` before the broker stops.
    """

    def __init__(self, operations: AdminApi, health: Readiness, directory: Path) -> None:
        self.path = directory.absolute() / SOCKET_NAME
        self._handlers = operations, health
        self._undo = contextlib.ExitStack()
        """Removes the file at ``path``."""
        self._server: Server | None = None

    def start(self) -> None:
        """Open the socket; requests may come from now on."""
        try:
            opened, caller_of = self._open()
        except OSError as error:
            self._undo.close()
            log.warning("no control socket at %s: %s", self.path, error.strerror or error)
            return
        self._server = Server(OWNER.name, opened, *self._handlers, caller_of, is_private=True)
        self._server.start()

    def _open(self) -> tuple[socket.socket, CallerOf]:
        if not IS_WINDOWS:
            try:
                return self._open_unix()
            except OSError as error:
                if error.errno != errno.ENAMETOOLONG:
                    raise
            self.path.unlink(missing_ok=True)  # clients would prefer the socket of a killed broker
        return self._open_port()

    def _open_port(self) -> tuple[socket.socket, CallerOf]:
        self.path = self.path.with_name(TOKEN_NAME)
        opened, token = open_port(self.path, self._undo)
        access = AdminAccess(token, is_open=False)
        return opened, lambda headers, _: access.caller(headers, OWNER.name)

    def _open_unix(self) -> tuple[socket.socket, CallerOf]:
        path = self.path
        if path.exists() and not stat.S_ISSOCK(path.lstat().st_mode):
            raise OSError(errno.EEXIST, "another file already has this name")
        if _is_listening(path):
            raise OSError(errno.EADDRINUSE, "another process answers there")
        fresh = path.with_name(f"{SOCKET_NAME}.new")
        fresh.unlink(missing_ok=True)
        opened = socket.socket(socket.AF_UNIX)
        try:
            with address(fresh) as where:
                opened.bind(where)
            fresh.chmod(0o600)  # nobody can connect before `listen`
            self._undo.callback(_remove, path, fresh.lstat().st_ino)
            fresh.replace(path)
            opened.listen(BACKLOG)
        except BaseException:
            opened.close()
            raise
        return opened, lambda *_: OWNER

    async def stop(self) -> None:
        """Stop accepting requests, and end those in flight. Idempotent."""
        server, self._server = self._server, None
        if server is None:
            return
        self._undo.close()
        await server.stop()


def _remove(path: Path, inode: int) -> None:
    """Remove a socket, unless another broker has replaced the socket."""
    with contextlib.suppress(OSError):  # it is gone already, or the disk is
        if path.lstat().st_ino == inode:
            path.unlink()


def _is_listening(path: Path) -> bool:
    """Whether somebody listens on a socket."""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        try:
            with address(path) as where:
                probe.connect(where)
        except (FileNotFoundError, ConnectionRefusedError):
            return False
        except BlockingIOError:
            return True  # its backlog is full
        return True
