"""The nats-server of a sharded broker on one machine.

It listens on loopback, where every user of the machine can connect. So it has a random password,
which is only in the server's environment and in the memory of the shards.
"""

from __future__ import annotations

import fcntl
import json
import logging
import os
import re
import secrets
import shutil
import socket
import sys
from pathlib import Path
from string import Template
from typing import Final

from broker_ext.shards.children import Launch, Report
from storage.api.errors import StoreLocked
from storage.disk.ownership import open_own
from storage.log.servers import QUESTION
from storage.system.files import make_directory, write_file

HOST: Final = "127.0.0.1"
USER: Final = "shard"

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

log = logging.getLogger("amqtt_durable.nats")


def find_nats_server() -> str | None:
    """Return the nats-server of this Python's environment or of the PATH, None = there is none."""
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
        # nats-server locks nothing, so it inherits this lock, which then lasts as long as it does
        self._lock = open_own(directory / "lock")
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(self._lock)
            raise StoreLocked(str(directory), "one process at a time", 0) from None
        # while the server is down, the system gives a bound port to nobody who asks for a free one
        self._reservation = socket.socket()
        self._reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._reservation.bind((HOST, 0))
        self._port = self._reservation.getsockname()[1]
        self._password = f"p{secrets.token_hex(24)}"  # with a digit first, NATS reads a number
        self.url = f"nats://{USER}:{self._password}@{HOST}:{self._port}"

    def launch(self, program: str) -> Launch:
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
        write_file(file, config, create=open_own)
        environment = {**os.environ, _PASSWORD: self._password}
        return Launch(
            (program, "-c", str(file)), environment, "stderr", _read, inherited=(self._lock,)
        )

    def close(self) -> None:
        """Give up the port and the directory."""
        self._reservation.close()
        os.close(self._lock)


def _read(line: str) -> tuple[Report, str]:
    """Pass a line of the server's log on to ours."""
    found = _LINE.fullmatch(line)
    level, text = found.groups() if found else ("", line)
    if text == "Server is ready":
        return Report.SERVES, ""
    is_routine = level == "INF" or text.startswith("Plaintext passwords detected")
    log.log(logging.DEBUG if is_routine else logging.WARNING, "%s", text)
    is_fatal = level == "FTL" or text.startswith("nats-server: ")
    return Report.FAILS if is_fatal else Report.NOTHING, text
