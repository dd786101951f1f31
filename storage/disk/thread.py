"""Runs database jobs in a store's threads, and passes the results back to the event loop.

A commit takes only a few hundred microseconds, so the cost of switching threads matters. A job
therefore needs just one queue entry and one callback, and a future only if the job is awaited.

Each database call releases the GIL, and a busy event loop may then keep the GIL for 5 ms. So a busy
loop pauses after posting a job, until the job starts to wait for the disk (``go_on``). The loop
counts as busy if it posts the next job from the previous job's callback, or if the job is large.
"""

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from threading import Lock
from typing import Any, Final

from storage.api import settle

HEAD_START_S: Final = 0.025
"""The longest pause of the event loop, which is enough to write the rows of a thousand clients."""


class StoreThread(ABC):
    """A thread that runs jobs on a database, in the order in which they were posted."""

    database: Any = None
    is_computing = False
    """A job is running, and has not called ``go_on`` yet."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._queue: SimpleQueue[tuple[Callable[[Any], Any], Callable[[Any], None]] | None]
        self._queue = SimpleQueue()
        self._urgent: deque[Callable[[], None]] = deque()
        self._rest = Lock()
        """The event loop pauses by blocking on this lock, which ``go_on`` releases."""
        self._is_telling = False

    def post(
        self, job: Callable[[Any], Any], done: Callable[[Any], None], *, is_large: bool = False
    ) -> None:
        """Queue a job. ``done`` is called in the event loop with the job's result or exception.

        If the job is large, or is posted from a ``done`` callback, this call blocks until the job
        calls ``go_on`` or ends, but at most for HEAD_START_S.
        """
        if not (self._is_telling or is_large):
            self._queue.put((job, done))
            return
        self._rest.acquire(blocking=False)
        self._queue.put((job, done))
        self._rest.acquire(timeout=HEAD_START_S)

    def _tell(self, done: Callable[[Any], None], result: object) -> None:
        self._is_telling = True
        try:
            done(result)
        finally:
            self._is_telling = False

    def go_on(self) -> None:
        """Let the paused event loop continue. A job calls this before it waits for I/O."""
        self.is_computing = False
        if self._rest.locked():
            self._rest.release()

    async def run[T](self, job: Callable[[Any], T]) -> T:
        """Run a job, and return its result."""
        future: asyncio.Future[T] = self._loop.create_future()
        self.post(job, partial(settle, future))
        return await future

    async def run_first[T](self, job: Callable[[Any], T]) -> T:
        """Run a job ahead of the queued jobs, and return its result."""
        future: asyncio.Future[T] = self._loop.create_future()
        self._urgent.append(partial(self._do, job, partial(settle, future)))
        self.post(lambda _: None, lambda _: None)  # wakes the thread
        return await future

    @abstractmethod
    async def stop(self) -> None:
        """Finish all jobs, and end the thread."""

    def end(self) -> None:
        """Let ``serve`` return after the last job."""
        self._queue.put(None)

    def serve(self) -> None:
        """Run queued jobs until ``end`` is called. This is the thread's main function."""
        while (work := self._queue.get()) is not None:
            while self._urgent:
                self._urgent.popleft()()
            self._do(*work)
            del work  # free the memory of a batch while there is nothing to do

    def _do(self, job: Callable[[Any], Any], done: Callable[[Any], None]) -> None:
        self.is_computing = True
        try:
            result = job(self.database)
        except BaseException as error:  # noqa: BLE001 - the caller gets it
            result = error
        self.go_on()
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._tell, done, result)
        del result  # an exception's traceback refers to this frame
