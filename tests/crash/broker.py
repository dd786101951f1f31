"""Starts and kills the campaign's broker processes, which use one data directory in turn."""

import asyncio
import contextlib
import os
import signal
from multiprocessing.context import ForkServerProcess
from pathlib import Path
from typing import Final, NamedTuple

from tests.support.ports import HOST
from tests.support.processes import forking

UP_S: Final = 30.0


class Fate(NamedTuple):
    """The settings of one broker process, and where it crashes.

    point: a crash point from ``points.py``, or "" if the process does not kill itself.
    nth: the process kills itself when it reaches the point for the nth time.
    window: the value of ``max_inflight``.
    is_short: whether the disk is full from time to time.
    """

    point: str = ""
    nth: int = 0
    window: int = 100
    is_short: bool = False


def _serve(data: str, port: int, store: str, fate: Fate, log: str, keys: str) -> None:
    """Run the broker. This is the main function of the child process."""
    fd = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o640)
    os.dup2(fd, 1)
    os.dup2(fd, 2)
    from broker_ext.cli import app  # noqa: PLC0415 - in the broker's process only
    from tests.crash import points  # noqa: PLC0415

    points.make_small(fate.window)
    points.arm(fate.point, fate.nth)
    if fate.is_short:
        points.fill_the_disk_now_and_then(Path(data), port)
    encrypted = ["--key-file", keys, "--seal-topics"] if keys else []
    config = Path(log).with_suffix(".yaml")  # the clients report each refusal without a cause
    config.write_text("plugins: {broker_ext.DurableSessionPlugin: {on_unavailable: refuse}}")
    options = ["--config", str(config), "--data", data, "--store", store, *encrypted]
    app(["serve", "--bind", f"{HOST}:{port}", *options])


class Broker:
    """Runs one broker process at a time.

    keys: the key file, or None for an unencrypted store.
    """

    def __init__(self, folder: Path, store: str, port: int, keys: Path | None = None) -> None:
        self.keys = keys
        self.data = folder / "data"
        self.log = folder / "broker.log"
        self.store = store
        self.port = port
        self._process: ForkServerProcess | None = None

    def start(self, fate: Fate) -> None:
        """Start a process; it may be dead before it listens."""
        self._process = forking.Process(
            target=_serve,
            args=(
                str(self.data),
                self.port,
                self.store,
                fate,
                str(self.log),
                str(self.keys or ""),
            ),
            daemon=True,
        )
        self._process.start()

    @property
    def is_alive(self) -> bool:
        """Whether the process is there."""
        return self._process is not None and self._process.is_alive()

    @property
    def exit_code(self) -> int | None:
        """The exit code of the last process, which is -9 after SIGKILL."""
        return self._process.exitcode if self._process is not None else None

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the process."""
        if self._process is not None and self._process.pid is not None and self.is_alive:
            os.kill(self._process.pid, number)

    async def died(self, within_s: float) -> bool:
        """Wait for the end of the process."""
        end = asyncio.get_running_loop().time() + within_s
        while self.is_alive:
            if asyncio.get_running_loop().time() >= end:
                return False
            await asyncio.sleep(0.005)
        return True

    async def kill(self) -> None:
        """SIGKILL, and wait until the process is gone."""
        self.send(signal.SIGKILL)
        await self.died(UP_S)
        if self._process is not None:
            self._process.join()

    async def listens(self) -> bool:
        """Wait until the broker accepts connections. Return False on an exit or a timeout."""
        end = asyncio.get_running_loop().time() + UP_S
        while self.is_alive and asyncio.get_running_loop().time() < end:
            with contextlib.suppress(OSError):
                _, writer = await asyncio.open_connection(HOST, self.port)
                writer.close()
                return True
            await asyncio.sleep(0.01)
        return False
