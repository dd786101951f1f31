"""Sets up the event loop and signal handlers of a standalone broker, on POSIX and Windows."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Callable, Coroutine
from typing import Any

STOP_SIGNALS: tuple[int, ...]
RELOAD_SIGNALS: tuple[int, ...]
if sys.platform == "win32":
    STOP_SIGNALS = (signal.SIGBREAK, signal.SIGINT)  # Ctrl+Break and Ctrl+C
    RELOAD_SIGNALS = ()
else:
    STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
    RELOAD_SIGNALS = (signal.SIGHUP,)


def run_loop(main: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine on uvloop if uvloop is installed, and else on asyncio's default loop."""
    try:
        from uvloop import new_event_loop  # noqa: PLC0415 - not every platform has uvloop
    except ImportError:
        runner = asyncio.Runner()
    else:
        runner = asyncio.Runner(loop_factory=new_event_loop)
    with runner:
        runner.run(main)


def handle_signals(call: Callable[[], None], *numbers: int) -> None:
    """Have the running event loop call a function at each of these signals.

    Raises RuntimeError or ValueError outside the main thread.
    """
    loop = asyncio.get_running_loop()

    def call_in_loop(*_: object) -> None:
        if not loop.is_closed():
            loop.call_soon_threadsafe(call)

    for number in numbers:
        try:
            loop.add_signal_handler(number, call)
        except NotImplementedError:  # event loops on Windows have no signal handlers
            signal.signal(number, call_in_loop)


def stop_on_signals() -> asyncio.Event:
    """Return an event that SIGTERM or SIGINT sets; a second signal ends the process at once."""
    stop = asyncio.Event()

    def on_signal() -> None:
        if stop.is_set():
            os._exit(1)  # like a crash, this loses nothing that was acknowledged (P1)
        stop.set()

    handle_signals(on_signal, *STOP_SIGNALS)
    return stop
