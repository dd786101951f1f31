"""Runs `amqtt-durable` and other programs as real processes.

``run`` runs a command to its end, and ``serving`` runs a broker for the length of a block. By
default, both fork from a process that has already imported the broker, which saves half a second.
"""

import gc
import multiprocessing
import os
import queue
import runpy
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import chdir, contextmanager, suppress
from functools import partial
from multiprocessing import forkserver
from multiprocessing.connection import Connection
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Final, NamedTuple, Protocol

from broker_ext.cli import main

OURS: Final = main
"""`amqtt-durable`"""
AMQTT: Final = partial(
    runpy.run_module, "amqtt.scripts.broker_script", run_name="__main__", alter_sys=True
)
"""`python -m amqtt.scripts.broker_script`"""

forking: Final = multiprocessing.get_context("forkserver")
PRELOADED: Final = [
    "pytest",  # multiprocessing imports the main module of the process that asks for another
    "amqtt.broker",
    "aiosqlite",
    "broker_ext.admin.client",
    "broker_ext.cli.application",
    "broker_ext.cli.maintenance",
    "broker_ext.cli.running",
    "broker_ext.plugin.plugin",
    "storage.disk.lmdb",
    "storage.disk.sqlite",
    "typer._adapters",
    "uvloop",
]
"""Omits `tests`, which could resolve to another package after a test changes directory."""
forking.set_forkserver_preload(PRELOADED)
START_S: Final = 30
COMMAND: Final = (sys.executable, "-c", "from broker_ext.cli import main; main()")
IN_MOUNT_NAMESPACE = ["env", "unshare", "--mount", "--user", "--map-root-user", "--", "sh", "-c"]
"""Runs a shell command in a private mount namespace. Without unshare, env exits with an error."""


def start_fork_server() -> None:
    """Start the fork server before the first test, when it can also import from `tests`."""
    forking.set_forkserver_preload([*PRELOADED, __name__, "tests.support.preloaded"])
    with chdir(Path(__file__).parents[2]):
        forkserver.ensure_running()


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
        assert self._process.pid is not None
        self.pid = self._process.pid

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

    def terminate(self) -> None:
        self._process.terminate()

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
    """Set up the child process, and run the program in it."""
    gc.freeze()  # or the first collection walks, and so copies, all that the server has imported
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    for fd, end in ((1, out), (2, err)):
        os.dup2(end.fileno(), fd)
        end.close()
    sys.argv = ["amqtt-durable", *arguments]
    if program is OURS:
        sys.orig_argv = [*COMMAND, *arguments]  # a node that stops being the owner executes this
    sys.path.insert(0, folder)  # as `python -m` does
    program()


class Process(Protocol):
    """What is used of a ``subprocess.Popen``."""

    pid: int

    def wait(self, timeout: float | None = None) -> int: ...

    def send_signal(self, number: int) -> None: ...

    def kill(self) -> None: ...


class Start(Protocol):
    """How `amqtt-durable` is started. out, err: file descriptors."""

    def __call__(self, *arguments: str, out: int, err: int) -> Process: ...


def forked(*arguments: str, out: int, err: int) -> Process:
    """Start `amqtt-durable` from the fork server, which saves the time for imports."""
    return Program(OURS, *arguments, out=out, err=err)


def executed(*arguments: str, out: int, err: int) -> Process:
    """Start `amqtt-durable` in a new interpreter, as a user does."""
    return subprocess.Popen([*COMMAND, *arguments], stdout=out, stderr=err)


class Ended(NamedTuple):
    code: int
    out: str
    err: str


class Serving:
    """A running `serve`. ``line`` is its first output line; ``out`` and ``err`` have the rest."""

    def __init__(self, process: Process, line: str, out: IO[str], err: IO[str]) -> None:
        self.process = process
        self.line = line
        self.out = out
        self.err = err

    @property
    def address(self) -> tuple[str, int]:
        host, _, port = self.line.removeprefix("listening on ").split(" ")[0].rpartition(":")
        return host.strip("[]"), int(port)

    @property
    def port(self) -> int:
        return self.address[1]

    def connect(self) -> socket.socket:
        return socket.create_connection(self.address, timeout=START_S)

    def signal(self, number: int) -> int:
        self.process.send_signal(number)
        return self.process.wait(START_S)


@contextmanager
def background(command, *, stop=signal.SIGKILL, **options) -> Iterator[subprocess.Popen]:
    """Run any program during a block. Then send it the signal ``stop``, and wait until it ends.

    options: as for ``subprocess.Popen``.
    """
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.send_signal(stop)


def run(*arguments: str, start: Start = forked) -> Ended:
    with TemporaryFile("w+") as out, TemporaryFile("w+") as err:
        process = start(*arguments, out=out.fileno(), err=err.fileno())
        try:
            code = process.wait(90)
        finally:
            process.kill()
        for file in (out, err):
            file.seek(0)
        return Ended(code, out.read(), err.read())


@contextmanager
def serving(*arguments: str, start: Start = forked) -> Iterator[Serving]:
    """Run `serve` during a block, which begins once the broker listens.

    The admin API is off unless the arguments include ``--admin``.
    """
    if "--admin" not in arguments:
        arguments = (*arguments, "--admin", "off")
    (reads_out, out), (reads_err, err) = os.pipe(), os.pipe()
    with open(reads_out) as said, open(reads_err) as logged:  # noqa: PTH123 - not files
        process = start("serve", *arguments, out=out, err=err)
        os.close(out)
        os.close(err)
        lines: queue.Queue[str] = queue.Queue()
        reader = threading.Thread(target=lambda: lines.put(said.readline()))
        reader.start()
        try:
            line = lines.get(timeout=START_S)
            if not line:
                raise AssertionError(logged.read())
            yield Serving(process, line.strip(), said, logged)
        finally:
            process.kill()
            process.wait()
            reader.join()


class ProcessGroup:
    """A process with its children, which is killed and started again."""

    def __init__(self, *command, **environment):
        self._command = [str(word) for word in command]
        self._environment = {**os.environ, **environment}
        self.start()

    def start(self):
        self.process = subprocess.Popen(
            self._command, env=self._environment, stdout=subprocess.PIPE, start_new_session=True
        )

    def close(self):
        if self.process.stdout.closed:
            return  # the group is gone, and its id may belong to another group by now
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.communicate()  # until no child has the pipe any more

    def restart(self):
        self.close()
        self.start()
