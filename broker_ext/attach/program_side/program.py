"""Keeps a program's functions attached from the start to the stop, also to a new broker."""

import asyncio
import logging
import os
import secrets
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from math import inf
from typing import Final, Protocol

from broker_ext.access.errors import LoginCheckError, LoginRefusedError
from broker_ext.admin.errors import CannotOperate, NoAnswer, NoBroker
from broker_ext.attach import frames
from broker_ext.attach.link import ALIVE_S, PUBLISHES_MAX, SILENCE_S, LinkLost, ProgramLink
from broker_ext.attach.program_side.calls import ProgramCalls
from broker_ext.attach.protections import NO_PROTECTIONS, Protections
from broker_ext.config.settings import Settings
from broker_ext.handlers.blocking import BlockingWatch
from broker_ext.handlers.declaration import Handler
from broker_ext.handlers.mistakes import warn_of_idle_rejects
from broker_ext.handlers.runner import CANCEL_S, STOP_S
from broker_ext.system.signals import SIGNALLED_STOP
from storage.api.errors import StoreUnavailable
from storage.system.backoff import doubled
from storage.system.clock import SystemClock
from storage.system.tasks import Tasks

log = logging.getLogger("amqtt_durable.program")

START_S: Final = 10.0
"""How long a start waits for a broker that is not running."""
AGAIN_S: Final = 0.2
"""The pause between two attempts to attach."""
OUTAGE_AGAIN_S: Final = 0.5
"""The same after START_S. A broker that has restarted waits only a second for its programs."""
REFUSED_AGAIN_S: Final = 5.0
"""While the program is refused, the pause doubles up to this time."""
REPLY_S: Final = 15.0
"""How long a running broker may take to attach the program."""
LEAVE_S: Final = STOP_S + CANCEL_S + 1
"""How long the broker may take to stop the program's handlers. Cancelled calls get two more
seconds at most, because Docker kills a process after 10 s."""

_TEMPORARY: Final = (NoBroker, NoAnswer, OSError, RuntimeError, StoreUnavailable)
_FAILURES: Final = (*_TEMPORARY, CannotOperate, TypeError, ValueError)


class LoginChecker(Protocol):
    """Calls the program's login function."""

    calls_max: int

    async def call(self, user: str, password: str, client_id: str) -> bool:
        """Return whether the client may connect. Raises LoginRefusedError."""
        ...


