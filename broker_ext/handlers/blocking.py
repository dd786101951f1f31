"""Finds the handler that blocks the event loop, as ``time.sleep`` does in an ``async def``.

A thread pings the event loop, and looks at the loop's stack while a ping is unanswered. So calls
cost nothing, and even a call that never returns is logged. The thread counts its own looks instead
of reading a clock, because a suspended machine or a stopped process is no handler's fault. For the
same reason, the thread misses a C function that keeps the GIL.
"""

import asyncio
import logging
import sys
import threading
import traceback
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from broker_ext.handlers.calls import running_call
from broker_ext.metrics.log_limits import LoggedSubjects
from storage.system.clock import Clock

log = logging.getLogger("amqtt_durable.session")

LOOK_S: Final = 0.5
LOOKS_MIN: Final = 4
"""A handler is reported if this many looks find its call during one unanswered ping."""
_ADVICE: Final = (
    "Await the slow operation, or make the function a plain def, which runs in a thread."
)


class BlockingWatch:
    """Watches the event loop in which ``start`` is called.

    on_blocked: is called in the event loop after a block, with the handler's name and a report.
    """

    def __init__(self, clock: Clock, on_blocked: Callable[[str, str], None]) -> None:
        self._logged = LoggedSubjects(clock.monotonic)
        self._on_blocked = on_blocked
        self._stopped: threading.Event | None = None

    def start(self) -> None:
        """Start the thread, unless the thread is running."""
        if self._stopped is None:
            self._stopped = threading.Event()
            arguments = asyncio.get_running_loop(), threading.get_ident(), self._stopped
            threading.Thread(target=self._run, args=arguments, name="watch", daemon=True).start()

    def stop(self) -> None:
        """Let the thread end."""
        if self._stopped is not None:
            self._stopped.set()
            self._stopped = None

    def _run(self, loop: asyncio.AbstractEventLoop, thread: int, stopped: threading.Event) -> None:
        with suppress(RuntimeError):  # the loop is closed
            while not stopped.is_set():
                answered, looks = threading.Event(), Counter[str]()
                loop.call_soon_threadsafe(answered.set)
                while not (stopped.wait(LOOK_S) or answered.is_set() or loop.is_closed()):
                    name, stack = running_call(sys._current_frames().get(thread))  # noqa: SLF001
                    looks[name] += 1
                    if name and looks[name] == LOOKS_MIN:
                        loop.call_soon_threadsafe(self._on_blocked, name, _text(stack[0]))
                        self._log(name, stack)

    def _log(self, name: str, stack: traceback.StackSummary) -> None:
        if self._logged.may_log(name):
            lines = "".join(stack.format()).rstrip()
            log.warning("handler %r blocks the event loop. %s\n%s", name, _ADVICE, lines)


def _text(frame: traceback.FrameSummary) -> str:
    return (
        f"The handler has blocked the event loop for {LOOKS_MIN * LOOK_S:g} s or more, in "
        f"{frame.name}() at line {frame.lineno}. Everything else in that event loop had to wait. "
        f"{_ADVICE}"
    )
