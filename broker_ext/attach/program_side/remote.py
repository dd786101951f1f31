"""The methods of ``DurableBroker(attach=True)``.

A blocking request has a connection of its own, so it needs no start, and works in any thread and
after a fork. An awaited call uses the link of a started program, or else a ``SharedLink``.
"""

import asyncio
import logging
import os
import socket
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

from broker_ext.admin.client import ANSWER_S
from broker_ext.admin.errors import CannotOperate, NoAnswer, NoBroker
from broker_ext.admin.queries import ConnectedClient, check_text_argument
from broker_ext.attach import frames
from broker_ext.attach.greeting import BrokerBusy, LinkPurpose, connect_for_request, connect_link
from broker_ext.attach.link import WAITS_MAX, LinkLost, ProgramLink
from broker_ext.attach.machine_clock import machine_s
from broker_ext.attach.program_side.errors import BrokerUnavailable, RequestNotApplied
from broker_ext.attach.program_side.location import BrokerLocation
from broker_ext.attach.program_side.program import AttachedProgram, LoginChecker
from broker_ext.attach.program_side.readers import RemoteReader, RemoteReaders
from broker_ext.attach.program_side.url import BrokerUrl, RequestTunnel, UpgradeFailed
from broker_ext.attach.program_side.waits import SharedLink, ThreadState
from broker_ext.attach.protections import Protections
from broker_ext.handlers.declaration import Handler
from broker_ext.handlers.mistakes import current_steps
from broker_ext.inline.outputs import Cancellation, Output
from broker_ext.inline.reader import MessageReader
from broker_ext.inline.sessions import check_max_inflight
from broker_ext.inline.subscription import InlineSubscription
from broker_ext.routing.errors import LimitReached
from broker_ext.values.commands import CommandStatus
from storage.api.errors import StoreUnavailable
from storage.system.backoff import Backoff
from storage.system.clock import SystemClock
from storage.system.tasks import running_loop

BUSY_S: Final = 0.05
BUSY_S_MAX: Final = 0.5
"""The pause before a request is tried again at a broker that has no room for it."""
REPEATS_MAX: Final = 2
"""How often a call connects again after an ``UpgradeFailed``. No request was sent by then."""
IN_LOOP_S: Final = 5.0
"""How long a query may block an event loop. A partition must not look like a frozen program."""
RECEIVE_BYTES: Final = 1 << 16
NO_ANSWER: Final = f"the broker has not answered within {ANSWER_S:g} s"
NO_QUICK_ANSWER: Final = f"the broker has not answered an event loop within {IN_LOOP_S:g} s"

log = logging.getLogger("amqtt_durable.program")

type _Change = frames.PublishRequest | frames.CancelRequest
type _Opened = socket.socket | RequestTunnel


class _Attempts:
    """The attempts of one call to connect."""

    def __init__(self, until_s: float) -> None:
        self.pauses = Backoff(BUSY_S, BUSY_S_MAX)
        self._until_s = until_s
        self._failed_upgrades = 0

    def may_follow(self, error: Exception, now_s: float) -> bool:
        """Count a failed attempt, and return whether to make another."""
        if now_s + 2 * BUSY_S >= self._until_s:
            return False
        if isinstance(error, UpgradeFailed):
            self._failed_upgrades += 1
            return self._failed_upgrades <= REPEATS_MAX
        return isinstance(error, BrokerBusy)


