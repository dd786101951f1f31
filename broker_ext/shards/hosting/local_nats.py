"""Runs the nats-server that stores the shared log of a sharded broker on one machine.

The server listens on loopback, where every user of the machine can connect. So it has a random
password, which exists only in the server's environment and in the memory of the broker.

After one failed write, nats-server accepts no more records. The supervisor therefore restarts the
server as soon as the disk has space. A *reserve* file sets space aside, so that the server can
start and trim its log even on a full disk.
"""

import asyncio
import errno
import fcntl
import json
import logging
import os
import re
import secrets
import shutil
import sys
from contextlib import suppress
from pathlib import Path
from string import Template
from typing import Final

from broker_ext.shards.hosting.child_process import ChildProcess, ChildStatus, LaunchOptions
from broker_ext.shards.log.log_disk import LARGE_BYTES, file_bytes
from broker_ext.system.sockets import reserve_port
from storage.api.errors import StoreLocked
from storage.disk.ownership import open_own
from storage.disk.space import RESERVE_BYTES_MAX
from storage.log.servers import QUESTION
from storage.system.files import make_directory, write_file
from storage.system.paths import exists

HOST: Final = "127.0.0.1"
USER: Final = "shard"
LOOK_S: Final = 1.0
ROOM_BYTES: Final = 1 << 20
"""Free space that the server needs to start."""
START_BYTES: Final = 4 << 20
RESERVE_BYTES: Final = START_BYTES + RESERVE_BYTES_MAX
SPARE_BYTES: Final = 40 << 20
"""The reserve file is recreated once this much space is free."""

_PASSWORD: Final = "AMQTT_DURABLE_NATS_PASSWORD"  # noqa: S105 - the name of a variable
_CONFIG: Final = Template("""\
# Written at each start of the broker.
server_name: local
listen: "$host:$port"
logtime: false
# Seconds for a login. Shards that start together on a busy machine may need more than 2.
authorization { timeout: 30 }

jetstream {
  store_dir: $store
  # Also with durability os: a shard whose store has a record that the log lost cannot start.
  sync_interval: always
  # The stream has the limit. By default a disk that has filled up would refuse the stream.
  max_file_store: 1024TB
}

# The export and the import let the shards check sync_interval.
system_account: SYS
accounts {
  SYS: { exports: [{ service: $question, response_type: Stream }] }
  BROKER: {
    jetstream: enabled
    imports: [{ service: { account: SYS, subject: $question } }]
    users: [{ user: $user, password: $password }]
  }
}
""")
_LINE: Final = re.compile(r"(?:\[\d+\] )?\[(INF|WRN|ERR|FTL)\] ?(.*)")
_WRITE_FAILED: Final = re.compile(
    "Critical write error|failed to store a msg|will be DISABLED|Error recreating stream"
)
"""The server's log messages for a failed write, which vary by version and kind of write."""

log = logging.getLogger("amqtt_durable.nats")


def find_nats_server() -> str | None:
    """Return the path of nats-server in this Python environment or on the PATH, or None."""
    return shutil.which("nats-server", path=Path(sys.executable).parent) or shutil.which(
        "nats-server"
    )


