"""Opens the sockets on which one shard listens.

These are the ports that all shards share, an optional port of the shard's own for a proxy, and a
Unix socket for clients that other shards hand over.
"""

import errno
import socket
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import ClassVar, Final

from broker_ext.config.settings import Settings
from broker_ext.config.validation import BindAddress
from broker_ext.listeners.acceptor import bind
from broker_ext.listeners.handed_over import PassedHandler
from broker_ext.shards.clients.handover import HandoverListener
from broker_ext.shards.clients.shared_ports import PortShare
from broker_ext.shards.directory import shard_directory

SOCKET_NAME: Final = "clients.sock"
PORT_MAX: Final = 65_535


class ShardSockets:
    """Implements ``broker_ext.cluster.host.HostShard``.

    data: this shard's data directory. The other shards' directories have the same parent.
    index: the number of this shard.
    count: the number of shards.
    port_step: the distance between the shards' own ports, or 0 for no such ports.
    """

    inherited: ClassVar[Mapping[BindAddress, Sequence[PortShare]]] = {}
    """The sockets that the supervisor has bound for this process."""

    def __init__(self, data: Path, index: int, count: int, port_step: int) -> None:
        self.index = index
        self.count = count
        self._data = data
        self._port_step = port_step

    @classmethod
    def of(cls, settings: Settings) -> ShardSockets | None:
        """Return the sockets of a broker, or None if the broker is not a shard."""
        shards = settings.shards
        if shards is None or shards.index is None:
            return None
        data = Path(settings.data).expanduser().absolute()
        return cls(data, shards.index, shards.count, shards.port_step)

    async def bind_shared(self, host: str | None, port: int) -> list[socket.socket]:
        """Bind a listener's port together with the other shards. Raises OSError."""
        if shares := self.inherited.get(BindAddress(host or "", port)):
            return [share.open() for share in shares]
        return await bind(host, port, is_shared=True)

    async def bind(self, host: str | None, port: int) -> list[socket.socket]:
        """Bind the shared port and this shard's own port. Raises OSError.

        In a cluster, only the shard's owner binds the own port, so a proxy can find the owner.
        """
        own_port = port + (self.index + 1) * self._port_step
        if own_port > PORT_MAX:
            raise OSError(errno.EINVAL, f"port_step gives shard {self.index} the port {own_port}")
        sockets = await self.bind_shared(host, port)
        if port and self._port_step:
            try:
                sockets += await bind(host, own_port)
            except OSError:
                for one in sockets:
                    one.close()
                raise
        return sockets

    def listen(self, handler: PassedHandler) -> HandoverListener:
        """Listen for clients that other shards hand over. Raises OSError."""
        return HandoverListener(self._data / SOCKET_NAME, handler)

    def path_of(self, index: int) -> Path:
        """Return the path of the Unix socket on which a shard receives clients."""
        return shard_directory(self._data.parent, index) / SOCKET_NAME
