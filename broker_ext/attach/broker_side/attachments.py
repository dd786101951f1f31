"""The connections of all programs."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Final

from broker_ext.admin.errors import OperationRefused
from broker_ext.attach import frames
from broker_ext.attach.broker_side.election import Applicant
from broker_ext.attach.broker_side.feeds import ProgramFeeds
from broker_ext.attach.broker_side.handover import AttachedHandler
from broker_ext.attach.broker_side.kept_filters import DEPLOY_S
from broker_ext.attach.broker_side.logins import LoginOffer, RemoteLogins
from broker_ext.attach.broker_side.reports import NO_PLUGIN, ProgramCrashes, ProgramReports
from broker_ext.attach.broker_side.requests import answer_request
from broker_ext.attach.broker_side.stand_in import StandIn
from broker_ext.attach.greeting import RELEASE, LinkPurpose, other_release, work_together
from broker_ext.attach.link import REQUESTS_MAX, SILENCE_S, LinkLost, ProgramLink
from broker_ext.attach.machine_clock import machine_s
from broker_ext.attach.protections import NO_PROTECTIONS, Protections, check_protections
from broker_ext.broker import Broker
from broker_ext.handlers.status import process_name
from broker_ext.inline.sessions import InlineSessions, checked_filters
from broker_ext.wire.home import INLINE
from storage.api import CREATED, DropState, StateKind
from storage.api.errors import StoreError
from storage.system.tasks import Tasks

log = logging.getLogger("amqtt_durable.program")

LINKS_MAX: Final[dict[str, int]] = {
    LinkPurpose.ATTACH: 256,
    LinkPurpose.REQUEST: 64,
    LinkPurpose.SUBSCRIBE: 256,
    LinkPurpose.WAIT: 1024,
}
"""The limits on connections. Further programs wait and try again."""
HANDLERS_MAX: Final = 1000
RETURN_S: Final = 1.0
"""How long the first returning process waits for the others. Each tries several times meanwhile."""
GRACE_S: Final = 1.0
"""How long the handlers of a process on another host wait for that process's next connection."""
RUNS_MAX: Final = 1000
"""How many processes on other hosts are remembered, so that their return can undo a crash."""
AGE_S_MAX: Final = 1e9
"""Keeps the start of a process within the dates that a report can print."""
SUBSCRIBE_S: Final = 5.0
"""How long a program's start waits for a store that cannot write. The handlers then begin later."""
FINISH_S: Final = 1.0
"""How long a stop waits for the requests of programs."""
NO_CLUSTER_LOGIN: Final = (
    "a cluster cannot ask a program's login function: omit login, and check logins with a password "
    "file, tokens or an authentication plugin"
)
STOPPED: Final = "the program has stopped"
LOST: Final = "the process or its connection has ended without a stop"
FROZEN: Final = "the process is frozen or cannot be reached"
_NAMES: Final = StateKind[set[str]](b"\x00attached-handlers", set[str])
"""The handlers for which a program is expected."""


class _Attachment:
    """One connection of a program.

    pid: the id of the process, or None before its ``AttachRequest``.
    host: the name of the process's machine, or "" on the control socket.
    address: as in ``Applicant``.
    returned: gets a result when that process of another host attaches again.
    login: the process's offer to check logins, until the broker takes that offer.
    """

    def __init__(
        self,
        purpose: str,
        host: str,
        address: str,
        sessions: InlineSessions,
        answer: Callable[[_Attachment, frames.LinkRequest], Awaitable[frames.LinkReply]],
        on_lost: Callable[[_Attachment], None],
    ) -> None:
        self.purpose = purpose
        self.link = ProgramLink(partial(answer, self), partial(on_lost, self))
        self.feeds = ProgramFeeds(sessions, self.link)
        self.pid: int | None = None
        self.host, self.address = host, address
        self.returned: asyncio.Future[None] = self.link.loop.create_future()
        self.applicants: dict[AttachedHandler, Applicant] = {}
        self.login: LoginOffer | None = None
        self.attached_ms = 0
        self.is_leaving = False
        self._listing = asyncio.Lock()

    @property
    def name(self) -> str:
        """Tells processes apart in logs."""
        return process_name(self.pid or 0, self.host)

    def running(self) -> list[bytes]:
        """Return the client ids of the handlers that this process runs."""
        return [h.client_id for h, own in self.applicants.items() if h.election.running is own]

    def is_home(self) -> bool:
        """Return whether this process has handlers, and the version and the host that run them."""
        applicants = self.applicants.items()
        return bool(applicants) and all(h.election.is_home(own) for h, own in applicants)

    async def wait_for_listing(self) -> None:
        """Allow one long reply in each turn of the loop, and none while replies are unread."""
        async with self._listing:
            await asyncio.sleep(0)
            await self.link.drained()

    def disconnect_handlers(self, why: str) -> None:
        """Let other processes have the handlers."""
        for handler, applicant in self.applicants.items():
            handler.disconnected(applicant, why)


