"""A blocking client that can resume a TLS session."""

import socket
from contextlib import suppress

from broker_ext.wire import Connack, Connect, encode


def connect_over_tls(tls, port, session=None):
    """Return the TLS session and whether it was resumed, or None if the client is refused."""
    with (
        suppress(OSError),
        socket.create_connection(("127.0.0.1", port), 20) as plain,
        tls.wrap_socket(plain, server_hostname="localhost", session=session) as client,
    ):
        client.sendall(encode(Connect(4, b"id")))
        if client.recv(4) == encode(Connack(False)):
            return client.session, client.session_reused
    return None
