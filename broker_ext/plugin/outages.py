"""Notices when the whole server behind the HTTP topic plugin is down, and for how long.

A server can also fail for a single topic. Such a failure must end after ``denial_grace``, or the
topic would block its device for ever. So after a failure, the broker repeats a question that the
server has allowed before: the *probe*. The server is down from its last consent until it answers a
probe or consents again. Other denials prove nothing, because a server may deny a malformed topic
even while its database is down. A server that has allowed nothing yet counts as down.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf
from typing import Final, TypeAlias

from broker_ext.metrics.problems import RECENT_MS, SINGLE_FAILURE_MS
from broker_ext.plugin.http_replies import Reply
from broker_ext.sessions.backoff import Downtime
from storage.system.clock import Clock

PROBES_MAX: Final = 8
"""How many allowed questions are kept, each for a different topic. One of the topics may fail."""
PROBE_PAUSE_S: Final = 1.0
"""The pause after a failed probe, however many clients wait."""
PROBE_TIMEOUT_S: Final = 5.0
HANG_S: Final = 10.0
"""After this time without any answer, a pending request is reported. aiohttp waits five minutes."""
SINGLE_FAILURE_S: Final = 60.0
"""Failures within this time count as a single failure, because the broker repeats its questions."""

Request: TypeAlias = Callable[[], Awaitable[Reply]]


class OutageWatch:
    """Observes the requests to one server."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._probes: OrderedDict[str, Request] = OrderedDict()
        self._probe_lock = asyncio.Lock()
        self._probe_due_s = -inf
        self._worked_s = clock.monotonic()
        """When the server last consented, or answered a probe."""
        self._is_down = False
        self._earlier_outages_s = 0.0
        self._failures_s: tuple[float, float] | None = None
        """The times of the first and the last failure since the last answer."""
        self._pending = 0
        self._silent_since_s = inf
        """Since when requests have been pending without any answer."""

    async def watch(self, topic: str, request: Request) -> Reply:
        """Send a request about a topic, and note the result."""
        reply = await self._send(request)
        if reply.answer and reply.is_from_server:
            self._note_working()
            self._probes[topic] = request
            if len(self._probes) > PROBES_MAX:
                self._probes.popitem(last=False)
        return reply

    async def downtime(self) -> Downtime:
        """Find out whether the server is down. Call this method after a request has failed."""
        worked_s = self._worked_s
        async with self._probe_lock:  # all waiting clients share one probe
            if self._worked_s == worked_s and self._clock.monotonic() >= self._probe_due_s:
                if await self._answers_probe():
                    self._note_working()
                elif self._worked_s == worked_s:
                    self._is_down = True
                    self._probe_due_s = self._clock.monotonic() + PROBE_PAUSE_S
        current_s = self._clock.monotonic() - self._worked_s if self._is_down else 0
        return Downtime(int((self._earlier_outages_s + current_s) * 1000), self._is_down)

    def is_failing(self) -> bool:
        """Whether the server hangs, or has recently failed and not answered since."""
        now_s = self._clock.monotonic()
        if self._pending and now_s >= self._silent_since_s + HANG_S:
            return True
        if self._failures_s is None:
            return False
        first_s, last_s = self._failures_s
        is_single = last_s - first_s < SINGLE_FAILURE_S
        return now_s < last_s + (SINGLE_FAILURE_MS if is_single else RECENT_MS) / 1000

    async def _send(self, request: Request) -> Reply:
        if not self._pending:
            self._silent_since_s = self._clock.monotonic()
        self._pending += 1
        try:
            reply = await request()
        finally:
            self._pending -= 1
        now_s = self._clock.monotonic()
        if not reply.is_undecided:
            self._failures_s, self._silent_since_s = None, now_s
        elif self._failures_s is None or now_s >= self._failures_s[1] + RECENT_MS / 1000:
            self._failures_s = now_s, now_s
        else:
            self._failures_s = self._failures_s[0], now_s
        return reply

    async def _answers_probe(self) -> bool:
        if not self._probes:
            return False
        topic, request = next(iter(self._probes.items()))
        # A subclass may raise an exception about a client that has left.
        with suppress(Exception):
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                if (await self._send(request)).is_from_server:
                    return True
        if topic in self._probes:
            self._probes.move_to_end(topic)
        return False

    def _note_working(self) -> None:
        now_s = self._clock.monotonic()
        if self._is_down:
            self._earlier_outages_s += now_s - self._worked_s
        self._worked_s, self._is_down, self._probe_due_s = now_s, False, -inf
