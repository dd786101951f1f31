"""Asks the login function of an attached program, and fails closed.

Logins go to the newest process with the version and the host that run the handlers. Otherwise they
stay on one host while that host has a program. So a canary or a laptop does not get them at once.
If the function fails, one other process with the same code may accept the login.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final, NamedTuple
from weakref import WeakSet

from broker_ext.attach.frames import LoginReply, LoginRequest
from broker_ext.attach.link import ALIVE_S, LinkLost, ProgramLink
from broker_ext.handlers.status import process_name
from broker_ext.metrics.log_limits import LoggedSubjects

log = logging.getLogger("amqtt_durable.program")

WAIT_S: Final = 10.0
"""How long a login waits for a program, as during a deploy."""
QUIET_S: Final = ALIVE_S + 1
"""A process that is silent for longer may be frozen, so another process gets its logins."""
LOOK_S: Final = 0.5
"""How often an unanswered login checks for that."""


class LoginOffer(NamedTuple):
    """The offer of one process to check logins.

    versions: those of its handlers, which are all that the broker knows of its code.
    is_home: tells whether its version and its host run those handlers.
    """

    started_s: float
    calls_max: int
    pid: int = 0
    host: str = ""
    versions: frozenset[str] = frozenset()
    is_home: Callable[[], bool] = bool

    @property
    def name(self) -> str:
        """Tells processes apart in logs and reports."""
        return process_name(self.pid, self.host)


class RemoteLogins:
    """The attached programs that have a login function.

    limit_calls: is told how many logins the chosen program checks at a time.
    failing: the process whose check has failed last, or "" if the last login has had a result.
    """

    def __init__(self, limit_calls: Callable[[int], None]) -> None:
        self.failing = ""
        self._logged = LoggedSubjects(lambda: asyncio.get_running_loop().time())
        self._limit_calls = limit_calls
        self._offers: dict[ProgramLink, LoginOffer] = {}
        self._chosen = LoginOffer(0.0, 0)
        self._left: WeakSet[ProgramLink] = WeakSet()
        self._joined = asyncio.Event()

    @property
    def has_program(self) -> bool:
        """Whether logins can be checked now."""
        return bool(self._offers)

    def join(self, link: ProgramLink, offer: LoginOffer) -> None:
        """Take the offer of a process."""
        self._offers[link] = offer
        self.choose()
        self._joined.set()

    def leave(self, link: ProgramLink) -> None:
        """Ask a stopping process no more. The next process gets its unanswered logins."""
        self._left.add(link)
        self.lost(link)

    def lost(self, link: ProgramLink) -> None:
        """Forget a connection."""
        if self._offers.pop(link, None):
            self.choose()

    def _responsive(self) -> list[ProgramLink]:
        return [link for link in self._offers if link.silent_s <= QUIET_S]

    def _first(self, links: Iterable[ProgramLink]) -> ProgramLink:
        def rank(link: ProgramLink) -> tuple[bool, bool, bool, float]:
            offer, last = self._offers[link], self._chosen
            is_alike = offer.versions == last.versions  # decides while the handlers move
            return offer.is_home(), offer.host == last.host, is_alike, offer.started_s

        return max(links, key=rank)

    def choose(self) -> None:
        """Follow a change of the processes, or of their handlers."""
        if self._offers and (offer := self._offers[self._first(self._offers)]) is not self._chosen:
            self._limit_calls(offer.calls_max)
            if offer.host != self._chosen.host:
                log.info("the program on %s checks the logins", offer.host or "this host")
            self._chosen = offer

    async def ask(self, request: LoginRequest) -> LoginReply | None:
        """Return the function's result, or None if no program has answered."""
        while await self.wait_for_program():
            link = self._first(self._responsive() or self._offers)
            offer, asking = self._offers[link], asyncio.create_task(_reply_of(link, request))
            try:
                while not (asking.done() or (link.silent_s > QUIET_S and self._responsive())):
                    await asyncio.wait([asking], timeout=LOOK_S)
            finally:
                is_answered = not asking.cancel()
            # After a crash: this login may have ended the process, and must not end the next.
            if is_answered and (asking.result() is not None or link not in self._left):
                reply = asking.result()
                if reply is not None and reply.result in {"failed", "unavailable"}:
                    reply = await self._ask_another(offer, request) or reply
                has_result = reply is not None and reply.result in {"accepted", "refused"}
                self.failing = "" if has_result else offer.name
                return reply
        self.failing = ""
        return None

    async def _ask_another(self, failed: LoginOffer, request: LoginRequest) -> LoginReply | None:
        """Return only an acceptance, because a stray process would refuse everybody."""
        offers = self._offers
        others = (one for one in self._responsive() if offers[one] is not failed)
        link = next((one for one in others if offers[one].versions == failed.versions), None)
        if link is None or not failed.versions:
            return None
        name = offers[link].name
        with suppress(TimeoutError):
            async with asyncio.timeout(QUIET_S):
                if (reply := await _reply_of(link, request)) and reply.result == "accepted":
                    if self._logged.may_log():
                        text = "the login function fails in process %s; process %s accepts instead"
                        log.warning(text, failed.name, name)
                    return reply
        if link in offers:
            offers[link] = offers.pop(link)  # the next failure asks another process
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
    await link.drained()  # or logins would pile up in front of a process that reads nothing
    with suppress(LinkLost):
        return await link.ask(request, LoginReply)
    return None
