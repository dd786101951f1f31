"""Runs one handler: calls its function for each message, and does what ``decide`` says."""

from __future__ import annotations

import asyncio
import inspect
from threading import Thread
from typing import Final

from broker_ext.inline.calls import FunctionCaller
from broker_ext.inline.client import RETRY_S, InlineClient
from broker_ext.inline.crashes import CRASHES_MAX, CrashMarks, ProcessEnded, crashes_of
from broker_ext.inline.decision import WAIT_S_MAX, Action, Decision, decide
from broker_ext.inline.errors import MessagesLost
from broker_ext.inline.failures import exception_text
from broker_ext.inline.handlers import Handler
from broker_ext.inline.message import (
    InlineMessage,
    fail,
    has_expired,
    is_retry,
    result_of,
    stored_as,
)
from broker_ext.inline.mistakes import CHAIN
from broker_ext.inline.monitor import HandlerMonitor
from broker_ext.inline.pause import FailurePause
from broker_ext.inline.status import HandlerStatus
from broker_ext.inline.topic_order import TopicOrder
from broker_ext.inline.worker import HandlerWorker
from storage.api.outbox import Failure, Message
from storage.system.tasks import Tasks

STOP_S: Final = 5.0
"""How long a stop waits for the running calls. Their messages are then delivered again later."""
CANCEL_S: Final = 1.0
"""How long a stop waits for a cancelled function to clean up."""
SLOW_S: Final = 1.0
"""An outage often begins with a call that runs into a timeout. So a handler with ``wait_on`` has
its QoS 0 messages stored as soon as a call takes this long."""

_FAILURES: Final = {
    Action.REJECT: Failure.REJECTED,
    Action.RETRY: Failure.UNEXPECTED,
    Action.EXPIRE: Failure.EXPIRED,
}


