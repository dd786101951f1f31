"""Turns an accepted socket into a transport of the event loop."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import Any, cast

from broker_ext.system.proactor import adapted


class AwaitingConnection(asyncio.Protocol):
    """A placeholder protocol until the client has a ``Connection``. It never receives data."""

    def __init__(self, on_transport: Callable[[Any], None]) -> None:
        self._on_transport = on_transport
        self.transport: asyncio.BaseTransport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport
        self._on_transport(transport)


async def open_transport(
    sock: socket.socket, on_transport: Callable[[Any], None]
) -> asyncio.Transport:
    """Return the transport of an accepted socket. Raises OSError.

    on_transport: is called with the transport before any byte is read, and sets its protocol.
        That protocol gets ``connection_lost`` exactly once, even if this call is cancelled.
    """
    loop, awaiting = asyncio.get_running_loop(), AwaitingConnection(on_transport)
    try:
        await loop.connect_accepted_socket(lambda: adapted(awaiting, loop), sock)
    except asyncio.CancelledError:
        # uvloop has closed the transport without telling the protocol, whose next write would
        # raise. asyncio tells the protocol later, so a placeholder takes that second call.
        closed = awaiting.transport
        if closed is not None and (protocol := closed.get_protocol()) is not None:
            closed.set_protocol(asyncio.Protocol())
            protocol.connection_lost(None)
        raise
    return cast("asyncio.Transport", awaiting.transport)
