"""Connects to one of the IP addresses of a name, as RFC 8305 suggests.

aiohappyeyeballs needs an event loop, which a blocking call cannot run under gevent or in a loop.
"""

import asyncio
import os
import selectors
import socket
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final

from storage.system.clock import SystemClock
from storage.system.forks import CLOSED_IN_CHILD
from storage.system.threads import in_daemon_thread

NEXT_ADDRESS_S: Final = 0.25
"""How long an IP address may stay silent before the next address is tried too."""

_monotonic: Final = SystemClock().monotonic


class NameDialler:
    """Dials for one host and port. Any thread may call it.

    The address that has answered last is tried first, and one that has then failed is tried last.
    """

    def __init__(self, host: str, port: int) -> None:
        self._name = host, port
        self._ranks: dict[object, float] = {}
        """By socket address: the time of its failure, or the negated time of its answer."""

    def dial(self, timeout_s: float, on_failure: ExitStack) -> socket.socket:
        """Resolve the name again, and return the first connection. Raises OSError.

        on_failure: close this if the connection is of no use, as that to a cluster's standby.
        """
        found = socket.getaddrinfo(*self._name, type=socket.SOCK_STREAM)
        ranks = self._ranks = {row[4]: self._ranks.get(row[4], 0) for row in found}
        found.sort(key=lambda row: ranks[row[4]])
        opened, peer = _race([(row[0], row[4]) for row in found], timeout_s)
        self._ranks[peer] = -_monotonic()
        on_failure.callback(self._put_last, peer)
        return opened

    def _put_last(self, peer: object) -> None:
        self._ranks[peer] = _monotonic()

    async def dial_in_loop(self, timeout_s: float, on_failure: ExitStack) -> socket.socket:
        """Like ``dial``. Only a thread can ask the system's resolver, which may hang."""
        dialling = in_daemon_thread(partial(self.dial, timeout_s, on_failure), "amqtt-durable-dial")
        try:
            await asyncio.wait([dialling])
        except asyncio.CancelledError:
            dialling.add_done_callback(_discard)
            raise
        return dialling.result()


def _discard(dialling: asyncio.Future[socket.socket]) -> None:
    if dialling.exception() is None:
        dialling.result().close()


def _race[Peer: tuple[object, ...]](
    peers: list[tuple[socket.AddressFamily, Peer]], timeout_s: float
) -> tuple[socket.socket, Peer]:
    """Begin the attempts in their order, and return the first connection with its address."""
    until_s, failure = _monotonic() + timeout_s, OSError()
    with ExitStack() as attempts, selectors.DefaultSelector() as silent:
        while peers or silent.get_map():
            if (left_s := until_s - _monotonic()) <= 0:
                raise TimeoutError
            try:
                if peers:
                    family, peer = peers.pop(0)
                    CLOSED_IN_CHILD.add(attempt := attempts.enter_context(socket.socket(family)))
                    attempt.setblocking(False)
                    with suppress(BlockingIOError):
                        attempt.connect(peer)
                    silent.register(attempt, selectors.EVENT_WRITE, (attempt, peer))
                for key, _ in silent.select(min(left_s, NEXT_ADDRESS_S) if peers else left_s):
                    attempt, peer = key.data
                    silent.unregister(attempt)
                    return _connected(attempt, timeout_s), peer
            except OSError as error:
                failure = error
    raise failure


def _connected(attempt: socket.socket, timeout_s: float) -> socket.socket:
    """Return a socket that outlasts the race. Raises the OSError of a failed attempt."""
    if code := attempt.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        raise OSError(code, os.strerror(code))
    attempt.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    CLOSED_IN_CHILD.add(opened := attempt.dup())
    opened.settimeout(timeout_s)
    return opened
