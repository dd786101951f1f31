"""The PROXY protocol, versions 1 and 2: a load balancer names the client behind a connection.

Source: HAProxy's doc/proxy-protocol.txt. Version 1 is a line of text. Version 2, big-endian:

    signature 12 | version, command 1 | family, transport 1 | length of the rest 2 |
    source address | destination address | source port 2 | destination port 2 |
    any number of: type 1 | length 2 | value

The value of the type SSL is: flags 1 | result of the verification 4 | more such fields.
"""

import asyncio
import re
import socket
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Final, NamedTuple

SIGNATURE: Final = b"\r\n\r\n\0\r\nQUIT\n"
V1_BYTES_MAX: Final = 107
V2_BYTES_MAX: Final = 8192
"""The format allows 64 KiB. This is enough for a header that carries a certificate."""

_V1_START: Final = b"PROXY "
_V1: Final = re.compile(rb"PROXY TCP([46]) ([0-9a-fA-F:.]+) [0-9a-fA-F:.]+ (\d{1,5}) \d{1,5}\r\n")
_V2_FIXED_BYTES: Final = 16
_LOCAL: Final = 0x20
_PROXY: Final = 0x21
_ADDRESS_BYTES: Final = {0x00: 0, 0x11: 12, 0x21: 36, 0x31: 216}
"""Unspecified, TCP over IPv4, TCP over IPv6, Unix stream -> size of addresses and ports."""
_SSL: Final = 0x20
_SSL_COMMON_NAME: Final = 0x22
_SENT_CERTIFICATE: Final = 0x02 | 0x04
"""The client sent a certificate on this connection, or earlier in its TLS session."""


class Header(NamedTuple):
    """What a proxy says about a client.

    source: the client's address and port, or None without a TCP client, as in the proxy's health
        checks.
    is_verified: whether the proxy has verified a client certificate.
    common_name: the common name in that certificate.
    """

    source: tuple[str, int] | None = None
    is_verified: bool = False
    common_name: str = ""


class Proxies:
    """The addresses that may send a header."""

    def __init__(self, networks: Iterable[str]) -> None:
        self._networks = [ip_network(network) for network in networks]

    def __contains__(self, host: str) -> bool:
        address = plain_address(host)
        return any(address in network for network in self._networks)


async def read_header(client: socket.socket) -> Header:
    """Read a header and not a byte more, since TLS or MQTT reads next from the same socket.

    Raises ValueError, or OSError if the peer disconnects.
    """
    loop = asyncio.get_running_loop()
    data = b""
    while missing := missing_bytes(data):
        part = await loop.sock_recv(client, missing)
        if not part:
            raise ConnectionResetError("the connection ended before its PROXY header did")
        data += part
    return parse(data)


def missing_bytes(data: bytes) -> int:
    """Return the minimum of bytes still missing, or 0 for a whole header. Raises ValueError."""
    if _V1_START.startswith(data[: len(_V1_START)]):
        if data.endswith(b"\n"):
            return 0
        if len(data) >= V1_BYTES_MAX:
            raise ValueError(f"the PROXY header is longer than {V1_BYTES_MAX} bytes")
        return 1 if data.endswith(b"\r") else max(2, len(b"PROXY UNKNOWN\r\n") - len(data))
    if not SIGNATURE.startswith(data[: len(SIGNATURE)]):
        raise ValueError("the connection does not begin with a PROXY header")
    if len(data) < _V2_FIXED_BYTES:
        return _V2_FIXED_BYTES - len(data)
    size = _V2_FIXED_BYTES + int.from_bytes(data[14:16])
    if size > V2_BYTES_MAX:
        raise ValueError(f"the PROXY header is longer than {V2_BYTES_MAX} bytes")
    return size - len(data)


def parse(header: bytes) -> Header:
    """Parse a header that ``missing_bytes`` finds complete. Raises ValueError."""
    try:
        return _version_2(header) if header.startswith(SIGNATURE) else _version_1(header)
    except ValueError as error:
        raise ValueError(f"malformed PROXY header: {error}") from None


def plain_address(host: str | bytes) -> IPv4Address | IPv6Address:
    """Parse an address; ::ffff:10.0.0.1 of a dual-stack socket is 10.0.0.1. Raises ValueError."""
    address = ip_address(host)
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address


def _version_1(line: bytes) -> Header:
    if line.startswith(b"PROXY UNKNOWN") and line.endswith(b"\r\n"):
        return Header()
    found = _V1.fullmatch(line)
    if found is None or int(found[3]) > 0xFFFF or (b":" in found[2]) != (found[1] == b"6"):
        raise ValueError("expected TCP4 or TCP6, two such addresses and two ports")
    return Header((str(plain_address(found[2].decode())), int(found[3])))


def _version_2(header: bytes) -> Header:
    command, family, body = header[12], header[13], header[_V2_FIXED_BYTES:]
    if command == _LOCAL:
        return Header()
    size = _ADDRESS_BYTES.get(family)
    if command != _PROXY or size is None:
        raise ValueError("unknown version, command or transport")
    if len(body) < size:
        raise ValueError("its addresses are cut off")
    if not size:
        return Header()
    source = None
    if family in (0x11, 0x21):
        addresses, port = body[: size - 4], body[size - 4 : size - 2]
        source = str(plain_address(addresses[: len(addresses) // 2])), int.from_bytes(port)
    tls = _fields(body[size:]).get(_SSL, b"")
    # HAProxy also reports the result 0 if the client showed no certificate
    if tls[1:5] != bytes(4) or not tls[0] & _SENT_CERTIFICATE:
        return Header(source)
    return Header(source, True, _fields(tls[5:]).get(_SSL_COMMON_NAME, b"").decode())


def _fields(data: bytes) -> dict[int, bytes]:
    fields = {}
    at = 0
    while at < len(data):
        end = at + 3 + int.from_bytes(data[at + 1 : at + 3])
        if end > len(data):
            raise ValueError("a field is cut off")
        fields[data[at]] = data[at + 3 : end]
        at = end
    return fields
