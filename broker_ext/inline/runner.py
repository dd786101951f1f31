"""Runs one handler: calls its function for each message, and settles the message.

A message that the function fails on moves to the outbox (``inline.retries``), and newer messages
continue. Many failures in a row slow the handler down (``inline.pause``). Retries never cause such
a pause, because a few bad messages fail again and again.
"""

from __future__ import annotations

import asyncio
import inspect
from typing import Final

from broker_ext.inline.calls import FunctionCaller
from broker_ext.inline.client import RETRY_S, InlineClient
from broker_ext.inline.errors import MessagesLost
from broker_ext.inline.failures import exception_text
from broker_ext.inline.handlers import Handler
from broker_ext.inline.message import InlineMessage, fail, is_retry
from broker_ext.inline.pause import FailurePause
from storage.system.tasks import Tasks

HANG_S: Final = 60.0
"""A call that takes this long is reported. The call is not cancelled, and may still succeed."""
STOP_S: Final = 5.0
"""How long a stop waits for the running calls. Their messages are then delivered again later."""
CANCEL_S: Final = 1.0
"""How long a stop waits for a cancelled function to clean up."""


class HandlerRunner:
    """The tasks of one handler. Call ``start`` after the client has begun to open its session."""

    def __init__(self, handler: Handler, client: InlineClient) -> None:
        assert client.retries is not None, "a handler has a name"
        self.client = client
        self._retries = client.retries
        self._handler = handler
        self._is_async = inspect.iscoroutinefunction(handler.function)
        self._failures = client.sessions.failures
        self._clock = client.sessions.registry.committer.clock
        self._tasks = Tasks()
        self._workers: dict[FunctionCaller, asyncio.Task[None]] = {}
        self._calls: dict[FunctionCaller, float] = {}
        """When each running call began."""
        self._receiving = asyncio.Lock()
        """Lets one worker wait for the next message, so that a message wakes no other worker."""
        self._pause = FailurePause()
        self._last_failure = ""
        """Describes the latest failed call."""
        self._is_failing = False
        """Whether ``look`` has to update the handler's entry in ``problems``."""
        self._is_stopping = False

    def start(self) -> None:
        """Begin to call the function."""
        for _ in range(self._handler.concurrency):
            caller = FunctionCaller(f"handler {self._handler.name}")
            self._workers[caller] = self._tasks.spawn(self._work(caller))

    async def _work(self, caller: FunctionCaller) -> None:
        try:
            while not self._is_stopping:
                try:
                    message = await self._receive()
                except MessagesLost as lost:
                    await self._tell(caller, lost)
                except Exception as error:  # noqa: BLE001 - the store cannot be read
                    self._failures.unreadable(self.client.client_id, error)
                    await asyncio.sleep(RETRY_S)
                else:
                    if message is None:
                        return
                    await self._handle(caller, message)
        finally:
            caller.close()

    async def _receive(self) -> InlineMessage | None:
        if self._handler.concurrency == 1:
            return await self.client.next()
        async with self._receiving:
            return await self.client.next()

    async def _handle(self, caller: FunctionCaller, message: InlineMessage) -> None:
        self._calls[caller] = self._clock.monotonic()
        try:
            error = await caller.call(self._handler.function, message, is_async=self._is_async)
        finally:
            del self._calls[caller]
        if error is None:
            message.ack()
            self._pause.succeeded(message.topic)
            return
        is_kept = fail(message, exception_text(error))
        client_id = self.client.client_id
        self._last_failure = self._failures.call_failed(client_id, message, error, is_kept=is_kept)
        pause_s = 0.0 if is_retry(message) else self._pause.failed(message.topic)
        self._report_failing(is_new=True)
        if pause_s and not self._is_stopping:
            await asyncio.sleep(pause_s)

    def _report_failing(self, *, is_new: bool) -> None:
        sentences = [self._last_failure] if self._last_failure else []
        if self._pause.pause_s:
            sentences.append("After many failures in a row, the handler pauses between messages.")
        self._failures.handler_fails(self.client.client_id, self._retries, sentences, is_new=is_new)
        self._is_failing = True

    async def _tell(self, caller: FunctionCaller, lost: MessagesLost) -> None:
        if (on_loss := self._handler.on_loss) is None:
            return
        self._calls[caller] = self._clock.monotonic()
        try:
            error = await caller.call(on_loss, lost, is_async=inspect.iscoroutinefunction(on_loss))
        finally:
            del self._calls[caller]
        if error is not None:
            self._failures.on_loss_failed(self.client.client_id, error)

    @property
    def is_idle(self) -> bool:
        """Whether no call is running, and no message is due."""
        return not self._calls and self.client.is_drained

    def look(self) -> None:
        """Keep ``problems`` up to date. Called each second."""
        now_s = self._clock.monotonic()
        running_s = now_s - min(self._calls.values(), default=now_s)
        self._failures.hangs(self.client.client_id, running_s if running_s >= HANG_S else 0)
        if self._retries.count:  # also after a restart
            self._report_failing(is_new=False)
        elif self._is_failing:
            if self._retries.exhausted:  # the entry stays for as long as other problems do
                self._report_failing(is_new=False)
            else:
                self._failures.handler_recovered(self.client.client_id)
            self._is_failing = False

    async def stop(self) -> None:
        """Take no further message, and let the running calls finish."""
        self._is_stopping = True
        for caller, task in self._workers.items():
            if caller not in self._calls:
                task.cancel()
        await self._tasks.wait(STOP_S)
        if self._calls:
            self._failures.interrupted(self.client.client_id, STOP_S)
        self._tasks.cancel_nowait()
        await self._tasks.wait(CANCEL_S)
