"""In the broker: asks the login function of the newest attached program, and fails closed."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple
from weakref import WeakSet

from broker_ext.attach.frames import LoginReply, LoginRequest
from broker_ext.attach.link import ALIVE_S, LinkLost, ProgramLink

WAIT_S: Final = 10.0
"""How long a login waits for a program, as during a deploy."""
QUIET_S: Final = ALIVE_S + 1
"""A process that is silent for longer may be frozen, so another process gets its logins."""
LOOK_S: Final = 0.5
"""How often an unanswered login checks for that."""


class _LoginOffer(NamedTuple):
    started_s: float
    calls_max: int


class RemoteLogins:
    """The attached programs that have a login function.

    limit_calls: is told how many logins the newest program checks at a time.
    """

    def __init__(self, limit_calls: Callable[[int], None]) -> None:
        self._limit_calls = limit_calls
        self._offers: dict[ProgramLink, _LoginOffer] = {}
        self._left: WeakSet[ProgramLink] = WeakSet()
        self._joined = asyncio.Event()

    @property
    def has_program(self) -> bool:
        """Whether logins can be checked now."""
        return bool(self._offers)

    def join(self, link: ProgramLink, started_s: float, calls_max: int) -> None:
        """Take the offer of a process."""
        self._offers[link] = _LoginOffer(started_s, calls_max)
        self._update_limit()
        self._joined.set()

    def leave(self, link: ProgramLink) -> None:
        """Ask a stopping process no more. The next process gets its unanswered logins."""
        self._left.add(link)
        self.lost(link)

    def lost(self, link: ProgramLink) -> None:
        """Forget a connection."""
        if self._offers.pop(link, None):
            self._update_limit()

    def _responsive(self) -> list[ProgramLink]:
        return [link for link in self._offers if link.silent_s <= QUIET_S]

    def _update_limit(self) -> None:
        if self._offers:
            self._limit_calls(max(self._offers.values()).calls_max)

    async def ask(self, request: LoginRequest) -> LoginReply | None:
        """Return the function's result, or None if no program has answered."""
        while await self.wait_for_program():
            link = max(self._responsive() or self._offers, key=self._offers.__getitem__)
            asking = asyncio.create_task(_reply_of(link, request))
            try:
                while not (asking.done() or (link.silent_s > QUIET_S and self._responsive())):
                    await asyncio.wait([asking], timeout=LOOK_S)
                # After a crash: this login may have ended the process, and must not end the next.
                if asking.done() and (asking.result() is not None or link not in self._left):
                    return asking.result()
            finally:
                asking.cancel()
        return None

    async def wait_for_program(self) -> bool:
        """Return ``has_program``, after waiting for a program for a limited time."""
        with suppress(TimeoutError):
            async with asyncio.timeout(WAIT_S):
                while not self.has_program:
                    self._joined.clear()
                    await self._joined.wait()
        return self.has_program


async def _reply_of(link: ProgramLink, request: LoginRequest) -> LoginReply | None:
    with suppress(LinkLost):
        return await link.ask(request, LoginReply)
    return None
