"""Queues logins in front of a slow login check, so that a returning fleet gets through.

A check that is asked about a whole fleet at once builds a queue of its own, in a thread pool or on
a server. Clients give up and reconnect, until that queue contains only clients that have left. If
logins wait in the broker instead, the broker can skip such clients.

A password file uses a fixed number of threads for this. But the capacity of a plugin is unknown,
and a distant server needs many concurrent calls. So calls are limited only after several calls were
*wasted*: they were slow, and then failed or found their client gone. The limit restarts at one, and
grows with each useful answer, like TCP's congestion window.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from math import inf
from typing import Final, NamedTuple, TypeAlias, TypeVar

from broker_ext.access.rate_limits import NotVerifiedError

log = logging.getLogger("amqtt_durable.access")

T = TypeVar("T")
_Turn: TypeAlias = asyncio.Future[bool]
"""Becomes True when a login's call may begin, or False if the login is skipped."""

SLOW_S: Final = 1.0
"""A shorter call is no sign of overload, however the call ends."""
WASTED_MIN: Final = 3
"""This many wasted calls in a row mean overload. A single client may just have lost its link."""
CROWDED_RATIO: Final = 1.5
"""A call that takes this many times as long as the fastest call has waited inside the check."""
CROWDED_GROWTH: Final = 0.1
"""What the answer of such a call adds to the limit. Any other useful answer adds one."""
HANGING_S: Final = 5.0
"""While logins wait, a call begins at least this often, in case the running calls hang."""
REVIEW_S: Final = 1.0
"""How often departed clients are removed, so that the queue is bounded by the connections."""
REPORT_S: Final = 5.0
"""A queue that empties sooner is not reported."""
CALM_S: Final = 300.0
"""The limit ends after this time without a queue. paho waits up to 120 s before it reconnects."""


class PendingLogin(NamedTuple):
    """A client that is being authenticated.

    is_awaited: returns whether the client still needs an answer.
    report_queue: tells the client's broker how many logins are queued.
    has_hung_up: returns whether the client has left, and only its messages await the answer.
    """

    client_id: bytes
    is_awaited: Callable[[], bool]
    report_queue: Callable[[int], None]
    has_hung_up: Callable[[], bool] = lambda: False


class _CallLimit:
    """How many calls of one check may run at the same time."""

    def __init__(self, calls_max: float) -> None:
        self.calls = self._calls_max = calls_max
        self.was_overloaded = False
        self._wasted = 0
        self._fastest_s = inf

    def answered(self, took_s: float) -> None:
        if took_s >= SLOW_S:  # a quick answer may come from a cache, beside an overloaded server
            self._wasted = 0
        self._fastest_s = min(self._fastest_s, max(took_s, SLOW_S))
        is_crowded = took_s > CROWDED_RATIO * self._fastest_s
        self.calls = min(self.calls + (CROWDED_GROWTH if is_crowded else 1), self._calls_max)

    def wasted(self) -> None:
        self._wasted += 1
        if self._wasted < WASTED_MIN:
            return
        self.calls = 1
        if not self.was_overloaded:
            self.was_overloaded = True
            log.warning("the login check is too slow for its clients, so logins are queued")


class LoginQueue:
    """The running and the waiting logins of one check.

    The newest client goes first, because the oldest client is about to give up. Logins with the
    same client id keep their order, or a stale connection would take over from its successor.
    Clients that have published and left also keep their order, or an old value would arrive last.

    calls_max: the limit on concurrent calls while the check is not overloaded.
    """

    def __init__(self, calls_max: float = inf) -> None:
        self._calls_max = calls_max
        self._limit = _CallLimit(calls_max)
        self._waiting: dict[bytes, dict[_Turn, PendingLogin]] = {}
        """The logins of each client id. The newest client is last."""
        self._running: dict[_Turn, float] = {}
        """When each call that counts against the limit began. The oldest call is first."""
        self._last_call_s = -inf
        self._last_trouble_s = -inf
        self._timer: asyncio.TimerHandle | None = None

    async def ask(self, login: PendingLogin, check: Callable[[], Awaitable[T]]) -> T:
        """Call the check in the login's turn. Raises NotVerifiedError if the login is skipped."""
        loop = asyncio.get_running_loop()
        turn: _Turn = loop.create_future()
        self._add(turn, login, loop.time())
        try:
            if not await turn:
                raise NotVerifiedError
            try:
                answer = await check()
            except Exception:
                self._ended(turn, loop.time(), is_useful=False)
                raise
            self._ended(turn, loop.time(), is_useful=login.is_awaited())
            return answer
        finally:
            self._running.pop(turn, None)
            self._begin_calls(self._limit.calls, loop.time())

    def _add(self, turn: _Turn, login: PendingLogin, now_s: float) -> None:
        if now_s - self._last_trouble_s > CALM_S:
            self._limit = _CallLimit(self._calls_max)
        logins = self._waiting[login.client_id] = self._waiting.pop(login.client_id, {})
        logins[turn] = login
        self._begin_calls(self._limit.calls, now_s)
        if self._waiting and self._timer is None:
            self._timer = turn.get_loop().call_later(REVIEW_S, self._review, now_s)

    def _begin_calls(self, limit: float, now_s: float) -> None:
        while self._waiting and len(self._running) + 1 <= limit:
            turn, login = self._next()
            may_begin = not turn.cancelled() and login.is_awaited()
            if may_begin:
                self._running[turn] = self._last_call_s = now_s
            self._remove(turn, login, may_begin=may_begin)

    def _next(self) -> tuple[_Turn, PendingLogin]:
        newest = next(reversed(self._waiting.values()))
        if all(login.has_hung_up() for login in newest.values()):
            for logins in self._waiting.values():
                if all(login.has_hung_up() for login in logins.values()):
                    return next(iter(logins.items()))
        return next(iter(newest.items()))

    def _remove(self, turn: _Turn, login: PendingLogin, *, may_begin: bool) -> None:
        logins = self._waiting[login.client_id]
        del logins[turn]
        if not logins:
            del self._waiting[login.client_id]
        if not turn.cancelled():
            turn.set_result(may_begin)

    def _ended(self, turn: _Turn, now_s: float, *, is_useful: bool) -> None:
        began_s = self._running.get(turn)
        if began_s is None:
            return  # the end of a hanging call says nothing about the load
        if is_useful:
            self._limit.answered(now_s - began_s)
            if self._limit.calls < inf:
                self._forget_calls(began_s - HANGING_S)
        elif now_s - began_s >= SLOW_S:
            self._last_trouble_s = now_s
            self._limit.wasted()

    def _forget_calls(self, until_s: float) -> None:
        """Stop counting old calls. A much newer call has overtaken these calls, so they hang."""
        while self._running:
            turn, began_s = next(iter(self._running.items()))
            if began_s > until_s:
                return
            del self._running[turn]

    def _review(self, queued_since_s: float) -> None:
        """Remove departed clients, get past hanging calls, and report the queue."""
        loop = asyncio.get_running_loop()
        now_s = self._last_trouble_s = loop.time()
        queued = []
        for turn, login in [one for logins in self._waiting.values() for one in logins.items()]:
            if not turn.cancelled() and login.is_awaited():
                queued.append(login)
            else:
                self._remove(turn, login, may_begin=False)
        if now_s - self._last_call_s >= HANGING_S:
            self._begin_calls(len(self._running) + 1, now_s)
        self._timer = loop.call_later(REVIEW_S, self._review, queued_since_s) if queued else None
        if queued and (self._limit.was_overloaded or now_s - queued_since_s >= REPORT_S):
            queued[-1].report_queue(len(queued))