class AttachedProgram:
    """One run of a program. Call ``start`` once, and then ``stop``, also after a failed start.

    connect: connects a link to the broker.
    started_s: when the program has started, by ``Clock.monotonic``.
    protections: the start fails if the broker lacks any of these.
    link: the latest connection, which may have ended.
    publish_slots: limits the messages that are being published on the link.
    """

    def __init__(
        self,
        connect: Callable[[ProgramLink], Awaitable[None]],
        handlers: Iterable[Handler],
        login: LoginChecker | None,
        started_s: float,
        protections: Protections = NO_PROTECTIONS,
    ) -> None:
        clock = self._clock = SystemClock()
        self.link = ProgramLink(self._answer)
        self.publish_slots = asyncio.Semaphore(PUBLISHES_MAX)
        self._connect = connect
        self._calls: dict[str, ProgramCalls] = {}
        for handler in handlers:
            warn_of_idle_rejects(handler)
            self._calls[handler.name] = ProgramCalls(handler, clock)
        self._login = login
        self._started_s = started_s
        self._run_id = secrets.token_hex(16)
        self._protections = protections
        self._blocking = BlockingWatch(clock, self._blocked)
        self._is_leaving = False
        self._calls_end_s = inf
        """When a stop cancels the calls that no broker waits for, by the event loop's clock."""
        self._frozen_s = inf
        """If the event loop has not run until then, the broker may have given the program up."""
        self._staying = Tasks()
        self._old_calls = Tasks()
        """Each task waits for the calls of a connection that has ended."""

    async def start(self) -> None:
        """Attach for the first time. Raises CannotOperate."""
        loop = asyncio.get_running_loop()
        if self._calls:
            self._blocking.start()
        until_s = loop.time() + START_S
        while (error := await self._attach(is_returning=False)) is not None:
            if not isinstance(error, _TEMPORARY) or loop.time() >= until_s:
                advice = ": start `amqtt-durable serve`" if isinstance(error, NoBroker) else ""
                raise CannotOperate(f"{error}{advice}")
            await asyncio.sleep(AGAIN_S)
        self._staying.keep(self._stay_attached)
        self._staying.keep(self._show_life)

    async def _attach(self, *, is_returning: bool) -> Exception | None:
        """Make one attempt, and return why the attempt has failed."""
        link = self.link = ProgramLink(self._answer, lambda: self._lost(link))
        offers = [one.offer for one in self._calls.values()]
        logins_max = 0 if self._login is None else self._login.calls_max
        request = frames.AttachRequest(
            os.getpid(), self._started_s, is_returning, offers, logins_max, self._protections
        )
        try:
            async with asyncio.timeout(REPLY_S):
                await self._connect(link)
                request.started_s, request.run_id = link.broker_s(self._started_s), self._run_id
                reply = await link.ask(frames.OptionsRequest(), frames.OptionsReply)
                for calls in self._calls.values():
                    calls.use_options(Settings(**reply.options))
                await link.ask(request, frames.LinkReply)
        except _FAILURES as error:
            link.close()
            return (
                NoAnswer("the broker does not answer") if isinstance(error, TimeoutError) else error
            )
        except Exception:
            link.close()  # the next attempt waits for the end of this link
            raise
        return None

    async def _stay_attached(self) -> None:
        while True:
            await self.link.lost.wait()
            log.warning("the connection to the broker has ended, so the program attaches again")
            logged, quiet_until_s = "", self.link.loop.time() + START_S
            await asyncio.sleep(pause_s := AGAIN_S)
            while (error := await self._attach(is_returning=True)) is not None:
                is_restart = isinstance(error, _TEMPORARY) and self.link.loop.time() < quiet_until_s
                if not is_restart and str(error) != logged:
                    logged = str(error)
                    log.error("the program cannot attach, and keeps trying: %s", logged)
                longest_s = OUTAGE_AGAIN_S if isinstance(error, _TEMPORARY) else REFUSED_AGAIN_S
                pause_s = AGAIN_S if is_restart else doubled(pause_s, AGAIN_S, longest_s)
                await asyncio.sleep(pause_s)
            log.warning("the program is attached again")

    async def _show_life(self) -> None:
        while True:
            self._frozen_s = self.link.loop.time() + SILENCE_S - 1
            await asyncio.sleep(ALIVE_S)
            if self.link.loop.time() > self._frozen_s:
                self._run_id = secrets.token_hex(16)  # not the network's fault, so it is a crash
                with suppress(*_TEMPORARY):
                    await self._confirm_link()
            self.link.send(frames.AliveFrame())

    async def _confirm_link(self) -> None:
        """Raise LinkLost if the end of the connection is among the unread bytes.

        A standby may then have made the calls that precede the end, and newer calls too.
        """
        await self.link.ask(frames.OptionsRequest(), frames.OptionsReply)

    def _blocked(self, name: str, text: str) -> None:
        if name in self._calls:  # another program may share the event loop
            self._staying.spawn(self._report(frames.BlockedRequest(name, text)))

    async def _report(self, request: frames.BlockedRequest) -> None:
        """Try for a while, because the broker ends the connection during a long block."""
        for _ in range(round(REPLY_S / AGAIN_S)):
            with suppress(*_TEMPORARY):
                await self.link.ask(request, frames.LinkReply)
                return
            await asyncio.sleep(AGAIN_S)

    def _lost(self, link: ProgramLink) -> None:
        if link.answering:
            self._old_calls.spawn(self._end_calls(link))

    async def _end_calls(self, link: ProgramLink) -> None:
        await link.finish_answers(min(STOP_S, self._calls_end_s - link.loop.time()))
        link.cancel_answers()
        await link.finish_answers(CANCEL_S)

    async def _wait_for_old_calls(self) -> None:
        """Delay a new call. Raises LinkLost if the call's own connection has ended meanwhile.

        The broker then repeats the call, perhaps in another process.
        """
        link = self.link
        await self._old_calls.wait()
        if link.lost.is_set():
            raise LinkLost

    async def _answer(self, request: frames.LinkRequest) -> frames.LinkReply:
        if isinstance(request, frames.CallRequest):
            if self._old_calls:  # a restarted broker must not exceed ``concurrency``
                await self._wait_for_old_calls()
            if self.link.loop.time() > self._frozen_s:
                await self._confirm_link()
            reply = await self._calls[request.name].call(request)
            if reply.answers:
                reply.returned_s = max(self.link.broker_s(self._clock.monotonic()), 0)
            if reply.raised is not None:
                await SIGNALLED_STOP.wait_until(lambda: self._is_leaving)
            return reply
        if isinstance(request, frames.LossRequest):
            await self._wait_for_old_calls()
            return await self._calls[request.name].on_loss(request)
        if isinstance(request, frames.LoginRequest) and self._login is not None:
            return await _check_login(self._login, request)
        if isinstance(request, frames.RetireRequest):
            self._calls[request.name].offer.is_retired = True
            log.warning(
                "this process will not run the handler %r, because a newer process has run the "
                "handler with other filters; for a rollback, restart this process",
                request.name,
            )
            return frames.LinkReply()
        raise frames.BadFrame(f"{request!r} is out of place")

    async def stop(self) -> None:
        """Let the running calls finish, as the stop of an embedded broker does, and disconnect."""
        self._blocking.stop()
        self._calls_end_s = self.link.loop.time() + STOP_S
        try:
            await self._staying.cancel()
            self._is_leaving = True  # no sooner: a failed call's reply must follow the request
            with suppress(*_TEMPORARY):
                async with asyncio.timeout(LEAVE_S):
                    await self.link.ask(frames.LeaveRequest(), frames.LinkReply)
                # The broker has cancelled the remaining calls. A standby begins after the close.
                await self.link.finish_answers(CANCEL_S)
                self.link.cancel_answers()
        finally:
            self.link.close()
            await self._old_calls.wait()
            for calls in self._calls.values():
                calls.close()


async def _check_login(login: LoginChecker, request: frames.LoginRequest) -> frames.LoginReply:
    try:
        is_accepted = await login.call(request.user, request.password, request.client_id)
    except LoginCheckError:
        return frames.LoginReply("failed")
    except LoginRefusedError:
        return frames.LoginReply("unavailable")
    return frames.LoginReply("accepted" if is_accepted else "refused")
