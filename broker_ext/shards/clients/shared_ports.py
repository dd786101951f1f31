"""The sockets at which all shards of a host accept clients.

Each shard has a socket of its own at a listener's port, and Linux spreads the clients among those
that listen (SO_REUSEPORT), also to that of a shard that hangs. So the supervisor binds the sockets,
and every shard inherits them all: it takes the clients that another one leaves waiting.

A socket outlives its shard, because other processes have it too. Whoever finds that a shard accepts
no more, the shard itself or the supervisor, ends the listening.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from typing import NamedTuple, Self

from broker_ext.config.validation import BindAddress
from broker_ext.listeners.acceptor import SharedSocket, stop_listening
from broker_ext.shards.clients.port_reservation import bound_at


class SharedPorts(NamedTuple):
    """File descriptors, which have the same numbers in the supervisor and in its shards.

    descriptors: for each listener, and each address that its host stands for, one for each shard.
    """

    descriptors: Mapping[BindAddress, Sequence[Sequence[int]]]

    @classmethod
    def bind(cls, listeners: Iterable[BindAddress], count: int, held: ExitStack) -> Self:
        """Bind the sockets of so many shards, until ``held`` is closed. Raises OSError."""
        descriptors = {}
        for listener in listeners:
            by_shard = [bound_at(listener, held, is_shared=True) for _ in range(count)]
            descriptors[listener] = [
                [one.fileno() for one in sockets] for sockets in zip(*by_shard, strict=True)
            ]
        return cls(descriptors)

    @property
    def _groups(self) -> list[Sequence[int]]:
        return [group for groups in self.descriptors.values() for group in groups]

    @property
    def all(self) -> list[int]:
        """What a shard has to inherit."""
        return [descriptor for group in self._groups for descriptor in group]

    def withdraw(self, index: int) -> None:
        """Have no more clients wait for a shard that has ended."""
        for group in self._groups:
            own = socket.socket(fileno=group[index])
            stop_listening(own)
            own.detach()

    def of_shard(self, index: int) -> dict[BindAddress, list[PortShare]]:
        """Take the descriptors over, in the process of a shard."""
        shares: dict[BindAddress, list[PortShare]] = {}
        for listener, groups in self.descriptors.items():
            for group in groups:
                sockets = [socket.socket(fileno=descriptor) for descriptor in group]
                for one in sockets:
                    one.set_inheritable(False)
                    one.setblocking(False)
                shares.setdefault(listener, []).append(PortShare(sockets.pop(index), sockets))
        return shares


class PortShare(NamedTuple):
    """A shard's socket at one address, and those of the other shards."""

    own: socket.socket
    others: Sequence[socket.socket]

    def open(self) -> SharedSocket:
        """Return a socket for an ``Acceptor``, which closes it. Raises OSError."""
        opened = SharedSocket(fileno=os.dup(self.own.fileno()))
        opened.others = self.others
        return opened
