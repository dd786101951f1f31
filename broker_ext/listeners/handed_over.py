"""Describes a client that one shard has accepted, and hands over to another shard.

The accepting shard has already handled the PROXY header, TLS and WebSocket. The receiving shard
gets plain MQTT, so it needs this description to authenticate the client.

A relayed client arrives through a socket pair. When the client disconnects, the relaying process
closes only its own direction, and waits for the other end. So a fully closed pair means that the
relaying process has died, not the client.
"""

import socket
import ssl
from collections.abc import Callable, Coroutine
from enum import Enum, auto
from typing import Any

import msgspec


class RoutingResult(Enum):
    """The result of peeking at a new socket."""

    AT_HOME = auto()
    HANDED_OVER = auto()
    UNKNOWN = auto()


class HandedOverTls(msgspec.Struct, array_like=True, frozen=True):
    """Stands in for the ``ssl.SSLObject`` of a client whose TLS ends in another process.

    der: the client's verified certificate, or None if the client presented no certificate.
    fields: what ``getpeercert()`` returns, in MessagePack, which takes a tenth of the memory.
    suite: what ``cipher()`` returns.
    protocol: what ``version()`` returns.
    """

    der: bytes | None
    fields: bytes
    suite: tuple[str, str, int] | None
    protocol: str | None

    @classmethod
    def of(cls, peer: ssl.SSLObject) -> HandedOverTls:
        """Describe a connection whose handshake is done."""
        try:
            fields = msgspec.msgpack.encode(peer.getpeercert())
        except ValueError, ssl.SSLError:  # OpenSSL accepts names that Python cannot decode
            fields = msgspec.msgpack.encode({})
        return cls(peer.getpeercert(binary_form=True), fields, peer.cipher(), peer.version())

    def getpeercert(self, binary_form: bool = False) -> dict[str, object] | bytes | None:
        if binary_form:
            return self.der
        fields = msgspec.msgpack.decode(self.fields)
        return fields and {name: _with_tuples(value) for name, value in fields.items()}

    def cipher(self) -> tuple[str, str, int] | None:
        return self.suite

    def version(self) -> str | None:
        return self.protocol


def _with_tuples(value: object) -> object:
    return tuple(map(_with_tuples, value)) if isinstance(value, list) else value


class HandedOverClient(msgspec.Struct, array_like=True, frozen=True):
    """What the accepting shard has found out about a client.

    listener: the name of the listener that the client connected to.
    host: the client's address, from the PROXY header if there is one.
    port: the client's port, likewise.
    version: the MQTT version of its CONNECT: 3, 4 or 5.
    identity: the user in its certificate or PROXY header.
    tls: the TLS details, or None if the listener has no TLS.
    reached_s: when its CONNECT has reached the host (``shards.clients.connect_order``).
    server_name: the host name that it has asked for in the TLS handshake.
    """

    listener: str
    host: str
    port: int
    version: int
    identity: str | None = None
    tls: HandedOverTls | None = None
    reached_s: float = 0.0
    server_name: str | None = None


type PassedHandler = Callable[[socket.socket, HandedOverClient, bytes], Coroutine[Any, Any, None]]
"""Takes over a plain MQTT socket, with the bytes already read.

If the handler raises OSError, the socket is closed.
"""
