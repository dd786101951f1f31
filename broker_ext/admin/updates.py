"""The stream of updates for the dashboard.

All open dashboards share one poll of the broker. Nothing is polled while none is open.
"""

import asyncio
import json
from collections.abc import AsyncGenerator
from functools import partial
from typing import Any, Final

from broker_ext.admin.cached import CachedAnswer
from broker_ext.admin.health import Readiness
from broker_ext.admin.operations import AdminApi, Caller
from storage.system.tasks import spawn

EVERY_S: Final = 2.0
QUERY_TIMEOUT_S: Final = 0.5
"""How long a poll waits for a query. A later result goes into a later update."""
DASHBOARD: Final = Caller("the dashboard", may_write=False)
SHOWN: Final[dict[str, tuple[str, dict[str, Any]]]] = {
    "about": ("about", {}),
    "history": ("history", {}),
    "losses": ("losses", {}),
    "session_counts": ("session_counts", {}),
    "problems": ("problems", {"limit": 20}),
    "queues": ("outbox_backlog", {}),
    "figures": ("figures", {}),
    "hour": ("hour", {}),
    "cluster": ("cluster", {}),
    "shards": ("shards", {}),
}
"""The operation and arguments for each part of an update. The page loads its lists itself."""


class Updates:
    """Polls one broker for its dashboards."""

    def __init__(self, operations: AdminApi, health: Readiness) -> None:
        self._health = health
        self._operations = operations
        self._clock = operations.clock
        self._parts = {
            name: CachedAnswer(self._clock, partial(self._call, *call))
            for name, call in SHOWN.items()
        }
        self._parts["checks"] = CachedAnswer(self._clock, self._checks)
        self._state: dict[str, Any] = {}
        self._answering: list[int] = []
        self._polling: asyncio.Task[None] | None = None
        self._is_over = False

    async def stream(self) -> AsyncGenerator[dict[str, Any]]:
        """Yield the whole state first, and then the parts that changed."""
        sent: dict[str, Any] = {}
        if self._polling is not None and self._polling.done():
            self._state = {}  # no dashboard is open, so the last poll may be days old
        while not self._is_over:
            if sent or not self._state:
                if self._polling is None or self._polling.done():
                    self._polling = spawn(self._poll())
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
        for name in ("checks", "cluster"):  # an outage can delay these, but they are cheap
            self._parts[name].outdate()
        await asyncio.gather(*(part.get(QUERY_TIMEOUT_S) for part in self._parts.values()))
        self._follow_shards()
        known = {name: part for name, part in self._parts.items() if part.at_ms}
        date_of = self._operations.timeline.date_of
        self._state = {
            "at_ms": date_of(self._clock.now_ms()),
            "looked_ms": {name: date_of(part.at_ms) for name, part in known.items()},
            **{name: part.value for name, part in known.items()},
        }

    def _follow_shards(self) -> None:
        """Refresh the shard states at every poll, and all queries when a shard comes or goes.

        Slow queries are cached longer, so a query that waited for an unresponsive shard would
        otherwise not be repeated for minutes.
        """
        shards = self._parts["shards"]
        if shards.value is None:
            return
        shards.outdate()
        answering = [row["number"] for row in shards.value["shards"] if not row["trouble"]]
        if answering != self._answering:
            self._answering = answering
            for part in self._parts.values():
                part.outdate()

    async def _checks(self) -> Any:
        _, report = await self._health.ready(names_clients=True)
        return report["checks"]

    async def _call(self, operation: str, arguments: dict[str, Any]) -> Any:
        _, answer = await self._operations.answer(
            operation, json.dumps(arguments).encode(), DASHBOARD
        )
        return answer.get("result")
