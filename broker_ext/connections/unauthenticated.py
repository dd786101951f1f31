"""The memory that clients use before they are accepted.

Rule. The broker keeps the bytes that a client sends before it is accepted, for all clients together
      BYTES_MAX at most. Beyond that it ends the connection that has waited longest. An honest
      CONNECT arrives within a moment, so only a flood of BYTES_MAX in that moment could hit one.

A client that has hung up counts here, too, while its last packets are handled: it has no socket, so
nothing else limits how many there are.
"""

from __future__ import annotations

from typing import Final, Protocol

BYTES_MAX: Final = 64 << 20
"""200,000 ordinary CONNECTs at once, or 500 as large as ``max_connect_bytes`` allows."""


class Unauthenticated(Protocol):
    """A connection, or a client that is on its way to another shard."""

    def give_way(self) -> None:
        """End, because the memory is needed."""
        ...


class UnauthenticatedConnections:
    """The unauthenticated connections of one broker, and how many bytes each has sent."""

    __slots__ = ("_bytes", "_received")

    def __init__(self) -> None:
        self._received: dict[Unauthenticated, int] = {}  # the oldest is the first
        self._bytes = 0

    def received(self, connection: Unauthenticated, size: int) -> None:
        """Count bytes of a client. This may end any connection, also that of this client."""
        received = self._received
        received[connection] = received.get(connection, 0) + size
        self._bytes += size
        while self._bytes > BYTES_MAX:
            oldest = next(iter(received))
            self.forget(oldest)
            oldest.give_way()

    def forget(self, connection: Unauthenticated) -> None:
        """Stop counting a client that is accepted, or has left."""
        self._bytes -= self._received.pop(connection, 0)
