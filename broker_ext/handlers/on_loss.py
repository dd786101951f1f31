"""Tells a handler of a 409 or 410, until its ``on_loss`` has returned.

The notice stays on the session's record meanwhile, so the next start repeats the report. But an
``on_loss`` that never succeeds must not stop the handler:

    ``on_loss``                  the next call                         the handler's messages
    raises one of ``wait_on``    within a second, for OUTAGE_MS        wait
    fails otherwise, or longer   after the default delays of retries   continue
    ends the process             as in ``handlers.crashes``            continue
"""

import asyncio
import inspect
from collections.abc import Callable
from typing import Final

from broker_ext.handlers.calls import FunctionCaller
from broker_ext.handlers.crashes import CrashCounts, crash_key
from broker_ext.handlers.declaration import Handler
from broker_ext.handlers.first_error import FirstError
from broker_ext.handlers.monitor import HandlerMonitor
from broker_ext.handlers.policy import Action, HandlerPolicy, Job, meaning_of
from broker_ext.inline.errors import MessagesLost
from broker_ext.inline.notice import ProgramNotice
from storage.api.outbox import DAY_OF_RETRIES_MS
from storage.outbox.schedule import Schedule
from storage.system.clock import Clock

OUTAGE_MS: Final = 30_000
"""How long messages wait for ``on_loss``, which may use a service that the handler does not need.
If the outage also affects the handler's function, the next message goes on waiting."""
DELAYS_MS: Final = DAY_OF_RETRIES_MS
"""The delays after failed reports. The last delay repeats."""


class LossTeller:
    """Calls the ``on_loss`` of one handler. Call ``look`` each second.

    started_ms: since when the function's process has run the handler.
    """

    def __init__(
        self,
        handler: Handler,
        policy: HandlerPolicy,
        monitor: HandlerMonitor,
        crashes: CrashCounts,
        clock: Clock,
        *,
        started_ms: int,
        first_error: FirstError,
    ) -> None:
        self._handler = handler
        self._policy = policy
        self._monitor = monitor
        self._crashes = crashes
        self._clock = clock
        self._started_ms = started_ms
        self._first_error = first_error
        self._crash_key = crash_key(handler.name, "on_loss")
        self._failures = 0
        self._postponed: tuple[int, ProgramNotice] | None = None
        """When to repeat a report, and its notice."""

    async def tell(
        self, lost: MessagesLost, notice: ProgramNotice, caller: FunctionCaller, job: Job
    ) -> None:
        """Report a notice that a worker has taken, with that worker's caller and a new job."""
        count = self._crashes.count(self._crash_key)
        not_before_ms = self._crashes.not_before_ms(count, self._started_ms)
        if (on_loss := self._handler.on_loss) is None:
            notice.clear()
        elif not_before_ms is None:
            self._monitor.on_loss_crashed("is not called again for this loss")
            self._crashes.forget(self._crash_key)
            notice.clear()
        elif not_before_ms > self._clock.now_ms():
            self._monitor.on_loss_crashed("is called again later")
            self._postponed = not_before_ms, notice
        else:
            has_returned = False
            try:
                has_returned = await self._call(on_loss, lost, caller, job)
            finally:  # the program can cancel the worker's task
                self._policy.end_job(job)
                self._conclude(notice, has_returned=has_returned)

    async def _call(
        self,
        on_loss: Callable[[MessagesLost], object],
        lost: MessagesLost,
        caller: FunctionCaller,
        job: Job,
    ) -> bool:
        """Return whether ``on_loss`` has returned. Only a first report waits during an outage."""
        clock, policy = self._clock, self._policy
        until_ms = 0 if self._failures else clock.now_ms() + OUTAGE_MS
        is_async = inspect.iscoroutinefunction(on_loss)
        while True:
            async with self._crashes.watching([self._crash_key]):
                policy.begin_call(job, clock.monotonic())
                error = await caller.call(on_loss, lost, is_async=is_async)
            if error is None:
                return True
            is_outage = meaning_of(error, self._handler) is Action.WAIT
            waits = is_outage and clock.now_ms() < until_ms and not policy.is_stopping
            self._monitor.on_loss_failed(error, waits=waits)
            self._first_error.note(self._handler, error)
            if not waits:
                return False
            await asyncio.sleep(policy.wait_for_outage(job))

    def _conclude(self, notice: ProgramNotice, *, has_returned: bool) -> None:
        if has_returned:
            self._failures = 0
            notice.clear()
        else:
            due_ms = Schedule(DELAYS_MS).due_ms(self._failures, self._clock.now_ms())
            self._postponed = due_ms, notice
            self._failures += 1

    def look(self) -> None:
        """Let a worker take a postponed notice again, if the notice is due."""
        if self._postponed is not None and self._postponed[0] <= self._clock.now_ms():
            self._postponed[1].give_back()
            self._postponed = None
