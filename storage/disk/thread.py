"""The threads of a store. The event loop gives them jobs, and gets the results.

A commit takes a few hundred microseconds, so the change of threads matters. Therefore a job costs
one queue entry and one call into the loop, and no future, unless somebody awaits it.

Only one thread can run Python at a time, and a thread that has to wait for the other one may wait
for 5 ms, each time it has used the disk. So a busy loop rests when it has given a job, until the
thread waits for the disk itself (``go_on``). It is busy if it has the next job ready when one is
done, or if the job is large.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from threading import Lock
from typing import Any, Final, TypeVar

from storage.api import settle

T = TypeVar("T")

HEAD_START_S: Final = 0.025
"""How long the loop rests at most: enough for the rows of a thousand clients."""


class StoreThread(ABC):
    """A thread that does jobs with a database, in their order."""

    database: Any = None

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._queue: SimpleQueue[tuple[Callable[[Any], Any], Callable[[Any], None]] | None]
        self._queue = SimpleQueue()
        self._urgent: deque[Callable[[], None]] = deque()
        self._rest = Lock()
        """The resting loop acquires this lock when it may continue."""
        self._is_telling = False

    def post(
        self, job: Callable[[Any], Any], done: Callable[[Any], None], *, is_large: bool = False
    ) -> None:
        """Do a job. ``done`` gets its result or exception, in the event loop. If ``done`` posts the
        next job, or a job is large, the loop rests until it calls ``go_on``, or has ended."""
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
        """End the rest of the loop. A job calls this before it waits for the disk or the
        network."""
        if self._rest.locked():
            self._rest.release()

    async def run(self, job: Callable[[Any], T]) -> T:
        """Do a job, and wait for it."""
        future: asyncio.Future[T] = self._loop.create_future()
        self.post(job, partial(settle, future))
        return await future

    async def run_first(self, job: Callable[[Any], T]) -> T:
        """Do a job before those that wait, and wait for it."""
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
        """Do jobs as they come. The thread calls it."""
        while (work := self._queue.get()) is not None:
            while self._urgent:
                self._urgent.popleft()()
            self._do(*work)
            del work  # free the memory of a batch while there is nothing to do

    def _do(self, job: Callable[[Any], Any], done: Callable[[Any], None]) -> None:
        try:
            result = job(self.database)
        except BaseException as error:  # noqa: BLE001 - the caller gets it
            result = error
        self.go_on()
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._tell, done, result)
        del result  # an exception's traceback refers to this frame
