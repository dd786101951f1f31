"""A shutdown cancels the tasks that are accepting clients."""

import asyncio
import socket

import pytest

from broker_ext.connections.reading import Sockets
from broker_ext.listeners.accepted import open_transport
from tests.support.clock import ManualClock


async def test_a_cancellation_calls_connection_lost_once():
    losses = []

    class Client(asyncio.Protocol):
        def connection_lost(self, exc):
            losses.append(exc)

    def on_transport(transport):
        transport.set_protocol(Client())
        opening.cancel()

    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.setblocking(False)
        opening = asyncio.ensure_future(open_transport(Sockets(ManualClock()), ours, on_transport))
        with pytest.raises(asyncio.CancelledError):
            await opening
        assert await asyncio.get_running_loop().sock_recv(theirs, 1) == b""
    assert losses == [None]
