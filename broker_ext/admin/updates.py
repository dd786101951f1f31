"""What the page shows, as it changes. All that watch share one look at the broker, and
nobody looks while nobody watches."""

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
"""The question is asked again after so many times as long as the answer took: so all that ask take
a twentieth of the broker's time at most."""
EVERY_S: Final = 2.0
PATIENCE_S: Final = 0.5
"""What takes longer is shown when it is there."""
PAGE: Final = Caller("the page", may_write=False)
SHOWN: Final[dict[str, tuple[str, dict[str, Any]]]] = {
    "history": ("history", {}),
    "losses": ("losses", {}),
    "sessions": ("sessions", {"limit": 20}),
    "queues": ("outbox_backlog", {}),
    "figures": ("figures", {}),
    "hour": ("hour", {}),
    "cluster": ("cluster", {}),
}
"""Name on the page -> operation and its arguments."""


class CachedAnswer:
    """One question. value: the last answer; at_ms: when it was asked for, 0 = there is none yet."""

    def __init__(self, clock: Clock, ask: Callable[[], Awaitable[Any]]) -> None:
        self.value: Any = None
        self.at_ms = 0
        self._clock = clock
        self._ask = ask
        self._asking: asyncio.Task[None] | None = None
        self._due_s = 0.0

    async def get(self, patience_s: float) -> Any:
        """Ask again if it is time to, and give the last answer. It goes on beside if it takes
        longer than ``patience_s``."""
        if self._asking is None and self._clock.monotonic() >= self._due_s:
            self._asking = asyncio.ensure_future(self._renew())
        if self._asking is not None:
            await asyncio.wait({self._asking}, timeout=patience_s)
        return self.value

    async def stop(self) -> None:
        """Ask no more."""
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
    """The looks at one broker."""

    def __init__(self, operations: Operations) -> None:
        self._operations = operations
        self._clock = operations.broker.clock
        self._parts = {
            name: CachedAnswer(self._clock, partial(self._call, *call))
            for name, call in SHOWN.items()
        }
        self._seen: dict[str, Any] = {}
        self._looking: asyncio.Task[None] | None = None
        self._is_over = False

    async def news(self) -> AsyncIterator[dict[str, Any]]:
        """Yield everything, and from then on what has changed."""
        told: dict[str, Any] = {}
        while not self._is_over:
            if told or not self._seen:
                if self._looking is None or self._looking.done():
                    self._looking = asyncio.ensure_future(self._look())
                await asyncio.shield(self._looking)
            seen = self._seen
            yield {
                name: value
                for name, value in seen.items()
                if name not in told or told[name] != value
            }
            told = seen

    async def stop(self) -> None:
        """End all that watch."""
        self._is_over = True
        if self._looking is not None:
            self._looking.cancel()
            await asyncio.gather(self._looking, return_exceptions=True)
        await asyncio.gather(*(part.stop() for part in self._parts.values()))

    async def _look(self) -> None:
        await asyncio.sleep(EVERY_S if self._seen else 0)
        await asyncio.gather(*(part.get(PATIENCE_S) for part in self._parts.values()))
        known = {name: part for name, part in self._parts.items() if part.at_ms}
        self._seen = {
            "at_ms": self._clock.now_ms(),
            "looked_ms": {name: part.at_ms for name, part in known.items()},
            **{name: part.value for name, part in known.items()},
        }

    async def _call(self, operation: str, arguments: dict[str, Any]) -> Any:
        _, answer = await self._operations.answer(operation, json.dumps(arguments).encode(), PAGE)
        return answer.get("result")
