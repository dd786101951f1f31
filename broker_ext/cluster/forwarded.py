"""The owner's end of the tunnels: hands the clients of standbys to the listeners.

A *tunnel* is one connection that carries the bytes of all clients that have connected to a standby.
"""

import asyncio
import socket
from collections.abc import Callable

from broker_ext.cluster.host import HostListeners, ServedClient
from broker_ext.cluster.tunnel import Origin, Tunnel
from broker_ext.listeners.acceptor import has_capacity
from broker_ext.listeners.handed_over import HandedOverClient
from broker_ext.sessions.peer import NODE_LOST
from storage.system.tasks import Tasks


async def serve_tunnel(
    listeners: HostListeners, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    """Serve the clients that one standby forwards, until the tunnel ends.

    Each client gets a socket pair, so a listener can treat it like a direct client. If the standby
    is lost, the wills of its clients are delayed, as after a crash.
    """
    handshakes = Tasks()

    async def take(
        origin: Origin | HandedOverClient, client: socket.socket, made: list[ServedClient]
    ) -> None:
        try:
            if isinstance(origin, HandedOverClient):  # the closed pair signals a lost standby
                await listeners.take_passed(client, origin, b"")
            else:
                came_from = origin.host, origin.port
                await listeners.take(origin.listener, client, came_from, made.append)
        except OSError, asyncio.CancelledError:  # refused, or client or standby have left
            client.close()

    def accept(origin: Origin | HandedOverClient) -> tuple[socket.socket, Callable[[], None]]:
        ours, client = socket.socketpair()
        made: list[ServedClient] = []
        if has_capacity(client):
            client.setblocking(False)
            handshakes.spawn(take(origin, client, made))
        else:
            client.close()

        def lost() -> None:
            for connection in made:
                connection.finish(NODE_LOST)

        return ours, lost

    try:
        await Tunnel(reader, writer, accept).run()
    finally:
        await handshakes.cancel()
