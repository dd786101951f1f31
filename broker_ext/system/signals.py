"""Sets up the event loop and signal handlers of a standalone broker, on POSIX and Windows."""

import asyncio
import os
import signal
import sys
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager
from math import inf
from typing import Any, Final

from storage.system.clock import Clock, SystemClock
from storage.system.forks import CALLED_IN_CHILD

STOP_SIGNALS: tuple[int, ...]
RELOAD_SIGNALS: tuple[int, ...]
if sys.platform == "win32":
    STOP_SIGNALS = (signal.SIGBREAK, signal.SIGINT)  # Ctrl+Break and Ctrl+C
    RELOAD_SIGNALS = ()
else:
    STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
    RELOAD_SIGNALS = (signal.SIGHUP,)

STOP_BEGINS_S: Final = 5.0
"""How long after a signal ``SignalledStop.wait_until`` expects the stop to begin."""
STOP_LOOK_S: Final = 0.01


class SignalledStop:
    """Covers the time from a stop signal until the stop reaches the handlers.

    That takes several iterations of the event loop, plus the cleanup of the program's ``main``.
    A service manager also signals the workers of a process pool, so a call may fail meanwhile
    through no fault of its message. The handlers cannot stop at the signal, and the wait has a
    limit, because ``main`` may be waiting for the handlers.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._until_s = -inf

    def note_signal(self) -> None:
        self._until_s = self._clock.monotonic() + STOP_BEGINS_S

    async def wait_until(self, has_begun: Callable[[], bool]) -> None:
        """Wait for the beginning of the stop. Without a recent signal, return at once."""
        while self._clock.monotonic() < self._until_s and not has_begun():  # noqa: ASYNC110 - rare
            await asyncio.sleep(STOP_LOOK_S)


SIGNALLED_STOP: Final = SignalledStop(SystemClock())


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


@contextmanager
def stop_signals() -> Iterator[asyncio.Event]:
    """Yield an event that SIGTERM or SIGINT sets. A second signal ends the process at once.

    These are not signal handlers of the event loop, because a handler or plugin may block the loop.
    Raises ValueError outside the main thread.
    """
    loop, stop = asyncio.get_running_loop(), asyncio.Event()
    was_signalled = False

    def on_signal(*_: object) -> None:
        nonlocal was_signalled
        if was_signalled:
            os._exit(1)  # like a crash, this loses nothing that was acknowledged (P1)
        was_signalled = True
        SIGNALLED_STOP.note_signal()
        loop.call_soon_threadsafe(stop.set)

    with ExitStack() as restore:
        CALLED_IN_CHILD.add(reset_child_signals)
        restore.callback(CALLED_IN_CHILD.discard, reset_child_signals)
        for number in STOP_SIGNALS:
            restore.callback(signal.signal, number, signal.signal(number, on_signal))
        yield stop


def reset_child_signals() -> None:
    """Let SIGTERM end a forked child, because ``multiprocessing`` stops its workers that way.

    The child keeps the handler of SIGINT. Ctrl-C reaches all processes of a terminal, and the
    workers must survive until the parent has finished its running calls.
    """
    signal.set_wakeup_fd(-1)  # or the parent's event loop would handle the child's signals
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
