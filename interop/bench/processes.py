"""Runs a benchmark client in its own process, so that clients do not compete for the GIL."""

import contextlib
import multiprocessing as mp
import os
import time
from collections.abc import Callable

_FORK = mp.get_context("fork")


class Failed(Exception):
    """The work raised, died, or took too long."""


class Process[T]:
    """Runs ``work(go)`` in a child process, which is killed when the ``with`` block ends.

    The work calls ``go()`` when it is ready. That call blocks until the parent calls ``start``.
    """

    def __init__(self, work: Callable[[Callable[[], None]], T], *, timeout_s: float) -> None:
        self._end = time.monotonic() + timeout_s
        self._pipe, theirs = _FORK.Pipe()

        def run() -> None:
            def go() -> None:
                theirs.send(("ready", None))
                theirs.recv()

            try:
                result = work(go)
            except BaseException as error:  # noqa: BLE001 - it is told to the parent
                theirs.send(("failed", f"{type(error).__name__}: {error}"))
            else:
                theirs.send(("done", result))
            os._exit(0)  # skip the cleanup inherited from the parent

        self._process = _FORK.Process(target=run, daemon=True)
        self._process.start()
        theirs.close()

    def __enter__(self) -> Process[T]:
        return self

    def __exit__(self, *_: object) -> None:
        self._pipe.close()
        self._process.kill()
        self._process.join()

    def _next(self) -> tuple[str, T]:
        if not self._pipe.poll(max(0.0, self._end - time.monotonic())):
            raise Failed("not done in time")
        with contextlib.suppress(EOFError):
            kind, value = self._pipe.recv()
            if kind == "failed":
                raise Failed(value)
            return kind, value
        raise Failed("a client process died")

    def wait_ready(self) -> None:
        """Wait until the work has called ``go``."""
        kind, _ = self._next()
        assert kind == "ready"

    def start(self) -> None:
        """Let the work continue after ``go``."""
        self._pipe.send(None)

    def result(self) -> T:
        """Wait for what the work returned. Raises Failed."""
        kind, value = self._next()
        assert kind == "done"
        return value
