"""Limits the memory that clients can use before they are authenticated.

All such clients together may have sent at most BYTES_MAX. Beyond that, the broker closes the
connection that has waited longest. A legitimate CONNECT arrives within a moment, so an attacker
would have to send BYTES_MAX within that moment to displace it.

A disconnected client also counts here while its last packets are handled. Such clients have no
socket, so nothing else limits their number.
"""

from typing import Final, Protocol

BYTES_MAX: Final = 64 << 20
"""200,000 ordinary CONNECTs at once, or 500 as large as ``max_connect_bytes`` allows."""


class Unauthenticated(Protocol):
    """A connection, or a client that is on its way to another shard."""

    def give_way(self) -> None:
        """Close the connection, because its memory is needed."""
        ...


class UnauthenticatedConnections:
    """The unauthenticated connections of one broker, and how many bytes each has sent."""

    __slots__ = ("_bytes", "_received")

    def __init__(self) -> None:
        self._received: dict[Unauthenticated, int] = {}  # the oldest is the first
        self._bytes = 0

    def received(self, connection: Unauthenticated, size: int) -> None:
        """Count bytes from a client. This may close any connection, including ``connection``."""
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
