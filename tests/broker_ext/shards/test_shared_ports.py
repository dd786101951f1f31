"""The listening sockets that the supervisor binds for shards, which ``Acceptor`` objects play.

Each shard has its own socket on the common port, and the kernel spreads connections over these
sockets. A shard also inherits the other shards' sockets, so it can accept clients that wait there.
"""

import asyncio
import os
import socket
from contextlib import ExitStack

import pytest

from broker_ext.config.validation import BindAddress
from broker_ext.listeners.acceptor import Acceptor
from broker_ext.shards.clients.shared_ports import SharedPorts
from tests.support.ports import HOST, free_port
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

CLIENTS = 40
"""Enough clients that the kernel gives some to each socket."""


class Host:
    def __init__(self, exit_stack):
        self.exit_stack = exit_stack
        self.address = BindAddress(HOST, free_port())
        self.ports = SharedPorts.bind([self.address], 2, exit_stack)

    def sockets_of(self, index):
        """Return a shard's sockets, duplicated as if a child process had inherited them."""
        (group,) = self.ports.descriptors[self.address]
        inherited = SharedPorts({self.address: [list(map(os.dup, group))]})
        (share,) = inherited.of_shard(index)[self.address]
        for one in (share.own, *share.others):
            self.exit_stack.enter_context(one)
        return [
            self.exit_stack.enter_context(share.open())
        ]  # a duplicate of the shard's own socket

    def connect(self):
        self.exit_stack.enter_context(socket.create_connection(self.address))


@pytest.fixture
def host():
    with ExitStack() as exit_stack:
        yield Host(exit_stack)


async def test_a_shard_accepts_the_connections_of_a_hung_shard(host):
    taken = []

    async def take(client):
        taken.append(host.exit_stack.enter_context(client))

    host.sockets_of(1)[0].listen(CLIENTS)  # and never accepts
    acceptor = Acceptor(host.sockets_of(0), take)
    for _ in range(CLIENTS):
        host.connect()
    await until(lambda: len(taken) == CLIENTS, timeout_s=60)
    acceptor.close()


async def test_the_socket_of_a_stopped_shard_refuses_connections_until_it_listens_again(host):
    def must_refuse():
        with pytest.raises(ConnectionRefusedError):
            host.connect()

    must_refuse()
    Acceptor(host.sockets_of(0), asyncio.sleep).close()
    must_refuse()
    host.sockets_of(0)[0].listen()
    host.connect()
    host.ports.withdraw(0)
    must_refuse()