class HandlerRunner:
    """The tasks of one handler. Call ``start`` after the client has begun to open its session."""

    def __init__(self, handler: Handler, client: InlineClient) -> None:
        assert client.retries is not None, "a handler has a name"
        sessions = client.sessions
        self.client = client
        self._retries = client.retries
        self._handler = handler
        self._is_async = inspect.iscoroutinefunction(handler.function)
        self._failures = sessions.failures
        self._clock = sessions.registry.committer.clock
        abandoned: set[Thread] = set()
        self._workers = [
            HandlerWorker(FunctionCaller(f"handler {handler.name}", abandoned))
            for _ in range(handler.concurrency)
        ]
        self._tasks = Tasks()
        self._task_of: dict[HandlerWorker, asyncio.Task[None]] = {}
        self._receiving = asyncio.Lock()
        """Lets one worker wait for the next message, so that a message wakes no other worker."""
        self._no_outage = asyncio.Event()
        """Is set while no worker repeats a call because of ``wait_on``."""
        self._no_outage.set()
        self._topics = TopicOrder(client.peer.receive_maximum, handler.concurrency)
        self._pause = FailurePause()
        self._marks = CrashMarks(sessions.registry.committer, sessions.suspects)
        self._monitor = HandlerMonitor(handler, client, self._workers, self._pause)
        self._is_stopping = False

    def start(self) -> None:
        """Begin to call the function."""
        for worker in self._workers:
            self._task_of[worker] = self._tasks.spawn(self._work(worker))

    async def _work(self, worker: HandlerWorker) -> None:
        CHAIN.set(worker.caller.chain)
        receive = self.client.next if self._handler.concurrency == 1 else self._receive_in_turn
        handle = self._handle_topic if self._handler.by_topic else self._handle
        try:
            while not self._is_stopping:
                try:
                    message = await receive()
                except MessagesLost as lost:
                    await self._tell(worker, lost)
                except Exception as error:  # noqa: BLE001 - the store cannot be read
                    self._failures.unreadable(self.client.client_id, error)
                    await asyncio.sleep(RETRY_S)
                else:
                    if message is None:
                        return
                    await handle(worker, message)
        finally:
            worker.caller.close()

    async def _receive_in_turn(self) -> InlineMessage | None:
        async with self._receiving:
            await self._topics.has_room.wait()
            await self._no_outage.wait()
            return await self.client.next()

    async def _handle_topic(self, worker: HandlerWorker, first: InlineMessage) -> None:
        topic, message = first.topic, self._topics.admit(first)
        while message is not None and not self._is_stopping:
            if message is not first and has_expired(message, self._clock.now_ms()):
                fail(message, Failure.EXPIRED, b"")
            else:
                await self._handle(worker, message)
            message = self._topics.after(topic)

    async def _handle(self, worker: HandlerWorker, message: InlineMessage) -> None:
        """Call the function until the message is settled or returned, or the handler stops."""
        worker.message = message
        worker.caller.chain.steps = self.client.sessions.feedback.steps_to(self._handler, message)
        try:
            error = await (self._call_watched if message.dup else self._call)(worker, message)
            while error is not None and await self._failed(worker, message, error):
                error = await self._call(worker, message)
            if error is None:
                decide(self._handler, self._pause, message.topic, None)
                message.ack()
            self._monitor.ended(result_of(message))
        finally:
            worker.message = None
            if worker.waited_s or self.client.peer.is_held_up:
                worker.waited_s = 0.0
                self._note_delays()

    async def _call(self, worker: HandlerWorker, message: InlineMessage) -> BaseException | None:
        handler, caller, share = self._handler, worker.caller, self.client.retry_share
        if spends := message.dup and is_retry(message):
            share.begin_retry()
        began_s = worker.began_s = self._clock.monotonic()
        try:
            call = caller.call(handler.function, message, is_async=self._is_async)
            error = await (caller.within(handler.timeout_s, call) if handler.timeout_s else call)
        finally:
            worker.began_s = None
        if spends:
            share.end_retry(self._clock.monotonic() - began_s, has_backlog=self._has_backlog)
        elif error is None and self._retries.count:
            share.earn(self._clock.monotonic() - began_s)
        return error

    async def _call_watched(
        self, worker: HandlerWorker, message: InlineMessage
    ) -> BaseException | None:
        """Make the first call of a redelivery or retry, which may have ended the process before."""
        stored = stored_as(message)
        if stored is None:
            return await self._call(worker, message)
        if crashes_of(stored) >= CRASHES_MAX:
            return ProcessEnded()
        async with self._marks.watching(stored):
            return await self._call(worker, message)

    async def _failed(
        self, worker: HandlerWorker, message: InlineMessage, error: BaseException
    ) -> bool:
        """Act on an exception of the function. Returns whether to repeat the call now."""
        action, delay_s = self._decide(worker, message, error)
        if action in _FAILURES:
            fail(message, _FAILURES[action], exception_text(error))
        self._monitor.raised(message, error, action)
        repeats, stored = action is Action.WAIT, stored_as(message)
        if repeats and isinstance(stored, Message) and crashes_of(stored):
            # While the retry is leased, each further kill in the outage would count against it.
            self._retries.release(stored)
            repeats, delay_s = False, WAIT_S_MAX
        worker.waited_s = delay_s if action is Action.WAIT else 0.0
        if delay_s and not self._is_stopping:
            self._note_delays()
            await asyncio.sleep(delay_s)
        return repeats and not self._is_stopping

    def _decide(
        self, worker: HandlerWorker, message: InlineMessage, error: BaseException
    ) -> Decision:
        return decide(
            self._handler,
            self._pause,
            message.topic,
            error,
            is_retry=is_retry(message),
            is_settled=result_of(message) is not None,
            has_expired=has_expired(message, self._clock.now_ms()),
            waited_s=worker.waited_s,
        )

    def _note_delays(self) -> None:
        """Tell the other parts whether the handler waits, pauses, or has a full retry queue."""
        waits = any(worker.waited_s for worker in self._workers)
        if waits:
            self._no_outage.clear()
        else:
            self._no_outage.set()
        is_held_up = waits or self._pause.pause_s > 0 or self._retries.is_full
        may_be_outage = bool(self._handler.wait_on) and self._monitor.longest_call_s >= SLOW_S
        self.client.peer.hold_up(is_held_up or may_be_outage)
        if is_held_up:
            self.client.retry_share.forfeit()
            self._marks.unmark_ahead()

    async def _tell(self, worker: HandlerWorker, lost: MessagesLost) -> None:
        if (on_loss := self._handler.on_loss) is None:
            return
        is_async = inspect.iscoroutinefunction(on_loss)
        worker.began_s = self._clock.monotonic()
        try:
            error = await worker.caller.call(on_loss, lost, is_async=is_async)
        finally:
            worker.began_s = None
        if error is not None:
            self._failures.on_loss_failed(self.client.client_id, error)

    @property
    def _has_backlog(self) -> bool:
        return self._topics.aside > 0 or self.client.peer.has_backlog

    @property
    def is_idle(self) -> bool:
        """Whether no call is running, and no message is due."""
        is_busy = self._topics.aside or any(worker.is_busy for worker in self._workers)
        return not is_busy and self.client.is_drained

    def status(self) -> HandlerStatus:
        """Return what operators see of the handler."""
        return self._monitor.status()

    def look(self) -> None:
        """Keep ``problems`` up to date. Called each second."""
        self._note_delays()
        self._monitor.look(has_backlog=self._has_backlog)

    async def stop(self) -> None:
        """Take no further message, and let the running calls finish."""
        self._is_stopping = True
        for worker, task in self._task_of.items():
            if worker.began_s is None:
                task.cancel()
        self._marks.unmark_ahead()
        await self._tasks.wait(STOP_S)
        if any(worker.began_s is not None for worker in self._workers):
            self._failures.interrupted(self.client.client_id, STOP_S)
        self._tasks.cancel_nowait()
        await self._tasks.wait(CANCEL_S)
