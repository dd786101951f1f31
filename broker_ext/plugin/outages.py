"""Notices when the whole server behind the HTTP topic plugin is down, and for how long.

A server can also fail for a single topic. Such a failure must end after ``denial_grace``, or the
topic would block its device for ever. So after a failure, the broker repeats a question that the
server has allowed before: the *probe*. If the probe fails too, the server counts as down from its
last consent until RECOVERY_S after the probe. Other denials prove nothing, because a server may
deny a malformed topic even while its database is down. Without a probe, the server counts as down.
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
RECOVERY_S: Final = 60.0
"""A server that the returning fleet overloads allows some requests, and fails for others. Such a
server stays down until no probe has failed for this time, which spans two retries."""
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
        """By topic. The most recently allowed question is first, and failed probes are last."""
        self._probe_lock = asyncio.Lock()
        self._probe_due_s = -inf
        self._worked_s = clock.monotonic()
        """When the server last consented, or answered a probe."""
        self._down_until_s = -inf
        self._downtime_s = 0.0
        """The duration of all outages, up to ``_down_until_s``."""
        self._failures_s: tuple[float, float] | None = None
        """The times of the first and the last failure since the last answer."""
        self._pending = 0
        self._silent_since_s = inf
        """Since when requests have been pending without any answer."""

    async def watch(self, topic: str, request: Request) -> Reply:
        """Send a request about a topic, and note the result."""
        reply = await self._send(request)
        if reply.answer and reply.is_from_server:
            self._worked_s = self._clock.monotonic()
            self._probes[topic] = request
            self._probes.move_to_end(topic, last=False)
            if len(self._probes) > PROBES_MAX:
                self._probes.popitem()
        return reply

    async def downtime(self) -> Downtime:
        """Find out whether the server is down. Call this method after a request has failed."""
        worked_s = self._worked_s
        async with self._probe_lock:  # all waiting clients share one probe
            if self._worked_s == worked_s and self._clock.monotonic() >= self._probe_due_s:
                if await self._answers_probe():
                    self._worked_s = self._clock.monotonic()
                else:
                    self._extend_outage()
        left_s = max(self._down_until_s - self._clock.monotonic(), 0)
        return Downtime(round((self._downtime_s - left_s) * 1000), is_down=left_s > 0)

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

    def _extend_outage(self) -> None:
        now_s, since_s = self._clock.monotonic(), max(self._worked_s, self._down_until_s)
        self._down_until_s = now_s + RECOVERY_S
        self._downtime_s += self._down_until_s - since_s
        self._probe_due_s = now_s + PROBE_PAUSE_S
