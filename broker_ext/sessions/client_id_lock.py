"""The line in which the CONNECTs for one client id take turns, and their deadlines (P7).

``sessions.connect`` has the rules. A fleet makes a thousand CONNECTs a second, and hardly any of
them waits. So a turn is no generator, and a deadline has no timer of its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Final

from broker_ext.sessions.peer import Peer
from storage.api import UNCLAIMED

TICK_S: Final = 0.5
"""A timer that is later than this was held up by a pause."""


class LockTimeoutError(Exception):
    """The CONNECT before this one took too long."""


@dataclass(slots=True)
class ClientIdLock:
    """Waits for its turn at ``async with``. Raises LockTimeoutError, and what ``check_owner``
    raises.

    locks: for each client id, a future that is done when the last one in its line is.
    user: UNCLAIMED = the broker itself takes the turn.
    check_owner: is awaited with client id and user before a CONNECT waits.
    """

    locks: dict[bytes, asyncio.Future[None]]
    client_id: bytes
    user: bytes
    timeout_s: float
    check_owner: Callable[[bytes, bytes], Awaitable[None]]
    _mine: asyncio.Future[None] = field(init=False)

    async def __aenter__(self) -> None:
        before = self.locks.get(self.client_id)
        self.locks[self.client_id] = self._mine = asyncio.Future()
        if before is not None:
            await self._wait_for(before)

    async def _wait_for(self, before: asyncio.Future[None]) -> None:
        try:
            async with asyncio.timeout(self.timeout_s):
                if self.user != UNCLAIMED:
                    await self.check_owner(self.client_id, self.user)
                await asyncio.wait([before])
        except BaseException as error:
            if self.locks.get(self.client_id) is self._mine and not before.done():
                self.locks[self.client_id] = before  # the next one waits for the same
            else:
                before.add_done_callback(self._done)
            if isinstance(error, TimeoutError):
                raise LockTimeoutError from error
            raise

    async def __aexit__(self, *_: object) -> None:
        self._done()

    def _done(self, _before: object = None) -> None:
        if not self._mine.done():
            self._mine.set_result(None)
        if self.locks.get(self.client_id) is self._mine:
            del self.locks[self.client_id]


class ConnectDeadlines:
    """Calls ``too_late`` for each connection that is not discarded within ``timeout_s``.

    A pause of the process does not count: neither the store nor an older connection could have
    answered in it. It shows as a timer that is late, so the timer runs every TICK_S.
    """

    def __init__(self, timeout_s: float, too_late: Callable[[Peer], None]) -> None:
        self._timeout_s = timeout_s
        self._too_late = too_late
        self._loop = asyncio.get_running_loop()
        self._due_s: dict[Peer, float] = {}
        """The earliest is the first, because all have the same time."""
        self._timer: asyncio.TimerHandle | None = None
        self._tick_s = 0.0
        """When the timer is due. Like ``_due_s``, it is a time without the pauses."""
        self._paused_s = 0.0

    def add(self, connection: Peer) -> None:
        """Start the time of a connection."""
        now_s = self._now_s()
        self._due_s[connection] = now_s + self._timeout_s
        if self._timer is None:
            self._wait(now_s)

    def discard(self, connection: Peer) -> None:
        """Stop the time of a connection, if it still runs."""
        self._due_s.pop(connection, None)
        if not self._due_s and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _now_s(self) -> float:
        now_s = self._loop.time() - self._paused_s
        if self._timer is None or now_s < self._tick_s + TICK_S:
            return now_s
        self._paused_s += now_s - self._tick_s
        return self._tick_s

    def _wait(self, now_s: float) -> None:
        self._tick_s = min(next(iter(self._due_s.values())), now_s + TICK_S)
        self._timer = self._loop.call_at(self._tick_s + self._paused_s, self._expire)

    def _expire(self) -> None:
        now_s = max(self._tick_s, self._now_s())  # a timer may be early by its resolution
        self._timer = None
        late = list(takewhile(lambda one: self._due_s[one] <= now_s, self._due_s))
        for connection in late:
            del self._due_s[connection]
        if self._due_s:
            self._wait(now_s)
        for connection in late:
            self._too_late(connection)
