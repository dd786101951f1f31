"""Background tasks that end with whatever started them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any, Final

CANCEL_AGAIN_S: Final = 0.5

log = logging.getLogger("amqtt_durable.cluster")


class Tasks:
    """failed: called after a task has ended with an exception, which is a bug and is logged."""

    def __init__(self, failed: Callable[[], None] = lambda: None) -> None:
        self._failed = failed
        self._running: set[asyncio.Task[None]] = set()

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run it until it returns, or until ``cancel``."""
        task = asyncio.ensure_future(work)
        self._running.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._running.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.critical("a part of the node has failed", exc_info=error)
            self._failed()

    async def cancel(self) -> None:
        """End all tasks, and wait for them."""
        while self._running:  # nats-py and Python 3.11's wait_for can swallow a cancellation
            for task in self._running:
                task.cancel()
            await asyncio.wait(self._running, timeout=CANCEL_AGAIN_S)


def abandon(*tasks: asyncio.Future[Any]) -> None:
    """Cancel tasks whose result or exception no longer matters."""
    for task in tasks:
        task.cancel()
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
