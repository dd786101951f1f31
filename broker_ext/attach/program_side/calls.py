"""Calls a handler's functions, applies ``timeout``, and classifies exceptions."""

import asyncio
import hashlib
import inspect
import logging
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from threading import Thread, get_ident
from typing import Any

from broker_ext.attach.frames import (
    CallReply,
    CallRequest,
    HandlerOffer,
    LossRequest,
    RaisedError,
    unpack_delivery,
)
from broker_ext.config.settings import Settings
from broker_ext.handlers.calls import FunctionCaller
from broker_ext.handlers.declaration import Handler
from broker_ext.handlers.mistakes import CHAIN, NO_STEPS, Steps
from broker_ext.handlers.policy import Action, meaning_of
from broker_ext.inline.call import CallContext, InlineCall
from broker_ext.inline.delivery import SUCCESS, InlineDelivery
from broker_ext.inline.errors import MessagesLost
from broker_ext.inline.failures import exception_text, log_exception, traceback_of
from broker_ext.inline.message import InlineMessage
from broker_ext.inline.outputs import Output
from broker_ext.inline.publish_checks import check_limits
from broker_ext.metrics.log_limits import LoggedSubjects
from broker_ext.routing.errors import LimitReached
from storage.api.outbox import Failure
from storage.system.clock import Clock
from storage.system.timeline import Timeline


def offer_of(handler: Handler) -> HandlerOffer:
    """Return what the broker has to know of a handler."""
    offer = HandlerOffer(
        handler.name,
        sorted(handler.topic_filters),
        handler.retry_delays_ms,
        handler.concurrency,
        handler.timeout_s,
        handler.by_topic,
        handler.batch,
        has_wait_on=bool(handler.wait_on),
        waits_at_limit=meaning_of(LimitReached(""), handler) is Action.WAIT,
    )
    version = hashlib.sha256(repr(offer).encode())
    with suppress(OSError, TypeError):  # the function has no file
        version.update(Path(inspect.getfile(inspect.unwrap(handler.function))).read_bytes())
    offer.version = version.hexdigest()
    return offer


class _Settlements(list[tuple[int, bytes | None]]):
    """The source of one call's deliveries, whose ordinals are their places in the call."""

    def take(self) -> None:
        """Return nothing, because only the broker has further messages."""

    async def add_ready(self, deliveries: list[InlineDelivery], limit: int) -> None:
        """Add nothing."""

    def settle(self, delivery: InlineDelivery, failure: Failure, said: bytes) -> bool:
        self.append((delivery.ordinal, None if failure is SUCCESS else said))
        return True


class ProgramCalls:
    """Calls the functions of one handler. The broker limits how many calls run at a time."""

    def __init__(self, handler: Handler, clock: Clock) -> None:
        self.offer = offer_of(handler)
        self._handler = handler
        self._is_async = inspect.iscoroutinefunction(handler.function)
        self._timeline = Timeline()
        self._idle: list[FunctionCaller] = []
        self._abandoned: set[Thread] = set()
        self._logged = LoggedSubjects(clock.monotonic)
        self._context: CallContext
        self._logs_whole = False

    def use_options(self, settings: Settings) -> None:
        """Take the broker's options. Call this in the event loop, before the first call."""

        def check(output: Output) -> None:
            check_limits(settings, output.message)

        self._context = CallContext(asyncio.get_running_loop(), get_ident(), check)
        self._logs_whole = settings.log_exceptions

    async def call(self, request: CallRequest) -> CallReply:
        """Call the handler's function."""
        self._timeline = request.timeline or self._timeline
        handler, settled, is_replay = self._handler, _Settlements(), request.is_replay
        call = InlineCall(self._context, self._timeline)
        messages = []
        for index, packed in enumerate(request.deliveries):
            delivery = unpack_delivery(settled, packed, index)
            delivery.is_replayed = is_replay
            messages.append(InlineMessage(delivery, call))
        argument = messages if handler.batch else messages[0]
        try:
            raised = await self._run(
                handler.call, argument, self._is_async, handler.timeout_s, request.steps
            )
        finally:
            call.is_running = False
        reply = CallReply(raised, settled.copy())
        if raised is None and call.answers:
            reply.answers = [(one.ordinal, output) for one, output in call.answers]
        call.forget_answers()
        settled.clear()  # each message of the call also leads to this list
        return reply

    async def on_loss(self, request: LossRequest) -> CallReply:
        """Call the handler's ``on_loss``."""
        lost = MessagesLost(request.name, request.code, request.reason)
        if (on_loss := self._handler.on_loss) is None:
            return CallReply(None)
        return CallReply(await self._run(on_loss, lost, inspect.iscoroutinefunction(on_loss), None))

    async def _run(
        self,
        function: Callable[[Any], object],
        argument: object,
        is_async: bool,
        timeout_s: float | None,
        steps: Steps = NO_STEPS,
    ) -> RaisedError | None:
        name, idle = self._handler.name, self._idle
        caller = idle.pop() if idle else FunctionCaller(f"handler {name}", self._abandoned)
        caller.chain.steps = steps
        CHAIN.set(caller.chain)
        try:
            running = caller.call(function, argument, is_async=is_async)
            error = await (caller.within(timeout_s, running) if timeout_s else running)
        except asyncio.CancelledError as cancelled:
            # No failure to log if the connection has ended. But if the function has cancelled its
            # own task, the broker waits for a reply, and logs the failure.
            return self._raised(cancelled)
        finally:
            idle.append(caller)
        if error is None:
            return None
        raised = self._raised(error)
        self._log(error, raised)
        del error  # the traceback can keep this frame (``handlers.calls``)
        return raised

    def _raised(self, error: BaseException) -> RaisedError:
        meaning = meaning_of(error, self._handler)
        return RaisedError(meaning, exception_text(error), traceback_of(error))

    def _log(self, error: BaseException, raised: RaisedError) -> None:
        kind = type(error).__name__
        if not self._logged.may_log(kind):
            return
        log_exception(
            logging.ERROR if raised.meaning is Action.RETRY else logging.WARNING,
            "handler %r has raised %s; the broker's log says what follows, and more errors of this "
            "type are left out for a minute",
            self._handler.name,
            kind,
            error=error,
            is_whole=self._logs_whole,
        )

    def close(self) -> None:
        """Let each thread end after its current call."""
        for caller in self._idle:
            caller.close()