class LocalNats:
    """The directory, port and password of the server, until ``close``.

    The constructor raises OSError, and StoreLocked while an earlier server has the directory.

    url: for the shards, with the password.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        make_directory(directory)
        # nats-server takes no lock itself. It inherits this lock, and so holds it until it exits.
        self._lock = open_own(directory / "lock")
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(self._lock)
            raise StoreLocked(
                str(directory), "only one process at a time can use a data directory", 0
            ) from None
        self._reserve = directory / "reserve"
        self._has_failed = False
        # Keep the port bound, so that the system does not assign it while the server is down.
        self._reservation = reserve_port(HOST)
        self._port = self._reservation.getsockname()[1]
        self._password = f"p{secrets.token_hex(24)}"  # with a digit first, NATS reads a number
        self.url = f"nats://{USER}:{self._password}@{HOST}:{self._port}"

    def launch(self, program: str) -> LaunchOptions:
        """Write the configuration, and return how the server is started. Raises OSError."""
        file = self._directory.absolute() / "nats.conf"
        config = _CONFIG.substitute(
            host=HOST,
            port=self._port,
            store=json.dumps(str(file.parent), ensure_ascii=False),
            question=json.dumps(QUESTION),
            user=USER,
            password=f"${_PASSWORD}",
        )
        self._make_room()
        write_file(file, config, create=open_own)
        environment = {**os.environ, _PASSWORD: self._password}
        return LaunchOptions(
            (program, "-c", str(file)),
            environment,
            "stderr",
            self._read,
            inherited=(self._lock,),
            before=self._make_room,
        )

    def _make_room(self) -> None:
        """Ensure free space for a start, by deleting the reserve if needed. Raises OSError.

        A server that starts without free space may fail to open its stream.
        """
        self._has_failed = False
        if not self._has_room():
            self._reserve.unlink(missing_ok=True)
            if not self._has_room():
                raise OSError(errno.ENOSPC, f"nothing can be written to {self._directory}")

    def _has_room(self) -> bool:
        """Try to allocate a file. Free space alone ignores quotas, inodes and read-only disks."""
        trial = self._directory / "trial"
        has_room = _allocate(trial, ROOM_BYTES)
        with suppress(OSError):  # it was not made
            trial.unlink()
        return has_room

    def _keep_reserve(self) -> None:
        with suppress(OSError):  # the next look tries again
            is_whole = exists(self._reserve) and self._reserve.stat().st_size >= RESERVE_BYTES
            if not is_whole and shutil.disk_usage(self._directory).free > SPARE_BYTES:
                _allocate(self._reserve, RESERVE_BYTES)

    def _finds_room(self) -> bool:
        """Return whether there is space to restart the server after a failed write.

        If the log is large, part of the reserve is released for trimming (``log.log_disk``).
        """
        if self._has_room():
            return True
        with suppress(OSError):  # there is no reserve
            is_large = file_bytes(self._directory) > LARGE_BYTES
            if is_large and self._reserve.stat().st_size > START_BYTES:
                with os.fdopen(open_own(self._reserve), "wb") as opened:
                    opened.truncate(START_BYTES)
        return self._has_room()

    async def watch(self, server: ChildProcess) -> None:
        """Probe the server, maintain the reserve, and restart the server after a failed write."""
        while True:
            if await self._greets():
                server.note_life()
            if not self._has_failed:
                await asyncio.to_thread(self._keep_reserve)
            elif await asyncio.to_thread(self._finds_room):
                server.replace("it has failed to write, and its disk has free space now")
            await asyncio.sleep(LOOK_S)

    async def _greets(self) -> bool:
        with suppress(OSError):  # includes TimeoutError
            async with asyncio.timeout(LOOK_S):
                reader, writer = await asyncio.open_connection(HOST, self._port)
                try:
                    return bool(await reader.readline())
                finally:
                    writer.close()
        return False

    def close(self) -> None:
        """Release the port and the lock on the directory."""
        self._reservation.close()
        os.close(self._lock)

    def _read(self, line: str) -> tuple[ChildStatus, str]:
        """Log a line of the server's output, and return the status that the line indicates."""
        found = _LINE.fullmatch(line)
        level, text = found.groups() if found else ("", line)
        if text == "Server is ready":
            return ChildStatus.SERVES, ""
        is_routine = level == "INF" or text.startswith("Plaintext passwords detected")
        log.log(logging.DEBUG if is_routine else logging.WARNING, "%s", text)
        if not self._has_failed and _WRITE_FAILED.search(text):
            self._has_failed = True
            log.error(
                "the shared log cannot be written: writing resumes when its disk has free space"
            )
        is_fatal = level == "FTL" or text.startswith("nats-server: ")
        return ChildStatus.FAILS if is_fatal else ChildStatus.NOTHING, text


def _allocate(file: Path, size: int) -> bool:
    """Allocate ``size`` bytes for a file. On failure, remove the file and return False."""
    try:
        with os.fdopen(open_own(file), "wb") as opened:
            os.posix_fallocate(opened.fileno(), 0, size)
    except OSError:
        with suppress(OSError):  # it was not made
            file.unlink()
        return False
    return True
