"""A handler whose functions pass each call to an attached program."""

import asyncio
from functools import lru_cache

from broker_ext.attach.broker_side.cuts import CutCalls
from broker_ext.attach.broker_side.requests import check_output
from broker_ext.attach.frames import (
    BadFrame,
    CallReply,
    CallRequest,
    HandlerOffer,
    LinkRequest,
    LossRequest,
    RaisedError,
    pack_delivery,
)
from broker_ext.attach.link import LinkLost, ProgramLink
from broker_ext.attach.machine_clock import OFFSET_S
from broker_ext.handlers.declaration import Handler
from broker_ext.handlers.mistakes import current_steps
from broker_ext.handlers.policy import Action
from broker_ext.handlers.remote import ProcessLost
from broker_ext.handlers.status import HostTurn
from broker_ext.inline.call import InlineCall
from broker_ext.inline.delivery import SUCCESS, InlineDelivery
from broker_ext.inline.errors import MessagesLost
from broker_ext.inline.failures import RemoteError
from broker_ext.inline.outputs import Output
from broker_ext.inline.publishing import LocalPublisher
from broker_ext.routing.errors import LimitReached
from storage.api.outbox import Failure
from storage.system.timeline import Timeline


class _RemoteOutage(RemoteError):
    """The program's exception matches ``wait_on``."""


class _RemoteRejection(RemoteError):
    """The program's exception matches ``reject_on``."""


class StandIn:
    """The offer of one process, as a handler. Raises TypeError or ValueError for a bad offer.

    returned: as in ``ProcessLost``.
    turn, cuts: set these before the first call.
    """

    def __init__(
        self,
        offer: HandlerOffer,
        link: ProgramLink,
        publisher: LocalPublisher,
        returned: asyncio.Future[None],
    ) -> None:
        self.link = link
        self.turn: HostTurn
        self.cuts: CutCalls
        self._returned = returned
        awaited = [LimitReached] if offer.waits_at_limit else []
        self.handler = Handler(
            offer.name,
            offer.filters,
            self._call,
            retry=[delay_ms / 1000 for delay_ms in offer.retry_delays_ms],
            concurrency=offer.concurrency,
            on_loss=self._on_loss,
            reject_on=_RemoteRejection,
            wait_on=(_RemoteOutage, *awaited) if offer.has_wait_on else (),
            timeout=offer.timeout_s,
            by_topic=offer.by_topic,
            batch=offer.batch,
            is_remote=True,
        )
        self._offer = offer
        self._publisher = publisher
        self._sent_timeline: Timeline | None = None

    async def _call(self, argument: tuple[list[InlineDelivery], InlineCall]) -> None:
        deliveries, call = argument
        arrival_ms = deliveries[0].arrival_ms
        if not 0 < self.turn.oldest_ms <= arrival_ms:
            self.turn.oldest_ms = arrival_ms
        timeline = None if call.timeline is self._sent_timeline else call.timeline
        request = CallRequest(
            self._offer.name,
            list(map(pack_delivery, deliveries)),
            timeline,
            deliveries[0].is_replayed,
            current_steps(),
        )
        began_s = self.cuts.clock.monotonic()
        reply = await self._ask(request, deliveries, began_s)
        self._sent_timeline = call.timeline
        if reply.settled or reply.answers:
            self._apply(reply, deliveries, call)
            # Another host's time comes out early, but must not precede the handler's earlier calls.
            now_s = self.cuts.clock.monotonic()
            call.returned_s = min(max(reply.returned_s + OFFSET_S, began_s), now_s)
        if reply.raised is not None:
            raise _error(reply.raised)

    async def _ask(
        self, request: LinkRequest, deliveries: list[InlineDelivery], began_s: float
    ) -> CallReply:
        """Return the result of a call. Raises CallCutOff or ProcessLost."""
        cuts = self.cuts
        if cuts:
            cuts.check(_ids(deliveries))
        try:
            reply = await self.link.ask(request, CallReply)
        except LinkLost:
            ids, lasted_s = _ids(deliveries), cuts.clock.monotonic() - began_s
            self._returned.add_done_callback(lambda _: cuts.count(ids, lasted_s))
            raise ProcessLost(self._returned) from None
        if cuts:
            cuts.forget(_ids(deliveries))
        return reply

    def _apply(self, reply: CallReply, deliveries: list[InlineDelivery], call: InlineCall) -> None:
        """Repeat the function's calls of ``ack``, ``reject`` and ``publish``."""
        try:
            if any(index >= len(deliveries) for index, _ in (*reply.settled, *reply.answers)):
                raise BadFrame("a reply names a message outside its call")  # noqa: TRY301
            for _, output in reply.answers:
                check_output(output)
        except BadFrame as error:
            self.link.refuse(error)  # a crash even if the process returns, or the call would loop
            raise ProcessLost(self.link.loop.create_future()) from None
        for index, reason in reply.settled:
            result = SUCCESS if reason is None else Failure.REJECTED
            call.settle(deliveries[index], result, reason or b"")
        for index, output in reply.answers:
            if isinstance(output, Output):
                self._publisher.check(output)
            call.answers.append((deliveries[index], output))

    async def _on_loss(self, lost: MessagesLost) -> None:
        request = LossRequest(lost.name, lost.code, lost.reason)
        reply = await self._ask(request, [], self.cuts.clock.monotonic())
        if reply.raised is not None:
            raise _error(reply.raised)


def _ids(deliveries: list[InlineDelivery]) -> list[str]:
    return [one.id for one in deliveries] or ["on_loss"]


def _error(raised: RaisedError) -> RemoteError:
    name, _, text = raised.said.decode(errors="replace").partition(": ")
    return _error_class(name, raised.meaning)(text, raised.traceback)


@lru_cache(maxsize=100)
def _error_class(name: str, meaning: Action) -> type[RemoteError]:
    """Return a class with the name of the program's class, which logs and reports show."""
    bases = {Action.WAIT: _RemoteOutage, Action.REJECT: _RemoteRejection}
    return type(name, (bases.get(meaning, RemoteError),), {})
