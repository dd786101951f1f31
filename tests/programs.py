"""Processes that are forked from one that has imported what they need: a start costs what the
program does, not half a second of imports."""

from __future__ import annotations

import contextlib
import gc
import multiprocessing
import os
import random
import runpy
import socket
import subprocess
import sys
from collections import deque
from collections.abc import Callable
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

from broker_ext.cli import main

HOST: Final = "127.0.0.1"
PORTS: Final = range(10_000, 20_000)
"""Below the ports that systems give to outgoing connections: one of those, dialled while nobody
listens, can connect to itself and keep a broker out."""
_given: deque[int] = deque(maxlen=800)

OURS: Final = main
"""`amqtt-durable`"""
AMQTT: Final = partial(
    runpy.run_module, "amqtt.scripts.broker_script", run_name="__main__", alter_sys=True
)
"""`python -m amqtt.scripts.broker_script`"""

forking: Final = multiprocessing.get_context("forkserver")
forking.set_forkserver_preload(
    [  # nothing of `tests`: where a test changed the directory, it would be another one's
        "pytest",  # multiprocessing imports the main module of the process that asks for another
        "amqtt.broker",
        "aiosqlite",
        "broker_ext.admin.client",
        "broker_ext.cli.maintenance",
        "broker_ext.cli.running",
        "broker_ext.plugin.plugin",
        "storage.disk.lmdb",
        "storage.disk.sqlite",
        "typer._adapters",
    ]
)


def free_port() -> int:
    """A port that nobody listens on, and that no other worker of this test run takes. A port is not
    given again within 800 calls."""
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    for port in random.SystemRandom().sample(PORTS[worker % 10 :: 10], 1000):
        if port in _given:
            continue
        _given.append(port)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind((HOST, port))
            return port
    raise AssertionError("no free port")


class Program:
    """A process that runs a program, with the methods of ``subprocess.Popen``.

    out, err: file descriptors that it writes to; they stay open here. folder: where it runs.
    """

    def __init__(
        self,
        program: Callable[[], object],
        *arguments: str,
        out: int,
        err: int,
        folder: Path | None = None,
    ) -> None:
        ends = [Connection(os.dup(fd), readable=False) for fd in (out, err)]
        given = (program, arguments, str(folder or Path.cwd()), dict(os.environ), *ends)
        self._process = forking.Process(target=_run, args=given)
        self._process.start()
        for end in ends:
            end.close()
        self.pid = self._process.pid or 0

    def poll(self) -> int | None:
        """The exit code, once there is one."""
        return self._process.exitcode

    def wait(self, timeout: float | None = None) -> int:
        """The exit code; raises subprocess.TimeoutExpired."""
        self._process.join(timeout)
        if (code := self._process.exitcode) is None:
            raise subprocess.TimeoutExpired(str(self.pid), timeout or 0)
        return code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self._process.kill()


def _run(
    program: Callable[[], object],
    arguments: tuple[str, ...],
    folder: str,
    environment: dict[str, str],
    out: Connection,
    err: Connection,
) -> None:
    """Be the program."""
    gc.freeze()  # or the first collection walks, and so copies, all that the server has imported
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    for fd, end in ((1, out), (2, err)):
        os.dup2(end.fileno(), fd)
        end.close()
    sys.argv = ["amqtt-durable", *arguments]
    sys.path.insert(0, folder)  # as `python -m` does
    program()
