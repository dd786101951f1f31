"""Routes each accepted client to its *home*, the shard that its client id hashes to.

The kernel gives a new connection to any shard. That shard reads the client id, and then:

- Serves the client, if this shard is the home, the id is empty or the CONNECT is malformed.
- Hands a plain TCP socket over to the home, which then talks to the client directly.
- Keeps a TLS or WebSocket connection, and hands over the other end of a ``Relay``.

Until its id arrives, a client has the timeout and memory limit of an unauthenticated connection.
The client counts towards ``max_connections`` only at its home.
"""

import asyncio
import logging
import os
import socket
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, cast

from broker_ext.connections.connection import Connection
from broker_ext.connections.connection_set import ConnectionSet
from broker_ext.connections.transport import Transport
from broker_ext.listeners.acceptor import Acceptor, SocketHandler, has_capacity
from broker_ext.listeners.handed_over import HandedOverClient, PassedHandler, RoutingResult
from broker_ext.shards.clients.client_id import ConnectHead, read_head
from broker_ext.shards.clients.handover import HandoverListener, HomeLink, handle_passed
from broker_ext.shards.clients.relay import Relay
from broker_ext.shards.clients.sockets import ShardSockets
from broker_ext.wire import Reason
from broker_ext.wire.home import home_of
from storage.system.tasks import Tasks

PEEK_BYTES: Final = 1024
STOP_S: Final = 1.0
"""How long relays continue during a stop, to forward the last packets of stopping homes."""
POLL_S: Final = 0.01

log = logging.getLogger("amqtt_durable.connection")


class AcceptedSocket(NamedTuple):
    """What a listener knows about a client that it has accepted.

    peername: the client's address, for logging.
    describe: returns the description for the home shard, given the client's MQTT version.
    admit: creates the client's connection on this shard, given the transport.
    on_relay: is called if the client is relayed.
    is_plain: the connection uses neither TLS nor WebSocket.
    """

    peername: str
    describe: Callable[[int], HandedOverClient]
    admit: Callable[[Transport], Connection]
    on_relay: Callable[[Relay], None] | None
    is_plain: bool


class ClientRouter:
    """Sends the clients that this shard accepts to their home shards.

    sockets: where this shard and the others listen.
    connection_set: the connections of this shard.
    refuse: answers a client whose home cannot be reached.
    """

    def __init__(
        self, sockets: ShardSockets, connection_set: ConnectionSet, refuse: PassedHandler
    ) -> None:
        settings = connection_set.registry.settings
        self.sockets = sockets
        self.connection_set = connection_set
        self.connect_bytes_max = min(settings.max_connect_bytes, settings.max_packet_bytes)
        self.timeout_s = settings.connect_timeout_s
        self._opened = asyncio.Event()
        self.unknown: set[UnroutedClient] = set()
        """The clients whose ids have not come yet."""
        self._refuse = refuse
        self._refusals = Tasks()
        self._relays: set[Relay] = set()
        self._links: dict[int, HomeLink] = {}
        self._listener: HandoverListener | None = None

    def open(self, serve: PassedHandler) -> None:
        """Start exchanging clients with the other shards. Raises OSError."""
        sockets = self.sockets
        self._listener = sockets.listen(serve)
        self._links = {
            index: HomeLink(sockets.path_of(index), self.timeout_s, self._start_refusal)
            for index in range(sockets.count)
            if index != sockets.index
        }
        self._opened.set()

    def acceptor(self, sockets: list[socket.socket], handler: SocketHandler) -> Acceptor:
        """Return the acceptor for a listener's sockets. Closing the acceptor closes this router."""
        return ShardAcceptor(sockets, handler, self)

    def _start_refusal(self, sock: socket.socket, client: HandedOverClient, first: bytes) -> None:
        self._refusals.spawn(handle_passed(self._refuse, sock, client, first))

    def _link_for(self, head: ConnectHead) -> HomeLink | None:
        """Return the link to a client's home, or None if this shard answers the client."""
        if not head.client_id:
            return None
        return self._links.get(home_of(head.client_id, self.sockets.count))

    async def look_at(
        self, sock: socket.socket, describe: Callable[[int], HandedOverClient], *, is_plain: bool
    ) -> RoutingResult:
        """Peek at a plain socket, and hand it over if its client id belongs to another shard.

        When a fleet reconnects, nearly every CONNECT has arrived before its socket is accepted.
        This shortcut avoids creating a transport for those clients. Raises OSError.

        describe, is_plain: see ``AcceptedSocket``.
        """
        await self._opened.wait()
        if not is_plain:
            return RoutingResult.UNKNOWN
        try:
            head = read_head(sock.recv(PEEK_BYTES, socket.MSG_PEEK), self.connect_bytes_max)
        except BlockingIOError:
            head = None
        if head is None:
            return RoutingResult.UNKNOWN
        link = self._link_for(head)
        if link is None:
            return RoutingResult.AT_HOME
        link.hand_over(sock, describe(head.version), b"")
        return RoutingResult.HANDED_OVER

    def route_later(
        self,
        peername: str,
        describe: Callable[[int], HandedOverClient],
        admit: Callable[[Transport], Connection],
        on_relay: Callable[[Relay], None] | None,
        *,
        is_plain: bool,
    ) -> Callable[[Transport], UnroutedClient]:
        """Return the protocol factory for a client whose id ``look_at`` could not read.

        The arguments are the fields of ``AcceptedSocket``.
        """
        accepted = AcceptedSocket(peername, describe, admit, on_relay, is_plain)
        return partial(UnroutedClient, self, accepted)

    def direct(
        self, transport: Transport, accepted: AcceptedSocket, head: ConnectHead, first: bytes
    ) -> Connection | Relay | None:
        """Route a client whose id is known. Returns its new protocol, or None after a handover.

        first: everything that the client has sent so far.
        """
        link = self._link_for(head)
        if link is None:
            return accepted.admit(transport)
        try:
            if not accepted.is_plain:
                return self._relay(link, transport, accepted, head)
            client = accepted.describe(head.version)  # while the transport has its socket
            sock = _take_socket(cast("asyncio.Transport", transport))
        except OSError:  # no file descriptor is free
            connection = accepted.admit(transport)
            connection.refuse_with = Reason.SERVER_UNAVAILABLE
            return connection
        link.hand_over(sock, client, first)
        return None

    def _relay(
        self, link: HomeLink, transport: Transport, accepted: AcceptedSocket, head: ConnectHead
    ) -> Relay:
        """Create a relay, and hand the other end of its pair to the home. Raises OSError."""
        ours, theirs = socket.socketpair()
        if not has_capacity(theirs):
            ours.close()
            theirs.close()
            raise ConnectionError("no file descriptors are left")
        ours.setblocking(False)
        theirs.setblocking(False)
        relay = Relay(self.connection_set, transport, accepted.peername, ours, self._relays.discard)
        self._relays.add(relay)
        if accepted.on_relay is not None:
            accepted.on_relay(relay)
        link.hand_over(theirs, accepted.describe(head.version), b"")
        return relay

    def close(self) -> None:
        """Stop exchanging clients, and disconnect the unrouted clients. Idempotent."""
        if self._listener is not None:
            self._listener.close()
        links, self._links = self._links, {}
        for link in links.values():
            link.close()
        for arrival in list(self.unknown):
            arrival.give_way()

    async def wait_closed(self) -> None:
        """End the relays, after ``close``."""
        for _ in range(int(STOP_S / POLL_S)):
            if not self._relays:
                break
            await asyncio.sleep(POLL_S)
        for relay in list(self._relays):
            relay.give_way()
        await self._refusals.cancel()
        if self._listener is not None:
            await self._listener.wait_closed()


