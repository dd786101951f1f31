"""The interfaces through which a node uses its broker. ``broker_ext.plugin`` provides them."""

import asyncio
import socket
from collections.abc import Callable
from typing import Any, Protocol

from broker_ext.listeners.handed_over import HandedOverClient, PassedHandler
from broker_ext.sessions.peer import CloseReason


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


class ServedClient(Protocol):
    """The connection of a forwarded client, or its relay to another shard."""

    def finish(self, close_reason: CloseReason) -> None:
        """Disconnect the client."""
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
        on_connection: Callable[[ServedClient], None],
    ) -> None:
        """Serve a forwarded client as if the named listener had accepted it. Raises OSError."""
        ...

    async def take_passed(
        self, sock: socket.socket, client: HandedOverClient, first: bytes
    ) -> None:
        """Serve a client that another shard has accepted. Raises OSError."""
        ...


class ClientSource(Protocol):
    """Accepts clients until it is closed."""

    def close(self) -> None: ...
    async def wait_closed(self) -> None: ...


class HostShard(Protocol):
    """The sockets of a node that is one of the shards of its host."""

    async def bind_shared(self, host: str | None, port: int) -> list[socket.socket]:
        """Bind a listener's port together with the other shards. Raises OSError."""
        ...

    def listen(self, handler: PassedHandler) -> ClientSource:
        """Listen for clients that other shards hand over. Raises OSError."""
        ...
