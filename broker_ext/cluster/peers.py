"""Connections between nodes, with TLS 1.3 and no certificate files to manage.

At each start, a node generates a certificate and a random key. Its heartbeats announce the
certificate's digest and the key. A caller verifies the digest, and only then sends the key. So a
process can connect if and only if it has access to the cluster's subjects in NATS.

    caller   u8 VERSION, u8 Purpose, 16s key
    owner    u8 VERSION, if it accepts
"""

import asyncio
import hmac
import logging
import os
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping
from enum import IntEnum
from functools import partial
from hashlib import sha256
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Final

from broker_ext.cluster.certificates import issue
from broker_ext.listeners.acceptor import Acceptor
from broker_ext.system.tracebacks import drop_tracebacks
from storage.log.heartbeats import VERSION, Heartbeat

GREETING_S: Final = 5.0
UNAUTHENTICATED_MAX: Final = 100
"""The limit on connections that have not sent the key yet."""

type Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]

log = logging.getLogger("amqtt_durable.cluster")


class Purpose(IntEnum):
    """What a node calls the owner for."""

    TUNNEL = 1
    SNAPSHOT = 2
    QUESTION = 3


async def dial(
    owner: Heartbeat, purpose: Purpose
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to the owner. Raises OSError."""
    if owner.version != VERSION:
        raise ConnectionError(
            f"it speaks cluster protocol {owner.version}, and this node {VERSION}: see"
            ' "Upgrading a cluster" in `amqtt-durable docs cluster`'
        )
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE  # the digest is compared instead
    async with asyncio.timeout(GREETING_S):
        reader, writer = await asyncio.open_connection(*owner.address, ssl=tls)
        try:
            await _greet(reader, writer, owner, purpose)
        except BaseException:
            writer.transport.abort()
            raise
    return reader, writer


async def _greet(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, owner: Heartbeat, purpose: Purpose
) -> None:
    shown = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    if sha256(shown).digest() != owner.profile.certificate:
        raise ConnectionError("something else listens at that address")
    writer.write(bytes((VERSION, purpose)) + owner.key)
    if await reader.read(1) != bytes((VERSION,)):
        raise ConnectionError("it has refused this node")


class PeerListener:
    """The listener for other nodes.

    The constructor binds the socket, so that the port can be announced, and raises OSError. Callers
    wait until ``open``.

    host: the address to bind; "" means every interface.
    port: the port to bind; 0 means a free one.
    scratch: a writable folder, for a temporary certificate file.
    """

    def __init__(self, host: str, port: int, scratch: Path) -> None:
        identity = issue("amqtt-durable node")
        self.certificate = identity.digest
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._tls.minimum_version = ssl.TLSVersion.TLSv1_3
        password = os.urandom(32).hex().encode()
        with NamedTemporaryFile(dir=scratch, buffering=0) as file:  # ssl loads only files
            file.write(identity.certificate_pem + identity.key_pem(password))
            self._tls.load_cert_chain(file.name, password=password)
        is_dual = host in ("", "::") and socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if is_dual or ":" in host else socket.AF_INET
        self._socket = socket.create_server((host, port), family=family, dualstack_ipv6=is_dual)
        self.port: int = self._socket.getsockname()[1]
        self._unauthenticated = asyncio.Semaphore(UNAUTHENTICATED_MAX)
        self._acceptor: Acceptor | None = None

    def open(self, key: bytes, handlers: Mapping[int, Handler]) -> None:
        """Hand each caller that knows the key to the handler of its purpose."""
        self._acceptor = Acceptor([self._socket], partial(self._authenticate, key, handlers))

    async def _authenticate(
        self, key: bytes, handlers: Mapping[int, Handler], caller: socket.socket
    ) -> None:
        if self._unauthenticated.locked():
            raise ConnectionError("too many unauthenticated connections")
        loop, reader = asyncio.get_running_loop(), asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(reader)
        transport = None
        try:
            async with self._unauthenticated, asyncio.timeout(GREETING_S):
                transport, _ = await loop.connect_accepted_socket(
                    lambda: protocol, caller, ssl=self._tls
                )
                if await reader.read(1) != bytes((VERSION,)):
                    raise ConnectionError("the peer uses another protocol version")
                greeting = await reader.readexactly(1 + len(key))
            if greeting[0] not in handlers or not hmac.compare_digest(greeting[1:], key):
                raise ConnectionError("the peer is not authenticated")
            writer = asyncio.StreamWriter(transport, protocol, reader, loop)
            writer.write(bytes((VERSION,)))
            await handlers[greeting[0]](reader, writer)
        except (OSError, EOFError) as error:  # the calling node reports the error
            log.debug("a connection to the peer listener has ended: %s", error)
            drop_tracebacks(error)  # a failed handshake would keep asyncio's TLS buffer of 256 kB
        finally:
            if transport is not None:
                transport.abort()

    async def close(self) -> None:
        """Stop listening, and end all handlers. Idempotent."""
        if self._acceptor is not None:
            self._acceptor.close()
            await self._acceptor.wait_closed()
        self._socket.close()