class ShardAcceptor(Acceptor):
    """The acceptor of a shard's listener. The relays end when amqtt closes it."""

    def __init__(
        self, sockets: list[socket.socket], handler: SocketHandler, client_router: ClientRouter
    ) -> None:
        super().__init__(sockets, handler)
        self._client_router = client_router

    async def wait_closed(self) -> None:
        await super().wait_closed()
        self._client_router.close()
        await self._client_router.wait_closed()


def _take_socket(transport: asyncio.Transport) -> socket.socket:
    """Close a transport, and return a duplicate of its still open socket. Raises OSError."""
    sock = socket.socket(fileno=os.dup(transport.get_extra_info("socket").fileno()))
    sock.setblocking(False)
    transport.abort()
    return sock


class UnroutedClient(asyncio.Protocol):
    """Buffers a client's bytes until the client id has arrived, and then routes the client.

    transport: must have ``set_protocol``, as the TCP, TLS and WebSocket transports do.
    """

    __slots__ = (
        "_accepted",
        "_client_router",
        "_data",
        "_timer",
        "_transport",
        "congested",
        "connection_set",
        "peername",
    )

    def __init__(
        self, client_router: ClientRouter, accepted: AcceptedSocket, transport: Transport
    ) -> None:
        self.connection_set = client_router.connection_set
        self.peername = accepted.peername
        self.congested = False
        self._client_router = client_router
        self._accepted = accepted
        self._transport = transport
        self._data: bytearray | None = bytearray()
        """The received bytes, or None once the client is routed or disconnected."""
        self._timer = self.connection_set.loop.call_later(client_router.timeout_s, self._timed_out)
        client_router.unknown.add(self)

    def data_received(self, data: bytes) -> None:
        if self._data is None:
            return
        self._data += data
        head = read_head(self._data, self._client_router.connect_bytes_max)
        if head is None:
            self.count_unauthenticated(len(data))
            return
        first = bytes(self._data)
        self._end()
        successor = self._client_router.direct(self._transport, self._accepted, head, first)
        if successor is not None:
            cast("asyncio.Transport", self._transport).set_protocol(successor)
            if self.congested:
                successor.pause_writing()
            successor.data_received(first)

    def count_unauthenticated(self, size: int) -> None:
        """Count bytes against the memory limit for unauthenticated clients."""
        if self._data is not None:
            self.connection_set.unauthenticated.received(self, size)

    def pause_writing(self) -> None:
        self.congested = True

    def resume_writing(self) -> None:
        self.congested = False

    def eof_received(self) -> bool:
        return False

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self._end()

    def _timed_out(self) -> None:
        self.connection_set.events.add("connect_timeout", address=self.peername)
        self.give_way()

    def give_way(self) -> None:
        """Disconnect the client."""
        self._end()
        self._transport.abort()

    def _end(self) -> None:
        self._data = None
        self._timer.cancel()
        self._client_router.unknown.discard(self)
        self.connection_set.unauthenticated.forget(self)
