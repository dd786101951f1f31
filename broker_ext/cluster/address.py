"""Where a node listens for other nodes, and what it announces to them."""

import socket
from collections.abc import Iterable, Iterator
from contextlib import suppress
from ipaddress import ip_address
from urllib.parse import urlsplit


def hosts(configured: str, servers: Iterable[str]) -> tuple[str, str]:
    """Return the host to bind ("" means every interface) and the host to announce.

    configured: the host of ``cluster.address``.
    servers: the URLs of the NATS servers.

    The function resolves names, so it may block. Raises OSError.
    """
    if configured in ("", "0.0.0.0", "::"):  # noqa: S104 - compared, not chosen
        sources = sorted(_sources(servers), key=_is_loopback)
        if not sources:
            raise OSError("there is no route to any NATS server")
        return configured or sources[0], sources[0]
    local = str(socket.getaddrinfo(configured, 0, type=socket.SOCK_STREAM)[0][4][0])
    if _is_loopback(local) and configured not in (local, "localhost"):
        return "", configured  # Debian resolves a host's own name to 127.0.1.1
    return local, local


def _sources(servers: Iterable[str]) -> Iterator[str]:
    """Yield the local addresses from which the servers are reached."""
    for server in servers:
        try:
            found = socket.getaddrinfo(urlsplit(server).hostname, 4222, type=socket.SOCK_DGRAM)
        except OSError:
            continue  # another server may resolve
        for family, kind, protocol, _, address in found:
            with suppress(OSError), socket.socket(family, kind, protocol) as probe:
                probe.connect(address)  # sends nothing
                yield probe.getsockname()[0]


def _is_loopback(address: str) -> bool:
    return ip_address(address).is_loopback
