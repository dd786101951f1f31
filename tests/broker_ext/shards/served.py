"""A real `amqtt-durable serve --shards N` for tests. A start takes seconds, so share one.

with served(tmp_path / "data", 3) as broker:
    connect(broker.port, client_id_on(1, 3))
    broker.kill(1)
    broker.wait_until_back(1)
"""

import os
import re
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from itertools import count as numbers
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from broker_ext.wire.home import home_of
from tests.support.platforms import SHARDS, require_linux
from tests.support.ports import HOST, free_port
from tests.support.processes import COMMAND
from tests.support.waiting import wait_until

SHARDS_TIMEOUT_S: Final = 90.0
NATS: Final = "nats-server"
"""Selects the NATS server in methods that take a shard index."""


def client_id_on(index: int, count: int, prefix: str = "device") -> str:
    """Return a client id that belongs to the given shard."""
    names = (f"{prefix}-{number}" for number in numbers())
    return next(name for name in names if home_of(name.encode(), count) == index)


class Served:
    """A supervisor and its children.

    arguments: those of `serve`. environment: further variables.
    """

    def __init__(
        self, data: Path, count: int, *arguments: str, environment: Mapping[str, str] = {}
    ) -> None:
        self.data = data
        self.count = count
        self._output = TemporaryDirectory()
        self._out, self._err = Path(self._output.name, "out"), Path(self._output.name, "err")
        self._killed: dict[int | str, int] = {}
        if "--admin" not in arguments:
            arguments = (*arguments, "--admin", "off")
        if "--bind" not in arguments and "--config" not in arguments:
            arguments = (*arguments, "--bind", f"{HOST}:{free_port()}")
        with self._out.open("ab") as out, self._err.open("ab") as err:
            self.process = subprocess.Popen(
                [*COMMAND, "serve", "--data", str(data), "--shards", str(count), *arguments],
                stdout=out,
                stderr=err,
                env={**os.environ, **environment},
                start_new_session=True,  # so that a test can signal the group
            )

    @property
    def log(self) -> str:
        """What all processes have logged so far."""
        return self._err.read_text()

    @property
    def line(self) -> str:
        """The line "listening on ...", or "" before it is printed."""
        return self._out.read_text().partition("\n")[0]

    @property
    def port(self) -> int:
        """The port of the first listener."""
        return int(self.line.split(" ")[2].rpartition(":")[2])

    @property
    def page(self) -> str:
        """The URL of the dashboard."""
        return self.line.partition("; page ")[2]

    def pid(self, child: int | str) -> int:
        """Return the latest pid of a shard or of NATS. Raises LookupError before it has served."""
        if not (pids := self._pids(child)):
            raise LookupError(f"the log names no process for {child!r}:\n{self.log}")
        return pids[-1]

    def _pids(self, child: int | str) -> list[int]:
        name = child if child == NATS else f"shard {child}"
        return [int(pid) for pid in re.findall(rf"{name} runs as process (\d+)", self.log)]

    def send_signal(self, child: int | str, number: int) -> int:
        """Signal a shard or NATS once it has served, and return its pid."""
        pid = self.wait_for(lambda: self._pids(child))[-1]
        assert os.getpgid(pid) == self.process.pid, f"{pid} now belongs to another process"
        os.kill(pid, number)
        return pid

    def kill(self, child: int | str) -> None:
        """SIGKILL a shard or NATS. The supervisor starts it again."""
        self._killed[child] = self.send_signal(child, signal.SIGKILL)

    def wait_until_back(self, child: int | str) -> None:
        """Wait until the successor of a killed child serves."""
        self.wait_for(lambda: self.pid(child) != self._killed[child])

    def wait_for[T](self, condition: Callable[[], T]) -> T:
        """Wait until something is true. Fails with the log, at once if the supervisor has ended."""

        def check() -> T:
            found = condition()
            assert found or self.process.poll() is None, "the supervisor has ended"
            return found

        try:
            return wait_until(check, timeout_s=SHARDS_TIMEOUT_S)
        except AssertionError as error:
            error.add_note(self.log)
            raise

    def stop(self) -> int:
        """SIGTERM the supervisor, and return its exit code."""
        self.process.terminate()
        return self.process.wait(SHARDS_TIMEOUT_S)

    def close(self) -> None:
        """SIGKILL the supervisor, which ends its children."""
        self.process.kill()
        self.process.wait()
        self._output.cleanup()


@contextmanager
def served(
    data: Path, count: int, *arguments: str, environment: Mapping[str, str] = {}
) -> Iterator[Served]:
    """Run the broker until the block ends; all shards serve when the block begins.

    Without --bind or --config it takes a free port, and without --admin it has no dashboard.
    """
    require_linux(SHARDS)
    broker = Served(data, count, *arguments, environment=environment)
    try:
        broker.wait_for(lambda: broker.line)
        yield broker
    finally:
        broker.close()
