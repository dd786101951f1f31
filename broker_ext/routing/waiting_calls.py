"""The host program's calls that wait until a message is stored.

A broker can stop without its last commit, because its disk fails or another node has taken over.
A network client notices that its connection closes. A call inside the process has no connection,
and would wait for ever.
"""

import asyncio
from collections.abc import Awaitable


class StoppedBeforeCommit(RuntimeError):
    """The broker stopped during a call. The message may or may not have been stored."""


class WaitingCalls:
    """Lets a stopping broker interrupt the calls that still wait."""

    def __init__(self) -> None:
        self._timeouts: set[asyncio.Timeout] = set()

    async def wait[Result](self, storing: Awaitable[Result]) -> Result:
        """Await ``storing``. Raises StoppedBeforeCommit if ``interrupt`` is called first."""
        timeout = asyncio.timeout(None)
        try:
            async with timeout:
                self._timeouts.add(timeout)
                return await storing
        except TimeoutError:
            if not timeout.expired():
                raise
            raise StoppedBeforeCommit(
                "the broker has stopped, and may not have stored the message"
            ) from None
        finally:
            self._timeouts.discard(timeout)

    def interrupt(self) -> None:
        """End the waiting calls, because no further commit will complete."""
        while self._timeouts:
            self._timeouts.pop().reschedule(0)
