"""Serializes the CONNECTs of each client id, and limits how long a CONNECT may take (P7).

Two concurrent CONNECTs must not load or delete the same session. ``ClientIdLock`` lets them proceed
one at a time, in order, and ``ConnectDeadlines`` refuses CONNECTs that take too long.

A fleet sends a thousand CONNECTs per second, and hardly any has to wait. To keep that case cheap,
the lock is a class instead of a generator, and all deadlines share one timer.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Final

from broker_ext.sessions.peer import Peer
from storage.api import UNCLAIMED

TICK_S: Final = 0.5
"""The timer's interval. A timer that is late by this much shows that the process was paused."""


class LockTimeoutError(Exception):
    """An earlier holder of the client id's lock took too long."""


@dataclass(slots=True)
class ClientIdLock:
    """Holds the lock of one client id for the duration of an ``async with`` block.

    Entering raises LockTimeoutError, or any error of ``check_owner``.

    locks: for each locked client id, a future that completes when the last waiter has finished.
    user: the user of the CONNECT, or UNCLAIMED if the broker itself needs the lock.
    check_owner: called before waiting, so that another user's CONNECT is refused immediately (P14).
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
            # Later CONNECTs must still wait for the earlier holder, which may be loading the
            # session.
            if self.locks.get(self.client_id) is self._mine and not before.done():
                self.locks[self.client_id] = before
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

    Time during which the process is paused does not count, because neither the store nor an older
    connection could answer then. A late timer reveals a pause, so the timer runs every TICK_S.
    """

    def __init__(self, timeout_s: float, too_late: Callable[[Peer], None]) -> None:
        self._timeout_s = timeout_s
        self._too_late = too_late
        self._loop = asyncio.get_running_loop()
        self._due_s: dict[Peer, float] = {}
        """The deadlines, earliest first, because all connections have the same timeout."""
        self._timer: asyncio.TimerHandle | None = None
        self._tick_s = 0.0
        """When the timer is due. As in ``_due_s``, the time excludes pauses."""
        self._paused_s = 0.0

    def add(self, connection: Peer) -> None:
        """Start the timeout of a connection."""
        now_s = self._now_s()
        self._due_s[connection] = now_s + self._timeout_s
        if self._timer is None:
            self._wait(now_s)

    def discard(self, connection: Peer) -> None:
        """Cancel the timeout of a connection, if it is still running."""
        self._due_s.pop(connection, None)
        if not self._due_s and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _now_s(self) -> float:
        """Return the event loop's time, minus all detected pauses."""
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
