"""Accepts the connections of clients, for every listener.

Rule 1. The broker closes a new connection that takes one of the last SPARE file descriptors. So the
        store, sinks and the control socket still find some.
Rule 2. This is logged once, and again only after QUIET_S without such a connection.
"""

from __future__ import annotations

import asyncio
import logging
import resource
import socket
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeAlias

log = logging.getLogger("amqtt_durable.connection")

SPARE: Final = 128
"""Or a quarter of the limit, if that is less."""
QUIET_S: Final = 60.0
BACKLOG: Final = 4096
"""Clients that may wait to be accepted. asyncio's is 100: if 500 came at once, many of them would
have to try again after a second."""
AT_ONCE: Final = 100
"""Connections accepted in one turn of the event loop."""
AGAIN_S: Final = 1.0

Welcome: TypeAlias = Callable[[socket.socket], Coroutine[Any, Any, None]]
"""Takes the socket of a client. If it raises OSError, the socket is closed."""


async def bind(host: str | None, port: int) -> list[socket.socket]:
    """Bind a port, at every address of the host. host None: at all of this machine. Raises
    OSError."""
    loop = asyncio.get_running_loop()
    server = await loop.create_server(
        asyncio.Protocol, host, port, reuse_address=True, start_serving=False
    )
    try:
        return [one.dup() for one in server.sockets]
    finally:
        server.close()


class Acceptor:
    """Bound sockets that let clients in, until ``close``. amqtt takes it for an
    ``asyncio.Server``."""

    refused_s = -QUIET_S
    """When any acceptor has refused a connection last."""

    def __init__(self, sockets: list[socket.socket], welcome: Welcome) -> None:
        self.sockets = sockets
        self._welcome = welcome
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        for one in sockets:
            one.setblocking(False)
            one.listen(BACKLOG)
            self._open(one)

    def get_loop(self) -> asyncio.AbstractEventLoop:
        return self._loop

    def is_serving(self) -> bool:
        return bool(self.sockets)

    def _open(self, at: socket.socket) -> None:
        if self.sockets:
            self._loop.add_reader(at, self._accept, at)

    def _accept(self, at: socket.socket) -> None:
        for _ in range(AT_ONCE):
            try:
                client, _ = at.accept()
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError as error:
                log.error("no client can be accepted: %s", error)  # noqa: TRY400
                self._loop.remove_reader(at)
                self._loop.call_later(AGAIN_S, self._open, at)
                return
            if has_capacity(client):
                client.setblocking(False)
                task = self._loop.create_task(self._let_in(client))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
            else:
                client.close()

    async def _let_in(self, client: socket.socket) -> None:
        try:
            await self._welcome(client)
        except (OSError, asyncio.CancelledError):  # it has left, or this acceptor is closed
            client.close()

    def close(self) -> None:
        """Let nobody in any more. Idempotent."""
        for one in self.sockets:
            self._loop.remove_reader(one)
            one.close()
        self.sockets = []
        for task in self._tasks:
            task.cancel()

    async def wait_closed(self) -> None:
        await asyncio.gather(*self._tasks, return_exceptions=True)


def has_capacity(client: socket.socket) -> bool:
    """Whether enough file descriptors are left. The system gives out the lowest free one."""
    most, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if most == resource.RLIM_INFINITY or client.fileno() < most - min(SPARE, most // 4):
        return True
    now_s = asyncio.get_running_loop().time()
    if now_s - Acceptor.refused_s >= QUIET_S:
        log.error(
            "no file descriptors are left for more clients (the limit is %d, see `ulimit -n`):"
            " new connections are refused until others end",
            most,
        )
    Acceptor.refused_s = now_s
    return False
