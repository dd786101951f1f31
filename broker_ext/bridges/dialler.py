"""Opens the sockets of a bridge, and keeps its credentials."""

from __future__ import annotations

import asyncio
import os
import ssl
from collections.abc import Iterable
from dataclasses import asdict

from broker_ext.access.client_tls import client_context
from broker_ext.bridges.connection import BridgeConnection
from broker_ext.bridges.errors import BridgeError
from broker_ext.config.bridges import BridgeOptions, RemoteAddress
from broker_ext.config.sinks import TlsSettings, read_secret
from broker_ext.connections.channel import WRITE_HIGH_BYTES


class Dialler:
    """Dials for one bridge. Making it reads its files, and raises ValueError as ``read_files``.

    password: the content of ``password_file``, None = there is none.
    """

    def __init__(self, options: BridgeOptions) -> None:
        self._options = options
        self._tls: ssl.SSLContext | None = None
        self.password: bytes | None = None
        self.read_files()

    def read_files(self) -> None:
        """Read the password and the certificates for the next connection.

        Raises ValueError, which names a file that cannot be used. Then nothing has changed.
        """
        options, tls, password = self._options, None, None
        try:
            if any(address.has_tls for address in options.addresses):
                tls = client_context(**asdict(options.tls or TlsSettings()))
            if options.password_file:
                password = read_secret("password_file", options.password_file)
        except ValueError as error:
            raise ValueError(f"bridges.{options.name}: {error}") from None
        self._tls, self.password = tls, password

    async def dial(self, address: RemoteAddress, connection: BridgeConnection) -> asyncio.Transport:
        """Open a socket for a connection, and return the socket. Raises BridgeError."""
        protocol: asyncio.Protocol = connection
        if address.is_websocket:
            from broker_ext.bridges.websocket import WebSocketClient  # noqa: PLC0415 - seldom used

            protocol = WebSocketClient(address, connection)
        tls = self._tls if address.has_tls else None
        try:
            socket, _ = await asyncio.get_running_loop().create_connection(
                lambda: protocol, address.host, address.port, ssl=tls
            )
        except OSError as error:
            raise BridgeError(f"no connection ({_cause(error)})") from None
        if not socket.is_closing():
            socket.set_write_buffer_limits(high=WRITE_HIGH_BYTES)
        return socket


def _cause(error: OSError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"TLS: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        return f"TLS: {error.reason or type(error).__name__}"
    if error.errno and error.errno > 0:  # asyncio's own text is "Connect call failed"
        return os.strerror(error.errno)
    return error.strerror or type(error).__name__


def diallers_of(bridges: Iterable[BridgeOptions]) -> dict[str, Dialler]:
    """Read the files of all bridges. Returns their diallers by name. Raises ValueError."""
    return {options.name: Dialler(options) for options in bridges}


def reload_diallers(diallers: Iterable[Dialler]) -> list[str]:
    """Read the files again. Returns why some bridges keep what they had."""
    failures = []
    for dialler in diallers:
        try:
            dialler.read_files()
        except ValueError as error:
            failures.append(f"{error}; the bridge keeps what it had")
    return failures
