"""Spreads the TLS handshakes of a reconnecting fleet over the turns of the event loop.

Hundreds of handshakes in one turn would delay every commit and heartbeat, and cause a failover.

The newest client goes first. In order of arrival, a queue that is longer than the clients' timeout
would spend all handshakes on clients that gave up, and their retries would keep it that long.
"""

import asyncio
import socket
from typing import Final

from broker_ext.system.sockets import is_proactor

PER_TURN: Final = 2


class Pacer:
    """Releases PER_TURN callers of ``wait`` in each turn of the event loop."""

    def __init__(self) -> None:
        self._waiting: dict[asyncio.Future[None], None] = {}
        self._next: asyncio.Handle | None = None

    async def wait(self, client: socket.socket, timeout_s: float) -> None:
        """Wait until a client has sent something, and then for its turn.

        A silent client needs no turn, because its handshake takes no CPU yet. The Proactor loop
        cannot tell whether a client is silent, so there every client waits for a turn at once.
        Raises ConnectionAbortedError after the timeout.
        """
        loop = asyncio.get_running_loop()
        turn = loop.create_future()
        can_watch = not is_proactor(loop)

        def readable() -> None:
            loop.remove_reader(client)
            self._enqueue(turn)

        if can_watch:
            loop.add_reader(client, readable)
        else:
            self._enqueue(turn)
        try:
            async with asyncio.timeout(timeout_s):
                await turn
        except TimeoutError:
            raise ConnectionAbortedError("timed out") from None
        finally:
            if can_watch:
                loop.remove_reader(client)
            self._waiting.pop(turn, None)

    def _enqueue(self, turn: asyncio.Future[None]) -> None:
        self._waiting[turn] = None
        self._next = self._next or asyncio.get_running_loop().call_soon(self._release)

    def _release(self) -> None:
        for _ in range(min(PER_TURN, len(self._waiting))):
            turn = self._waiting.popitem()[0]
            if not turn.done():
                turn.set_result(None)
        self._next = asyncio.get_running_loop().call_soon(self._release) if self._waiting else None
