"""Threads that still work after the main thread has returned, and wait behind no other code.

asyncio's default executor is left to the host program, whose own jobs may fill it for minutes.

Python shuts down every ``ThreadPoolExecutor`` when the main thread returns, and even refuses to
import the class from then on. A program may leave the broker running in another thread, though.
"""

import asyncio
import concurrent.futures
import socket
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from threading import BoundedSemaphore, Thread, current_thread, main_thread
from typing import Any


def is_main_thread() -> bool:
    """Whether the caller runs in the main thread, which alone can handle signals."""
    return current_thread() is main_thread()


def in_thread[T, *Ts](call: Callable[[*Ts], T], *arguments: *Ts) -> asyncio.Future[T]:
    """Make an occasional blocking call in a new thread, for which the process's exit waits."""
    threads = _NewThreads("amqtt-durable-call", is_daemon=False)
    return asyncio.get_running_loop().run_in_executor(threads, call, *arguments)


def in_daemon_thread[T](call: Callable[[], T], name: str) -> asyncio.Future[T]:
    """Make a call that may hang for good, in a thread that does not keep the process alive."""
    return asyncio.get_running_loop().run_in_executor(_NewThreads(name, is_daemon=True), call)


def look_up(host: str, port: int, **options: int) -> asyncio.Future[list[Any]]:
    """Like the event loop's ``getaddrinfo``."""
    return in_daemon_thread(partial(socket.getaddrinfo, host, port, **options), "amqtt-durable-dns")


class _NewThreads(Executor):
    """Starts a thread for each call."""

    def __init__(self, name: str, *, is_daemon: bool) -> None:
        self._name = name
        self._is_daemon = is_daemon

    def submit[T](self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        future: Future[T] = Future()
        future.set_running_or_notify_cancel()

        def run() -> None:
            try:
                future.set_result(fn(*args, **kwargs))
            except BaseException as error:  # noqa: BLE001 - the future passes it to the caller
                future.set_exception(error)

        Thread(target=run, name=self._name, daemon=self._is_daemon).start()
        return future


class LastingExecutor(Executor):
    """Uses a ``ThreadPoolExecutor`` for as long as Python allows, and then a thread for each call.

    workers_max: how many calls run at the same time.
    name: the prefix of the threads' names.
    initializer: is called first in each thread.
    pool: an existing pool to use instead of a new pool.
    """

    def __init__(
        self,
        workers_max: int,
        name: str,
        initializer: Callable[[], None] = lambda: None,
        pool: Executor | None = None,
    ) -> None:
        self._workers_max = workers_max
        self._name = name
        self._initializer = initializer
        self._pool = pool
        self._slots = BoundedSemaphore(workers_max)

    def submit[T](self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Call a function in another thread."""
        try:
            if self._pool is None:
                self._pool = concurrent.futures.ThreadPoolExecutor(
                    self._workers_max, self._name, self._initializer
                )
            return self._pool.submit(fn, *args, **kwargs)
        except RuntimeError as error:
            if "shutdown" not in str(error):  # Python has no error class for this case
                raise
        future: Future[T] = Future()
        call = partial(fn, *args, **kwargs)
        Thread(target=self._run, args=(call, future), name=self._name).start()
        return future

    def _run[T](self, call: Callable[[], T], future: Future[T]) -> None:
        with self._slots:
            if not future.set_running_or_notify_cancel():
                return
            try:
                self._initializer()
                future.set_result(call())
            except BaseException as error:  # noqa: BLE001 - the future passes it to the caller
                future.set_exception(error)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Let the pool's threads end. The next call starts a new pool."""
        pool, self._pool = self._pool, None
        if pool is not None:
            pool.shutdown(wait, cancel_futures=cancel_futures)
