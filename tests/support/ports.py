"""Loopback ports for the servers that tests start."""

import contextlib
import os
import random
import socket
from collections import deque
from typing import Final

HOST: Final = "127.0.0.1"
PORTS: Final = range(10_100, 20_000)
"""These ports are below the ephemeral range. A client that dials an unused ephemeral port can
connect to itself, and then the broker cannot bind that port. Browsers refuse 10080."""
_given: deque[int] = deque(maxlen=800)


def free_port() -> int:
    """A port that nobody listens on, and that no other worker of this test run takes. A port is not
    given again within 800 calls."""
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    own = PORTS[worker % 10 :: 10]
    for port in random.SystemRandom().sample(own, len(own)):
        if port in _given:
            continue
        _given.append(port)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind((HOST, port))
            return port
    raise AssertionError("no free port")


def is_listening(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port)).close()
    except ConnectionRefusedError:
        return False
    return True
