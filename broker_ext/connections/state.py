"""The states of a network connection."""

from enum import Enum, auto


class ConnectionState(Enum):
    """The life of a connection. It may skip states, and never goes back."""

    NEW = auto()
    """No CONNECT has arrived yet."""
    CONNECTING = auto()
    """The CONNECT is being handled."""
    CONNECTED = auto()
    """The client has its session."""
    DRAINING = auto()
    """The socket is gone, but packets that came through it are still being handled."""
    CLOSING = auto()
    """The connection has ended; the socket is not gone yet."""
    CLOSED = auto()
