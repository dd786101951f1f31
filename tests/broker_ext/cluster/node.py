"""Runs a cluster node that can kill itself at a chosen step, and whose clock may be ahead.

Usage: ``python -m tests.broker_ext.cluster.node DATA PORT NAME SERVERS WINDOW STORE AHEAD_S
OPTION...``. If the file DATA/die contains "STEP N", the node is killed the Nth time that it reaches
the step. A node that restarts itself runs this module again.
"""

import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from broker_ext.cli import app
from storage.disk.store import DurableStore
from storage.log.jetstream import JetStream
from storage.system import clock
from tests.crash import points
from tests.support.ports import HOST

STEPS = ("log.before", "log.taken", "log.committed")


def main() -> None:
    data, port, name, servers, window, store, ahead_s, *options = sys.argv[1:]
    points.make_small(int(window))
    _arm(Path(data) / "die")
    clock.time = SimpleNamespace(  # type: ignore[assignment]
        time=lambda: time.time() + int(ahead_s), monotonic=time.monotonic, sleep=time.sleep
    )
    where = ["--data", data, "--bind", f"{HOST}:{port}", "--store", store, *options]
    app(["serve", *where, "--cluster", servers, "--name", name])


def _arm(order: Path) -> None:
    left = 0

    def reached(step: str) -> None:
        nonlocal left
        if not order.exists():
            return
        wanted, _, nth = order.read_text().partition(" ")
        if wanted == step:
            left = (left or int(nth)) - 1
            if not left:
                order.unlink()
                os.kill(os.getpid(), signal.SIGKILL)

    append: Callable[..., Any] = JetStream.append
    commit: Callable[..., Any] = DurableStore._commit

    def appended(self: JetStream, before: int, record: bytes) -> bool:
        reached("log.before")
        found: bool = append(self, before, record)
        reached("log.taken")
        return found

    def committed(*arguments: Any) -> Any:
        found = commit(*arguments)
        reached("log.committed")
        return found

    JetStream.append = appended  # type: ignore[method-assign]
    DurableStore._commit = committed  # type: ignore[method-assign]


if __name__ == "__main__":
    main()
