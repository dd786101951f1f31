"""The stream of updates for the dashboard.

All open dashboards share one poll of the broker. Nothing is polled while none is open.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from broker_ext.admin.operations import Caller, Operations
from storage.api.errors import StoreError
from storage.system.clock import Clock

SHARE: Final = 20
"""A query is repeated after so many times its own duration, so that it takes a twentieth of the
broker's time at most."""
EVERY_S: Final = 2.0
PATIENCE_S: Final = 0.5
"""How long a poll waits for a query. A later result goes into a later update."""
DASHBOARD: Final = Caller("the dashboard", may_write=False)
SHOWN: Final[dict[str, tuple[str, dict[str, Any]]]] = {
    "history": ("history", {}),
    "losses": ("losses", {}),
    "sessions": ("sessions", {"limit": 20}),
    "session_counts": ("session_counts", {}),
    "problems": ("problems", {"limit": 20}),
    "groups": ("groups", {"limit": 20}),
    "events": ("events", {"limit": 30}),
    "queues": ("outbox_backlog", {}),
    "figures": ("figures", {}),
    "hour": ("hour", {}),
    "cluster": ("cluster", {}),
}
"""The operation and arguments for each part of an update."""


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

    async def get(self, patience_s: float) -> Any:
        """Repeat the query if it is due, and return the last result.

        patience_s: How long to wait for the query. After that it continues in the background.
        """
        if self._asking is None and self._clock.monotonic() >= self._due_s:
            self._asking = asyncio.ensure_future(self._renew())
        if self._asking is not None:
            await asyncio.wait({self._asking}, timeout=patience_s)
        return self.value

    async def stop(self) -> None:
        """Cancel the query."""
        if self._asking is not None:
            self._asking.cancel()
            await asyncio.gather(self._asking, return_exceptions=True)

    async def _renew(self) -> None:
        begun_s, now_ms = self._clock.monotonic(), self._clock.now_ms()
        with suppress(StoreError):  # then the last answer is the best there is
            self.value = await self._ask()
            self.at_ms = now_ms
        ended_s = self._clock.monotonic()
        self._due_s = ended_s + SHARE * (ended_s - begun_s)
        self._asking = None


class Updates:
    """Polls one broker for its dashboards."""

    def __init__(self, operations: Operations) -> None:
        self._operations = operations
        self._clock = operations.broker.clock
        self._parts = {
            name: CachedAnswer(self._clock, partial(self._call, *call))
            for name, call in SHOWN.items()
        }
        self._state: dict[str, Any] = {}
        self._polling: asyncio.Task[None] | None = None
        self._is_over = False

    async def stream(self) -> AsyncIterator[dict[str, Any]]:
        """Yield the whole state first, and then the parts that changed."""
        sent: dict[str, Any] = {}
        while not self._is_over:
            if sent or not self._state:
                if self._polling is None or self._polling.done():
                    self._polling = asyncio.ensure_future(self._poll())
                await asyncio.shield(self._polling)
            state = self._state
            yield {
                name: value
                for name, value in state.items()
                if name not in sent or sent[name] != value
            }
            sent = state

    async def stop(self) -> None:
        """End all streams."""
        self._is_over = True
        if self._polling is not None:
            self._polling.cancel()
            await asyncio.gather(self._polling, return_exceptions=True)
        await asyncio.gather(*(part.stop() for part in self._parts.values()))

    async def _poll(self) -> None:
        await asyncio.sleep(EVERY_S if self._state else 0)
        await asyncio.gather(*(part.get(PATIENCE_S) for part in self._parts.values()))
        known = {name: part for name, part in self._parts.items() if part.at_ms}
        date_of = self._operations.broker.timeline.date_of
        self._state = {
            "at_ms": date_of(self._clock.now_ms()),
            "looked_ms": {name: date_of(part.at_ms) for name, part in known.items()},
            **{name: part.value for name, part in known.items()},
        }

    async def _call(self, operation: str, arguments: dict[str, Any]) -> Any:
        _, answer = await self._operations.answer(
            operation, json.dumps(arguments).encode(), DASHBOARD
        )
        return answer.get("result")
