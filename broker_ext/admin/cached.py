"""Caches expensive queries, so that dashboards and monitoring cannot overload the broker.

The longer a query takes, the longer its result is reused.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

from storage.api.errors import StoreError
from storage.system.clock import Clock
from storage.system.tasks import spawn

REUSE_FACTOR: Final = 20
"""A result is reused for this multiple of the query's duration, so the query takes at most a
twentieth of the broker's time.
"""


class CachedAnswer:
    """A query whose result is cached.

    value: The last result.
    at_ms: When the last result was requested, or 0 if there is none yet.
    """

    def __init__(self, clock: Clock, ask: Callable[[], Awaitable[Any]]) -> None:
        self.value: Any = None
        self.at_ms = 0
        self._clock = clock
        self._ask = ask
        self._asking: asyncio.Task[None] | None = None
        self._due_s = 0.0
        self._is_outdated = False

    async def get(self, timeout_s: float) -> Any:
        """Repeat the query if it is due, and return the last result.

        timeout_s: How long to wait for the query. After that it continues in the background.
        """
        if self._asking is None and (self._is_outdated or self._clock.monotonic() >= self._due_s):
            self._is_outdated = False
            self._asking = spawn(self._renew())
        if self._asking is not None:
            await asyncio.wait({self._asking}, timeout=timeout_s)
        return self.value

    async def refreshed(self, timeout_s: float) -> Any:
        """Like ``get``, for a query that is cheap but may hang. Such a query is always due."""
        self.outdate()
        return await self.get(timeout_s)

    def outdate(self) -> None:
        """Make the next ``get`` repeat the query, even if the query is not due."""
        self._is_outdated = True

    async def stop(self) -> None:
        """Cancel the query."""
        if self._asking is not None:
            self._asking.cancel()
            await asyncio.gather(self._asking, return_exceptions=True)

    async def _renew(self) -> None:
        begun_s, now_ms = self._clock.monotonic(), self._clock.now_ms()
        try:
            with suppress(StoreError):  # keep the previous result
                self.value = await self._ask()
                self.at_ms = now_ms
        finally:  # a query that has failed is repeated, too
            ended_s = self._clock.monotonic()
            self._due_s = ended_s + REUSE_FACTOR * (ended_s - begun_s)
            self._asking = None
