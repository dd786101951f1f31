"""The connection that awaited calls share if they cannot use the program's link.

They need no thread, so an outage leaves asyncio's default executor to the program's own work.
"""

import asyncio
import os
import threading
from collections.abc import AsyncGenerator
from copy import copy
from typing import Final, Self

from broker_ext.attach.link import ProgramLink
from broker_ext.attach.program_side.readers import ConnectLink, refuse_request
from broker_ext.attach.program_side.url import KEEP_S

CHANGES_MAX: Final = 32
"""Further calls wait. So a burst outlasts a slow link, and a cut leaves few calls in doubt."""


class SharedLink:
    """The connection of one event loop. Each call enters this context.

    An idle connection ends KEEP_S after the last call has begun, or with the event loop.
    """

    def __init__(self, connect: ConnectLink) -> None:
        self.owner = asyncio.get_running_loop(), os.getpid()
        self.publish_slots = asyncio.Semaphore(CHANGES_MAX)
        self._connect = connect
        self._link = ProgramLink(refuse_request)
        self._users = 0
        self._used_s = 0.0
        self._connecting = asyncio.Lock()
        self._failure: RuntimeError | None = None
        self._closing: asyncio.TimerHandle | None = None
        self._closer: AsyncGenerator[None] | None = None

    def __enter__(self) -> Self:
        self._users += 1
        return self

    def __exit__(self, *_: object) -> None:
        self._users -= 1
        if not (self._users or self._closing):
            self._closing = self._link.loop.call_at(self._used_s + KEEP_S, self._link.close)

    async def connected(self) -> ProgramLink:
        """Raises as ``ConnectLink`` does. The calls that wait for one attempt share its failure."""
        earlier = self._failure
        async with self._connecting:
            if self._failure is not None and self._failure is not earlier:
                raise copy(self._failure)
            if self._closing is not None:
                for _ in range(3):  # a loop that has not run meanwhile still has to notice an end
                    await asyncio.sleep(0)
                self._closing.cancel()
                self._closing = None
            if not self._link.is_open:
                self._link = ProgramLink(refuse_request)
                try:
                    await self._connect(self._link)
                except RuntimeError as error:
                    self._failure = copy(error)
                    raise
                self._closer = _close_with_the_loop(self._link)
                await anext(self._closer)
            self._used_s = self._link.loop.time()
            return self._link


class ThreadState(threading.local):
    """The link of the event loop that a thread has run last. A pickled copy has none."""

    shared: SharedLink | None = None

    def __reduce__(self) -> tuple[type[Self], tuple[()]]:
        return type(self), ()


async def _close_with_the_loop(link: ProgramLink) -> AsyncGenerator[None]:
    """``asyncio.run`` ends a generator as it ends a task. But no other way to end a loop warns."""
    try:
        yield
    finally:
        link.close()
