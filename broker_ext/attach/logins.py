"""In the broker: asks the login function of the newest attached program, and fails closed."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple
from weakref import WeakSet

from broker_ext.attach.frames import LoginReply, LoginRequest
from broker_ext.attach.link import LinkLost, ProgramLink

WAIT_S: Final = 10.0
"""How long a login waits for a program, as during a deploy."""


class _LoginOffer(NamedTuple):
    loaded_s: float
    calls_max: int


class RemoteLogins:
    """The attached programs that have a login function.

    limit_calls: is told how many logins the newest program checks at a time.
    """

    def __init__(self, limit_calls: Callable[[int], None]) -> None:
        self._limit_calls = limit_calls
        self._offers: dict[ProgramLink, _LoginOffer] = {}
        self._newest: ProgramLink | None = None
        self._left: WeakSet[ProgramLink] = WeakSet()
        self._joined = asyncio.Event()

    @property
    def has_program(self) -> bool:
        """Whether logins can be checked now."""
        return self._newest is not None

    def join(self, link: ProgramLink, loaded_s: float, calls_max: int) -> None:
        """Take the offer of a process."""
        self._offers[link] = _LoginOffer(loaded_s, calls_max)
        self._choose()
        self._joined.set()

    def leave(self, link: ProgramLink) -> None:
        """Ask a stopping process no more. The next process gets its unanswered logins."""
        self._left.add(link)
        self.lost(link)

    def lost(self, link: ProgramLink) -> None:
        """Forget a connection."""
        if self._offers.pop(link, None):
            self._choose()

    def _choose(self) -> None:
        self._newest = max(self._offers, key=self._offers.__getitem__, default=None)
        if self._newest is not None:
            self._limit_calls(self._offers[self._newest].calls_max)

    async def ask(self, request: LoginRequest) -> LoginReply | None:
        """Return the function's result, or None if no program has answered."""
        while (link := await self._next_program()) is not None:
            try:
                return await link.ask(request, LoginReply)
            except LinkLost:
                if link not in self._left:
                    break  # this login may have ended the process, and must not end the next too
        return None

    async def _next_program(self) -> ProgramLink | None:
        with suppress(TimeoutError):
            async with asyncio.timeout(WAIT_S):
                while self._newest is None:
                    self._joined.clear()
                    await self._joined.wait()
        return self._newest
