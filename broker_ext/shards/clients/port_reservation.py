"""Keeps two sharded brokers from listening on the same port.

Shards bind with SO_REUSEPORT, so they would silently share a port and its clients with the shards
of another broker. The supervisor therefore first binds each port without that option, as a test. An
abstract Unix socket, named after the port, excludes other supervisors until the shards listen.
"""

import errno
import socket
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

from broker_ext.config.shards import ShardSettings
from broker_ext.config.validation import BindAddress

PORT_MAX: Final = 65_535


def addresses_of(listeners: Iterable[BindAddress], shards: ShardSettings) -> list[BindAddress]:
    """List the addresses of the listeners, and those that ``port_step`` adds. Raises ValueError."""
    steps = range(shards.count + 1 if shards.port_step else 1)
    found = [
        BindAddress(host, port + step * shards.port_step)
        for host, port in listeners
        for step in steps
    ]
    for address in found:
        if address.port > PORT_MAX:
            raise ValueError(f"shards: port_step leads to {address}, and no port is that high")
        if found.count(address) > 1:
            raise ValueError(f"shards: two listeners would have {address}; see also port_step")
    return found


def reserve(addresses: Iterable[BindAddress]) -> ExitStack:
    """Reserve addresses until the result is closed. Raises OSError, which names the address."""
    with ExitStack() as claims:
        for address in addresses:
            with _naming(address):
                for _, where in _resolved(address):
                    claim = claims.enter_context(socket.socket(socket.AF_UNIX))
                    claim.bind(f"\0amqtt-durable {where[0]} {where[1]}")
            with ExitStack() as probes:
                bound_at(address, probes, is_shared=False)
        return claims.pop_all()


def bound_at(address: BindAddress, held: ExitStack, *, is_shared: bool) -> list[socket.socket]:
    """Bind a socket for each IP address of a host. Closing ``held`` closes the sockets.

    Raises OSError, which names the address.

    is_shared: set SO_REUSEPORT, so that other sockets can bind the same address.
    """
    sockets = []
    with _naming(address):
        for family, where in _resolved(address):
            try:
                one = held.enter_context(socket.socket(family))
                one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, is_shared)
                if family == socket.AF_INET6:
                    one.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                one.bind(where)
            except OSError as error:
                # "all interfaces" does not need every family of addresses
                if address.host or error.errno not in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL):
                    raise
            else:
                sockets.append(one)
    return sockets


@contextmanager
def _naming(address: BindAddress) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise OSError(error.errno, error.strerror, f"cannot listen on {address}") from None


def _resolved(address: BindAddress) -> list[tuple[int, tuple[object, ...]]]:
    found = socket.getaddrinfo(
        address.host or None, address.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )
    return sorted({(family, where) for family, _, _, _, where in found})
