"""Refuses a stale CONNECT that a newer CONNECT of the same client has overtaken.

A CONNECT can wait in the socket of a hanging shard, while the client gives up and reconnects
through another shard. When the first shard wakes up, the abandoned CONNECT must not take over or
delete the newer session (P7). So CONNECTs are compared by the time at which they reached the host,
which Linux records for each socket.
"""

import socket
from collections import OrderedDict
from contextlib import suppress
from struct import Struct
from typing import Final

from storage.system.clock import SystemClock

MOMENT_S: Final = 0.1
"""CONNECTs within this time count as simultaneous. The kernel's clock has steps of up to 10 ms."""
REMEMBERED_S: Final = 60.0
"""Longer than the supervisor lets a shard hang."""
REMEMBERED_MAX: Final = 65_536
_monotonic_s: Final = SystemClock().monotonic
_LAST_DATA_RECV_MS: Final = Struct("52xI")
"""The field ``tcpi_last_data_recv`` of Linux's ``struct tcp_info``."""


def reached_s(sock: socket.socket) -> float:
    """Return the monotonic time at which the client's latest bytes reached this host."""
    now_s, waited_ms = _monotonic_s(), 0
    with suppress(OSError):  # not a TCP socket, so use the current time
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_DATA_RECV_MS.size)
        (waited_ms,) = _LAST_DATA_RECV_MS.unpack(info)
    return now_s - waited_ms / 1000


class ConnectOrder:
    """The recent CONNECTs of one shard's clients."""

    def __init__(self) -> None:
        self._latest: OrderedDict[int, float] = OrderedDict()
        """The arrival time of the latest CONNECT, by hash of client id and user."""
        self._forgotten_s = 0.0
        """The latest evicted arrival time, which is assumed for clients without an entry."""

    def admits(self, client_id: bytes, user: bytes, at_s: float) -> bool:
        """Record a CONNECT. Returns False if a later CONNECT may already have been admitted.

        at_s: the result of ``reached_s``, or 0 if the CONNECT did not come through a listener.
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
