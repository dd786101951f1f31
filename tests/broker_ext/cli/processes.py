"""Real `amqtt-durable` processes for the tests."""

from __future__ import annotations

import os
import queue
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from tempfile import TemporaryFile
from typing import IO, Final, NamedTuple, Protocol

from tests.programs import OURS, Program

START_S: Final = 30
COMMAND: Final = (sys.executable, "-c", "from broker_ext.cli import main; main()")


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
    """The quick way."""
    return Program(OURS, *arguments, out=out, err=err)


def executed(*arguments: str, out: int, err: int) -> Process:
    """As a user does."""
    return subprocess.Popen([*COMMAND, *arguments], stdout=out, stderr=err)


class Ended(NamedTuple):
    code: int
    out: str
    err: str


class Serving:
    """A running `serve`. line: what it said when it listened; out, err: what it says after it."""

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
    """Run `serve` until the block ends; it listens when the block begins. It has a page for
    operators only where a test names its address."""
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
