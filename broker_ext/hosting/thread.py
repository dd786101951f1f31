"""Runs a broker in a background thread, and stops the broker when the interpreter exits.

``atexit`` is too late for that stop: the store needs threads, and Python starts none by then.
So when the main thread returns, a last thread waits for the program's other threads, and then stops
the brokers.
"""

import asyncio
import threading
from concurrent.futures import Future, InvalidStateError
from contextlib import AbstractAsyncContextManager, suppress
from functools import cache
from typing import Final

from storage.system.tasks import run_until, until_cancelled

EXIT_TIMEOUT_S: Final = 30.0
"""How long the interpreter's exit waits for a broker, whose event loop a handler may block."""


class BrokerThread(threading.Thread):
    """Keeps a broker's ``async with`` block open from ``start`` to ``stop``. Use it once."""

    def __init__(self, broker: AbstractAsyncContextManager[object]) -> None:
        super().__init__(name="mqtt-broker", daemon=True)
        self._broker = broker
        self._start_result: Future[None] = Future()
        self._stop_request: Future[None] = Future()

    def start(self) -> None:
        """Return when the broker has started. Raises the exception of a failed start."""
        _stop_brokers_at_exit()
        super().start()
        try:
            self._start_result.result()
        except BaseException:  # also Ctrl-C, after which the start must not continue unseen
            self.stop()
            raise

    def stop(self, timeout_s: float | None = None) -> None:
        """Stop the broker, and wait for the thread to end. Does nothing in a forked child."""
        if threading.current_thread() is self:
            raise RuntimeError("stop_thread() would block the broker: call it in another thread")
        if self.is_alive():
            with suppress(InvalidStateError):  # the broker is already stopping
                self._stop_request.set_result(None)
            self.join(timeout_s)

    def run(self) -> None:
        try:
            # Not uvloop, whose default executor ends with the main thread.
            asyncio.run(self._serve_until_stop())
        except BaseException as error:
            if self._start_result.done():
                raise
            self._start_result.set_exception(error)
        finally:
            self._start_result.cancel()  # has an effect only after a stop during the start

    async def _serve_until_stop(self) -> None:
        await run_until(asyncio.wrap_future(self._stop_request), self._serve())

    async def _serve(self) -> None:
        async with self._broker:
            self._start_result.set_result(None)
            await until_cancelled()


@cache
def _stop_brokers_at_exit() -> None:
    try:
        # The hook of concurrent.futures. No public hook runs before Python waits for the threads.
        threading._register_atexit(_start_last_thread)  # type: ignore[attr-defined] # noqa: SLF001
    except RuntimeError:  # the main thread has already returned
        _start_last_thread()


def _start_last_thread() -> None:
    threading.Thread(target=_stop_brokers, name="mqtt-broker-exit", daemon=False).start()


def _stop_brokers() -> None:
    while others := _program_threads():
        others[0].join()
    for thread in threading.enumerate():
        if isinstance(thread, BrokerThread):
            thread.stop(EXIT_TIMEOUT_S)


def _program_threads() -> list[threading.Thread]:
    """Return the other threads that keep the interpreter from exiting."""
    others = (one for one in threading.enumerate() if one is not threading.current_thread())
    return [one for one in others if not one.daemon and one.is_alive()]
