"""Listening sockets that all shards of a host share, so that a hung shard blocks no client.

Each shard has its own socket on a listener's port. Linux distributes new connections among these
sockets (SO_REUSEPORT), even if a socket's shard hangs. So the supervisor binds the sockets, and
every shard inherits all of them. A shard can then accept connections that another shard leaves
waiting.

A socket stays open when its shard exits, because other processes hold it too. So the shard or the
supervisor must explicitly stop the socket from listening.
"""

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

    descriptors: indexed by listener, then by the listener's IP address, and then by shard.
    """

    descriptors: Mapping[BindAddress, Sequence[Sequence[int]]]

    @classmethod
    def bind(cls, listeners: Iterable[BindAddress], count: int, held: ExitStack) -> Self:
        """Bind sockets for ``count`` shards. Closing ``held`` closes them. Raises OSError."""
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
        """All descriptors, which every shard must inherit."""
        return [descriptor for group in self._groups for descriptor in group]

    def withdraw(self, index: int) -> None:
        """Stop listening on the sockets of a shard that has exited."""
        for group in self._groups:
            own = socket.socket(fileno=group[index])
            stop_listening(own)
            own.detach()

    def of_shard(self, index: int) -> dict[BindAddress, list[PortShare]]:
        """Wrap the inherited descriptors in sockets. Call this in the shard's process."""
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
