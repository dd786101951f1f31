"""The order of one client id's CONNECTs, by the time at which they have reached the host.

A CONNECT may lie in the socket of a shard that hangs. Its client gives up, and connects again
through another shard. When the first one wakes, the abandoned CONNECT must not take the newer
session over, or delete it (P7). Linux knows how long the bytes of a socket have been waiting.
"""

from __future__ import annotations

import socket
from collections import OrderedDict
from contextlib import suppress
from struct import Struct
from typing import Final

from storage.system.clock import SystemClock

MOMENT_S: Final = 0.1
"""CONNECTs that are closer together have no order: the kernel counts in steps of up to 10 ms."""
REMEMBERED_S: Final = 60.0
"""Longer than the supervisor lets a shard hang."""
REMEMBERED_MAX: Final = 65_536
_monotonic_s: Final = SystemClock().monotonic
_LAST_DATA_RECV_MS: Final = Struct("52xI")
"""The field ``tcpi_last_data_recv`` of Linux's ``struct tcp_info``."""


def reached_s(sock: socket.socket) -> float:
    """Return when the last bytes of a client have reached this host, by its monotonic clock."""
    now_s, waited_ms = _monotonic_s(), 0
    with suppress(OSError):  # it is no TCP socket, so it has not waited in one
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_DATA_RECV_MS.size)
        (waited_ms,) = _LAST_DATA_RECV_MS.unpack(info)
    return now_s - waited_ms / 1000


class ConnectOrder:
    """The recent CONNECTs of one shard's clients."""

    def __init__(self) -> None:
        self._latest: OrderedDict[int, float] = OrderedDict()
        """Hash of client id and user -> when their latest CONNECT has reached the host."""
        self._forgotten_s = 0.0
        """The latest of these times that is not remembered. It counts for all clients."""

    def admits(self, client_id: bytes, user: bytes, at_s: float) -> bool:
        """Note a CONNECT, and return whether none is known that has reached the host after it.

        at_s: see ``reached_s``. 0 = the CONNECT has come through no shard's listener.
        """
        latest, key = self._latest, hash((client_id, user))
        if not at_s:
            return True
        if at_s < latest.get(key, self._forgotten_s) - MOMENT_S:
            return False
        latest[key] = max(at_s, latest.pop(key, 0.0))
        while len(latest) > REMEMBERED_MAX or next(iter(latest.values())) < at_s - REMEMBERED_S:
            self._forgotten_s = max(self._forgotten_s, latest.popitem(last=False)[1])
        return True
