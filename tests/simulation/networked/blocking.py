"""Simulates the blocking waits of a cluster's commit thread, without real threads.

That thread waits for the replicated log in the middle of a transaction. Here each job runs in a
greenlet, which switches to the event loop while it waits.
"""

import contextvars
import warnings
from concurrent.futures import Future
from functools import partial

from greenlet import getcurrent, greenlet

from tests.simulation import machine
from tests.simulation.loop import CURRENT

_result = Future.result

# a process may be killed between the thread's append and the event loop's turn
warnings.filterwarnings("ignore", "coroutine '.*(publish|entry|_while_leading)' was never awaited")


class _Job(greenlet):
    def wait(self, seconds, future=None):
        """Wait for so long, or until a future is done."""
        process, waiting = CURRENT.get(), [self]

        def go_on():
            if waiting:
                waiting.pop().switch()

        timer = process.loop.call_later(seconds, go_on)
        if future is not None:
            future.add_done_callback(
                lambda _: process.loop.call_soon(go_on, context=process.context.copy())
            )
        self.parent.switch()
        timer.cancel()


def result(future, timeout=None):
    """Take the place of ``concurrent.futures.Future.result``."""
    if isinstance(job := getcurrent(), _Job) and not future.done():
        job.wait(timeout, future)
    return _result(future, 0)


class Event:
    """Takes the place of ``threading.Event``."""

    def __init__(self):
        self._is_set = False

    def set(self):
        self._is_set = True

    def is_set(self):
        return self._is_set

    def wait(self, seconds):
        getcurrent().wait(seconds)
        return self._is_set


async def connect(store, file, *, create):
    """Like ``machine.connect``. Reads have their own connection, and see only what is committed."""
    await machine.connect(store, file, create=create)
    writer, process = store._writer, CURRENT.get()
    await machine.connect(store, file, create=False)
    store._writer, work, jobs = writer, writer._work, []

    def begin():
        jobs[:] = [_Job(work)]
        jobs[0].gr_context = contextvars.copy_context()
        jobs[0].switch()

    writer._work = begin
    store._reader.stop = partial(store._reader.run, lambda database: database.close())
    process.on_death.insert(0, lambda: [job.throw() for job in jobs])
