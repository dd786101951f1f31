"""Turns an accepted socket into a transport of the event loop."""

import asyncio
import socket
from collections.abc import Callable
from typing import Any, cast

from broker_ext.connections.reading import FairSocket, Sockets


class AwaitingConnection(asyncio.Protocol):
    """A placeholder protocol until the client has a ``Connection``. It never receives data."""

    def __init__(self, on_transport: Callable[[Any], None]) -> None:
        self._on_transport = on_transport
        self.transport: FairSocket | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("FairSocket", transport)
        self._on_transport(transport)


async def open_transport(
    sockets: Sockets, sock: socket.socket, on_transport: Callable[[Any], None]
) -> FairSocket:
    """Return the transport of an accepted socket. Raises OSError.

    on_transport: is called with the transport before any byte is read, and sets its protocol.
        That protocol gets ``connection_lost`` exactly once, even if this call is cancelled.
    """
    loop, awaiting = asyncio.get_running_loop(), AwaitingConnection(on_transport)
    try:
        await loop.connect_accepted_socket(lambda: sockets.wrap(awaiting), sock)
    except asyncio.CancelledError:
        # uvloop has closed the transport without telling the protocol, whose next write would
        # raise. asyncio tells the protocol later, and that second call is ignored.
        if awaiting.transport is not None:
            awaiting.transport.connection_lost(None)
        raise
    assert awaiting.transport is not None
    return awaiting.transport