class Attachments:
    """The programs of one broker. Call ``start`` when the broker serves, and ``stop`` first.

    logins: that of the plugin ``AttachedLogin``, or None without that plugin.
    protections: those that the broker has.
    """

    def __init__(
        self, broker: Broker, logins: RemoteLogins | None, protections: Protections = NO_PROTECTIONS
    ) -> None:
        self.handlers: dict[str, AttachedHandler] = {}
        self._broker = broker
        self._logins = logins
        self._protections = protections
        self._programs: list[_Attachment] = []
        self._returns: dict[str, asyncio.Future[None]] = {}
        """The latest ``returned`` of each process on another host, by its ``run_id``."""
        self._reports = ProgramReports(broker.inline.failures, broker.clock)
        self._crashes = ProgramCrashes(broker.events.problems, broker.clock)
        if logins is not None:
            broker.events.problems.failing_login_process = lambda: logins.failing
        self._tasks = Tasks()
        self._return_timer: asyncio.TimerHandle | None = None
        self._is_started = self._is_stopping = False
        self._stored_names: set[str] = set()
        # A new store queues nothing for a handler until a process runs it, so nobody waits there.
        self._have_all_returned = broker.opened.minted == CREATED

    def start(self) -> None:
        """Begin to admit programs."""
        self._is_started = True
        if self._logins is not None or _NAMES.prefix in self._broker.opened.states:
            self._tasks.keep(self._watch)

    def admit(self, release: str, purpose: str, host: str = "", address: str = "") -> ProgramLink:
        """Implement ``admin.program_route.AdmitProgram``."""
        if self._is_started and not self._tasks:  # a broker without programs needs no timer
            self._tasks.keep(self._watch)
        if not work_together(release, RELEASE) or purpose not in LINKS_MAX:
            refusal = other_release(release, RELEASE)
            self._reports.program_refused(f"A program cannot attach: {refusal}.")
            raise OperationRefused(409, refusal)
        if not self._is_started:
            raise OperationRefused(503, "the broker is starting or stopping")
        if sum(one.purpose == purpose for one in self._programs) >= LINKS_MAX[purpose]:
            raise OperationRefused(
                503, f"the broker already has {LINKS_MAX[purpose]} such connections"
            )
        program = _Attachment(purpose, host, address, self._broker.inline, self._answer, self._lost)
        self._programs.append(program)
        return program.link

    async def _expect_stored(self) -> None:
        """Report the handlers of the last run as absent, until their programs attach."""
        broker = self._broker
        if broker.opened.minted:  # see ``_was_expected``
            return
        self._stored_names = await _NAMES.read(broker.store) or set()
        for name in sorted(self._stored_names - self.handlers.keys()):
            self.handlers[name] = AttachedHandler(broker, name, lambda: self._have_all_returned)

    def _store(self) -> None:
        for handler in self.handlers.values():
            handler.memory.collect()
        if (names := set(self.handlers)) != self._stored_names:
            self._stored_names = names
            self._broker.committer.submit(_NAMES.put(names) if names else DropState(_NAMES.prefix))

    async def _watch(self) -> None:
        with suppress(StoreError):  # the store reports its own failures
            await self._expect_stored()
        while True:
            await self.look()
            await asyncio.sleep(1)

    async def look(self) -> None:
        """Find frozen and absent programs. Called each second."""
        self._close_silent()
        self._advance()
        with suppress(StoreError):  # the store reports its own failures
            for handler in list(self.handlers.values()):
                await handler.remember()
                if await handler.is_forgotten():
                    del self.handlers[handler.name]
                    self._crashes.forget(handler.client_id)
                    handler.close()
        self._store()
        if self._logins is not None:
            self._logins.choose()
        lacks_logins = self._logins is not None and not self._logins.has_program
        self._reports.look(self.handlers.values(), lacks_logins=lacks_logins)

    def _close_silent(self) -> None:
        """End the connections of frozen programs.

        The seconds are counted, so that a pause of the broker itself is not blamed on a program.
        """
        for program in list(self._programs):
            program.link.silent_s += 1
            if program.link.silent_s > SILENCE_S:
                if program.pid is not None:
                    why = "blocked or cannot be reached" if program.host else "blocked"
                    text = "the event loop of process %s is %s for %d s"
                    log.error(text, program.name, why, SILENCE_S)
                program.link.close()

    def _all_have_returned(self) -> None:
        self._have_all_returned = True
        self._advance()
        for program in self._programs:
            self._take_login(program)

    def _take_login(self, program: _Attachment) -> None:
        if self._logins is not None and program.login is not None:
            self._logins.join(program.link, program.login)
            program.login = None

    def _advance(self) -> None:
        for handler in self.handlers.values():
            handler.advance()

    async def _answer(self, program: _Attachment, request: frames.LinkRequest) -> frames.LinkReply:
        if not program.link.is_open:  # the cancellation of this request is still to come
            raise LinkLost
        if len(program.link.answering) > REQUESTS_MAX:
            raise RuntimeError("the program has too many requests at a time")
        if program.purpose == LinkPurpose.SUBSCRIBE:
            return await program.feeds.answer(request)
        match request:
            case frames.PublishRequest():  # the most frequent request skips the other tests
                pass
            case frames.CommandRequest():  # which may read a large reply from disk
                await program.link.drained()
            case frames.ClientsRequest() | frames.RetainedRequest():
                await program.wait_for_listing()
            case frames.AttachRequest():
                await self._attach(program, request)
                return frames.LinkReply()
            case frames.BlockedRequest():
                if self.handlers.get(request.name) not in program.applicants:
                    raise RuntimeError("the program has not offered this handler yet")
                self._broker.handlers.blocked(request.name, request.text)
                return frames.LinkReply()
            case frames.LeaveRequest():
                await self._leave(program)
                return frames.LinkReply()
        return await answer_request(self._broker, request)

    async def _leave(self, program: _Attachment) -> None:
        for client_id in program.running():
            self._crashes.forget(client_id)
        program.is_leaving, program.login = True, None
        if self._logins is not None:
            self._logins.leave(program.link)
        await _wait_for(handler.leave(one, STOPPED) for handler, one in program.applicants.items())

    async def _attach(self, program: _Attachment, request: frames.AttachRequest) -> None:
        self._check(program, request)
        broker, link = self._broker, program.link
        stand_ins = [
            StandIn(offer, link, broker.publisher, program.returned) for offer in request.handlers
        ]
        if program.host:
            now_s = machine_s(broker.clock.monotonic())  # comes first, so that NaN loses
            request.started_s = max(min(now_s, request.started_s), now_s - AGE_S_MAX)
            self._recognize(program, request.run_id)
        was_expected = self._was_expected(request)
        program.pid, program.attached_ms = request.pid, broker.clock.now_ms()
        if self._return_timer is None:
            self._return_timer = link.loop.call_later(RETURN_S, self._all_have_returned)
        for offer, stand_in in zip(request.handlers, stand_ins, strict=True):
            if (handler := self.handlers.get(offer.name)) is None:
                handler = AttachedHandler(broker, offer.name, lambda: self._have_all_returned)
                handler.reports_new_session = was_expected
                self.handlers[offer.name] = handler
            applicant = program.applicants[handler] = Applicant(
                request.pid,
                request.started_s,
                frozenset(offer.filters),
                offer.version,
                request.is_returning,
                program.host,
                request.run_id,
                program.address,
            )
            handler.join(applicant, stand_in)
        if request.logins_max:
            versions = frozenset(offer.version for offer in request.handlers)
            own = request.started_s, request.logins_max, request.pid, program.host, versions
            program.login = LoginOffer(*own, program.is_home)
            # Devices return with the processes, and must not be judged by a canary that is faster.
            may_be_stray = request.is_returning and versions and not program.is_home()
            if self._have_all_returned or not may_be_stray:
                self._take_login(program)
        with suppress(TimeoutError):
            async with asyncio.timeout(SUBSCRIBE_S):
                for handler in program.applicants:
                    await handler.subscribed()

    def _recognize(self, program: _Attachment, run_id: str) -> None:
        """End the earlier connection of the same process, whose loss has then been no crash."""
        if (returned := self._returns.pop(run_id, None)) is not None:
            for earlier in [one for one in self._programs if one.returned is returned]:
                earlier.link.close()
            returned.set_result(None)
        self._returns[run_id] = program.returned
        if len(self._returns) > RUNS_MAX:
            del self._returns[next(iter(self._returns))]

    def _was_expected(self, request: frames.AttachRequest) -> bool:
        """Return whether a new or restored store should have queued messages for a program.

        That is so for a program of the previous store, and for the first program of a broker that
        keeps messages for replays. A handler that a later deploy adds has missed nothing.
        """
        is_first = not self.handlers and self._broker.losses.program_gaps.can_replay
        return bool(self._broker.opened.minted) and (request.is_returning or is_first)

    def _check(self, program: _Attachment, request: frames.AttachRequest) -> None:
        """Raise ValueError if the program has to change, and RuntimeError if it may try again."""
        names = {offer.name for offer in request.handlers}
        if program.pid is not None or len(names) < len(request.handlers):
            raise frames.BadFrame("a handler is offered twice")
        if self._is_stopping:
            raise RuntimeError("the broker is stopping")
        if request.logins_max and self._broker.cluster is not None:
            self._reports.program_refused(f"A program cannot attach: {NO_CLUSTER_LOGIN}.")
            raise ValueError(NO_CLUSTER_LOGIN)
        if request.logins_max and self._logins is None:
            self._reports.program_refused(NO_PLUGIN)
            raise ValueError(
                "the broker would not ask the login function: add broker_ext.AttachedLogin to the "
                "plugins of its configuration, and restart the broker"
            )
        try:
            check_protections(request.protections, self._protections)
        except ValueError as error:
            self._reports.program_refused(f"A program cannot attach: {error}.")
            raise
        if len(names | self.handlers.keys()) > HANDLERS_MAX:
            raise ValueError(
                f"a broker takes at most {HANDLERS_MAX:,} handlers of attached programs"
            )
        for offer in request.handlers:
            checked_filters(self._broker.settings, offer.name, offer.filters)
            is_open = INLINE + offer.name.encode() in self._broker.inline.open
            if is_open and offer.name not in self.handlers:
                raise ValueError(
                    f"the broker's own process runs the handler {offer.name!r}: stop that program, "
                    "and run `amqtt-durable serve` instead"
                )

    def _lost(self, program: _Attachment) -> None:
        self._programs.remove(program)
        program.link.cancel_answers()
        program.feeds.close()
        if self._logins is not None:
            self._logins.lost(program.link)
        is_frozen = program.link.silent_s > SILENCE_S
        if program.pid is not None and not (program.is_leaving or self._is_stopping or is_frozen):
            if program.host:
                self._tasks.spawn(self._expect_return(program, program.running()))
                for handler, applicant in program.applicants.items():
                    handler.leave(applicant, LOST)
                return
            self._crashed(program, program.running())
        program.disconnect_handlers(FROZEN if is_frozen else LOST)

    async def _expect_return(self, program: _Attachment, running: list[bytes]) -> None:
        """Tell a lost connection from a crash. A proxy may end each standby's connection next."""
        lasted_s = (self._broker.clock.now_ms() - program.attached_ms) / 1000
        await asyncio.wait([program.returned], timeout=GRACE_S)
        program.disconnect_handlers(LOST)
        await asyncio.wait([program.returned], timeout=DEPLOY_S)
        if program.returned.done():
            log.warning(
                "process %s is back, after a connection that has lasted %.0f s; if that repeats, "
                "look for a limit of a proxy, which also interrupts each longer call",
                program.name,
                lasted_s,
            )
        else:
            self._crashed(program, running)

    def _crashed(self, program: _Attachment, running: list[bytes]) -> None:
        log.error("the attached process %s has gone without a stop", program.name)
        for client_id in running:
            self._crashes.crashed(client_id, program.attached_ms)

    async def stop(self) -> None:
        """Let the running calls finish, while they can still publish. Then end the connections."""
        self._is_stopping = True
        await _wait_for(handler.stop() for handler in self.handlers.values())
        self._is_started = False
        if self._return_timer is not None:
            self._return_timer.cancel()
        await self._tasks.cancel()
        for program in self._programs:
            program.feeds.close()
        await asyncio.gather(*(one.link.finish_answers(FINISH_S) for one in self._programs))
        for program in list(self._programs):
            program.link.close()
        for handler in self.handlers.values():
            handler.memory.collect()


async def _wait_for(tasks: Iterable[asyncio.Task[None] | None]) -> None:
    """Wait for tasks. A cancellation of the caller does not reach them."""
    if running := [one for one in tasks if one is not None]:
        await asyncio.wait(running)
