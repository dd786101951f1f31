"""What a node needs of the amqtt broker that it runs in. ``broker_ext.plugin`` implements it."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import Any, Protocol

from broker_ext.connections.connection import Connection


class HostLifecycle(Protocol):
    """The start and the restart of the broker.

    waiting: the task that waits to take over, if there is one. A shutdown cancels it.
    has_joined: the event that the node sets when it has found an owner.
    """

    waiting: asyncio.Task[Any] | None
    has_joined: asyncio.Event

    def restart(self, *, gracefully: bool) -> None:
        """Become a standby.

        gracefully: the node can still write, so it ends its sessions first.
        """
        ...


class HostListeners(Protocol):
    """The listeners of the broker.

    reference: the Server Reference (HOST or HOST:PORT) for forwarded MQTT 5 clients; "" means none.
    """

    reference: str

    async def take(
        self,
        name: str,
        client: socket.socket,
        came_from: tuple[str, int],
        on_connection: Callable[[Connection], None],
    ) -> None:
        """Serve a forwarded client as one of the listener with this name. Raises OSError."""
        ...