class RemoteBroker:
    """The broker that serves a data directory in another process, or that a URL names."""

    def __init__(self, location: BrokerLocation | BrokerUrl, protections: Protections) -> None:
        self._location = location
        self._protections = protections
        self._clock = SystemClock()
        self._program: AttachedProgram | None = None
        self._answered_s = 0.0
        """When the broker has last carried out a request."""
        self._has_timed_out = False
        """Whether a request has given up since then."""
        self._announced: set[str] = set()
        """The methods of which the log has said that they block an event loop."""
        self._waits = 0
        """How many calls ask for a command on the link of the started program."""
        self._of_thread = ThreadState()
        self._readers = RemoteReaders(
            partial(self._connect_for, LinkPurpose.SUBSCRIBE), self._clock
        )

    @property
    def is_started(self) -> bool:
        """Whether ``start`` has begun, and ``stop`` has not ended."""
        return self._program is not None

    async def start(self, handlers: Iterable[Handler], login: LoginChecker | None) -> None:
        """Offer the program's functions. Always call ``stop`` later. Raises CannotOperate."""
        self._program = AttachedProgram(
            self._connect_link,
            handlers,
            login,
            self._clock.monotonic(),
            self._protections,
        )
        await self._program.start()

    async def _connect_link(self, link: ProgramLink) -> None:
        try:
            await self._open(link, LinkPurpose.ATTACH)
        except NoBroker:
            self._follow_file()  # for the next attempt
            raise

    async def _open(self, link: ProgramLink, purpose: LinkPurpose) -> None:
        if isinstance(self._location, BrokerUrl):
            await self._location.connect_link(link, purpose)
        else:
            await connect_link(self._location.data, link, purpose)

    def _follow_file(self) -> bool:
        return isinstance(self._location, BrokerLocation) and self._location.follow_file()

    async def stop(self) -> None:
        """Let the running calls finish, end the subscriptions, and disconnect."""
        try:
            if self._program is not None:
                await self._program.stop()
        finally:
            self._program = None
            self._readers.close()

    def subscribe(
        self, filters: str | Iterable[str], max_inflight: int | None, payload: object
    ) -> InlineSubscription:
        """Return a temporary subscription. The broker checks the filters when it is entered."""
        if running_loop() is None:
            raise RuntimeError("subscribe() must be called inside an `async def`")
        reader = MessageReader([filters] if isinstance(filters, str) else list(filters), payload)
        check_max_inflight(max_inflight)
        return InlineSubscription(RemoteReader(self._readers, reader.filters, max_inflight), reader)

    async def _connect_for(self, purpose: LinkPurpose, link: ProgramLink) -> None:
        """Implement ``readers.ConnectLink``."""
        attempts = _Attempts(self._clock.monotonic() + ANSWER_S)
        try:
            async with asyncio.timeout(ANSWER_S):
                while not link.is_open:
                    try:
                        await self._open(link, purpose)
                    except (CannotOperate, OSError) as error:
                        self._prepare_retry(error, attempts)
                        await asyncio.sleep(attempts.pauses.take())
        except TimeoutError:
            raise BrokerUnavailable(NO_ANSWER) from None

    def _program_of_this_loop(self) -> AttachedProgram | None:
        program = self._program  # read once, because the program's thread may reset the attribute
        return program if program is not None and program.link.loop is running_loop() else None

    def _shared_link(self) -> SharedLink:
        shared = self._of_thread.shared
        if shared is None or shared.owner != (running_loop(), os.getpid()):
            shared = SharedLink(partial(self._connect_for, LinkPurpose.WAIT))
            self._of_thread.shared = shared
        return shared

    @property
    def runs_in_this_loop(self) -> bool:
        """Whether the caller is in the event loop of the program's handlers."""
        return self._program_of_this_loop() is not None

    async def publish(self, output: Output, called_s: float, *, wait: bool) -> None:
        await self._change(_publish_request(output, called_s, wait=wait), frames.LinkReply)

    def publish_blocking(self, output: Output, called_s: float, *, wait: bool) -> None:
        request = _publish_request(output, called_s, wait=wait)
        self._change_blocking(request, frames.LinkReply)

    async def cancel(self, cancellation: Cancellation) -> bool:
        return (await self._change(frames.CancelRequest(cancellation), frames.CancelReply)).result

    def cancel_blocking(self, cancellation: Cancellation) -> bool:
        request = frames.CancelRequest(cancellation)
        return self._change_blocking(request, frames.CancelReply).result

    async def command_status(
        self, command_id: str, wait_s: float, *, for_reply: bool
    ) -> CommandStatus:
        """Ask on the link of a started program, or else on a link that all waiting calls share."""
        request = frames.CommandRequest(command_id, wait_s, for_reply)
        program = self._program_of_this_loop()
        if program is not None and program.link.is_open and self._waits < WAITS_MAX:
            self._waits += 1
            try:
                return await self._status_on(program.link, request)
            finally:
                self._waits -= 1
        with self._shared_link() as shared:
            link = await self._connected(shared, self._clock.monotonic() + ANSWER_S)
            return await self._status_on(link, request)

    def status_blocking(self, command_id: str) -> CommandStatus:
        request = frames.CommandRequest(command_id, 0, for_reply=False)
        return self._ask(request, frames.CommandReply).found()

    async def _connected(self, shared: SharedLink, until_s: float) -> ProgramLink:
        try:
            async with asyncio.timeout(until_s - self._clock.monotonic()):
                return await shared.connected()
        except TimeoutError:
            raise BrokerUnavailable(NO_ANSWER) from None

    async def _status_on(self, link: ProgramLink, request: frames.CommandRequest) -> CommandStatus:
        with self._answering():
            async with asyncio.timeout(ANSWER_S):
                reply = await link.ask(request, frames.CommandReply)
        return reply.found()

    async def _change[Reply: frames.LinkReply](self, request: _Change, kind: type[Reply]) -> Reply:
        """Make a request that changes the store. Raises BrokerUnavailable."""
        began_s = self._clock.monotonic()
        if (program := self._program_of_this_loop()) is not None:
            async with program.publish_slots:
                if program.link.is_open:
                    return await self._change_on(program.link, request, kind, began_s)
        with self._shared_link() as shared:
            async with shared.publish_slots:
                try:
                    link = await self._connected(shared, self._limit_time(began_s))
                except BrokerUnavailable as error:
                    raise RequestNotApplied(str(error)) from None
                return await self._change_on(link, request, kind, began_s)

    async def _change_on[Reply: frames.LinkReply](
        self, link: ProgramLink, request: _Change, kind: type[Reply], began_s: float
    ) -> Reply:
        if self._has_timed_out and link.is_congested:
            raise RequestNotApplied(NO_ANSWER)  # or unsent requests would pile up
        until_s = self._limit_time(began_s)
        _stamp(request, until_s, link.broker_s)
        with self._answering():
            async with asyncio.timeout(until_s - self._clock.monotonic()):
                return await link.ask(request, kind)

    def _change_blocking[Reply: frames.LinkReply](
        self, request: _Change, kind: type[Reply]
    ) -> Reply:
        until_s = self._clock.monotonic() + ANSWER_S
        try:
            opened = self._connect(until_s)
        except BrokerUnavailable as error:
            raise RequestNotApplied(str(error)) from None
        _stamp(
            request, until_s, machine_s if isinstance(opened, socket.socket) else opened.broker_s
        )
        return self._exchange(opened, request, kind, until_s)

    def _limit_time(self, began_s: float) -> float:
        """Return the deadline of a request whose turn has come. Raises if no time is left.

        The wait behind other requests counts only while the broker answers none of them. So a large
        burst succeeds, and all its calls give up together if the broker freezes.
        """
        until_s = max(began_s, self._answered_s) + ANSWER_S
        if until_s <= self._clock.monotonic():
            raise RequestNotApplied(NO_ANSWER)
        return until_s

    @contextmanager
    def _answering(self, no_answer: str = NO_ANSWER) -> Iterator[None]:
        """Note the time of a reply, or raise BrokerUnavailable for what prevents the reply."""
        try:
            yield
        except TimeoutError:
            self._has_timed_out = True
            raise BrokerUnavailable(no_answer) from None
        except LimitReached:
            raise
        except StoreUnavailable as error:
            raise RequestNotApplied(str(error)) from None
        except RuntimeError as error:  # the connection has ended, or the broker stops
            raise BrokerUnavailable(str(error)) from None
        self._answered_s, self._has_timed_out = self._clock.monotonic(), False

    def clients(self) -> dict[str, ConnectedClient]:
        return self._query("clients", frames.ClientsRequest(), frames.ClientsReply).clients

    def kick(self, client_id: str) -> bool:
        check_text_argument("the client id", client_id)
        return self._query("kick", frames.KickRequest(client_id), frames.KickReply).was_connected

    def retained(self, topic_filter: str) -> dict[str, bytes]:
        check_text_argument("the topic filter", topic_filter)
        request = frames.RetainedRequest(topic_filter)
        return self._query("retained", request, frames.RetainedReply).payloads

    def _query[Reply: frames.LinkReply](
        self, method: str, request: frames.LinkRequest, kind: type[Reply]
    ) -> Reply:
        """Carry out a method that an event loop may call without ``await``."""
        if running_loop() is None or not isinstance(self._location, BrokerUrl):
            return self._ask(request, kind)
        if method not in self._announced:
            self._announced.add(method)
            log.warning(
                "%s() blocks the event loop until the broker on another host has answered, for up "
                "to %g s: call it through `await asyncio.to_thread(...)`",
                method,
                IN_LOOP_S,
            )
        until_s = self._clock.monotonic() + IN_LOOP_S
        return self._exchange(self._connect(until_s), request, kind, until_s, NO_QUICK_ANSWER)

    def _ask[Reply: frames.LinkReply](
        self, request: frames.LinkRequest, kind: type[Reply]
    ) -> Reply:
        until_s = self._clock.monotonic() + ANSWER_S
        return self._exchange(self._connect(until_s), request, kind, until_s)

    def _exchange[Reply: frames.LinkReply](
        self,
        opened: _Opened,
        request: frames.LinkRequest,
        kind: type[Reply],
        until_s: float,
        no_answer: str = NO_ANSWER,
    ) -> Reply:
        """Make one request on a connection of its own, and give that connection up."""
        with opened, self._answering(no_answer):
            opened.settimeout(self._left_s(until_s))
            reply = _reply_to(opened, request)
            if isinstance(reply, frames.ErrorReply):
                raise reply.error()
            if not isinstance(reply, kind):
                raise LinkLost
            return reply

    def _left_s(self, until_s: float) -> float:
        """Return a socket's timeout, which must be above 0."""
        return max(until_s - self._clock.monotonic(), BUSY_S)

    def _connect(self, until_s: float) -> _Opened:
        attempts = _Attempts(until_s)
        while True:
            try:
                if isinstance(self._location, BrokerUrl):
                    return self._location.connect_for_request(self._left_s(until_s))
                return connect_for_request(self._location.data, self._left_s(until_s))
            except (CannotOperate, OSError) as error:
                self._prepare_retry(error, attempts)
            threading.Event().wait(min(attempts.pauses.take(), self._left_s(until_s) / 2))

    def _prepare_retry(self, error: CannotOperate | OSError, attempts: _Attempts) -> None:
        """Raise BrokerUnavailable or RuntimeError, unless the connection should be tried again."""
        if isinstance(error, NoBroker) and self._follow_file():
            return
        if attempts.may_follow(error, self._clock.monotonic()):
            return
        if isinstance(error, OSError) and isinstance(self._location, BrokerLocation):
            raise BrokerUnavailable(
                f"the broker on {self._location.data} does not answer"
            ) from error
        # A broker that refuses a program which has worked is being upgraded or repaired.
        is_outage = isinstance(error, NoBroker | NoAnswer) or self.is_started or self._answered_s
        raise (BrokerUnavailable if is_outage else RuntimeError)(str(error)) from None


def _publish_request(output: Output, called_s: float, *, wait: bool) -> frames.PublishRequest:
    return frames.PublishRequest(output, wait, current_steps(), called_s)


def _stamp(request: _Change, until_s: float, broker_s: Callable[[float], float]) -> None:
    """Convert the times of a request to the broker's clock, once its connection is known."""
    request.until_s = broker_s(until_s)
    if isinstance(request, frames.PublishRequest) and request.called_s is not None:
        request.called_s = max(broker_s(request.called_s), 0)


def _reply_to(opened: _Opened, request: frames.LinkRequest) -> frames.LinkFrame:
    """Send a request, and return the reply. Raises LinkLost or TimeoutError."""
    decoder = frames.FrameDecoder()
    try:
        opened.sendall(frames.encode_frame(1, request))
        while data := opened.recv(RECEIVE_BYTES):
            for _, reply in decoder.feed(data):
                return reply
    except TimeoutError:
        raise
    except (OSError, frames.BadFrame) as error:
        raise LinkLost from error
    raise LinkLost
