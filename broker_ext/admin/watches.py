"""Keeps the live messages of each dashboard between its requests.

A browser opens only six connections to a server. A stream for each watch would use them up, and no
other request would be answered. So the dashboard polls, and holds no connection for its watch.
"""

import asyncio
import secrets
from collections import deque
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import Final

from broker_ext.admin.errors import OperationRefused
from broker_ext.admin.responses import LiveBatch, LiveMessage
from storage.system.tasks import spawn

WATCHES_MAX: Final = 20
MESSAGES_MAX: Final = 100
"""The dashboard shows no more than this, so older messages are skipped."""
CHARACTERS_MAX: Final = 1 << 20
"""The most text that a watch keeps, so that encoding it does not hold up the clients."""
IDLE_S: Final = 90.0
"""A watch ends if it is not polled. A browser may wake a hidden tab only once a minute."""


def _size(message: LiveMessage) -> int:
    return len(message["topic"]) + len(message["origin"]) + len(message["payload"])


class _Watch:
    """Collects the newest messages of a stream, until ``task`` ends."""

    def __init__(self, batches: AsyncGenerator[LiveBatch]) -> None:
        self._messages: deque[LiveMessage] = deque()
        self._skipped = self._characters = 0
        self._polled_s = asyncio.get_running_loop().time()
        self.task = spawn(self._collect(batches))

    async def _collect(self, batches: AsyncGenerator[LiveBatch]) -> None:
        async with aclosing(batches):
            async for batch in batches:  # at least one comes with each heartbeat
                if asyncio.get_running_loop().time() > self._polled_s + IDLE_S:
                    return
                self._skipped += batch["skipped"]
                self._messages += batch["messages"]
                self._characters += sum(map(_size, batch["messages"]))
                while len(self._messages) > MESSAGES_MAX or self._characters > CHARACTERS_MAX:
                    self._characters -= _size(self._messages.popleft())
                    self._skipped += 1

    def take(self) -> LiveBatch:
        batch: LiveBatch = {"skipped": self._skipped, "messages": list(self._messages)}
        self._messages.clear()
        self._skipped = self._characters = 0
        self._polled_s = asyncio.get_running_loop().time()
        return batch


class Watches:
    """The polled watches of one server, by a random id."""

    def __init__(self) -> None:
        self._by_id: dict[str, _Watch] = {}

    def begin(self, batches: AsyncGenerator[LiveBatch]) -> str:
        """Collect a stream that has not started, and return the id. Raises OperationRefused."""
        if len(self._by_id) >= WATCHES_MAX:
            raise OperationRefused(503, "too many dashboards are watching messages")
        watch_id = secrets.token_hex(16)
        watch = self._by_id[watch_id] = _Watch(batches)
        watch.task.add_done_callback(lambda _: self._by_id.pop(watch_id))
        return watch_id

    def take(self, watch_id: str) -> LiveBatch:
        """Return the messages since the last call. Raises OperationRefused."""
        if (watch := self._by_id.get(watch_id)) is None:
            raise OperationRefused(404, "the watch has ended")
        return watch.take()

    def end(self, watch_id: str) -> None:
        """End a watch, if it exists."""
        with suppress(KeyError):
            self._by_id[watch_id].task.cancel()

    async def stop(self) -> None:
        """End all watches."""
        tasks = [watch.task for watch in self._by_id.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
