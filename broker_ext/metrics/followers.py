"""Tracks the positions of followers, so that operators can see their lag.

A follower is a client that reads the history from a position that the client stores itself. The
broker therefore knows only what it has sent to the follower since the broker started.
"""

import re
from collections import OrderedDict
from typing import Final, NamedTuple

OFFLINE_MAX: Final = 100
"""Offline followers that are remembered. The follower that left first is forgotten first."""

_GENERATED_ID: Final = re.compile(rb"follower[0-9a-f]{14}|auto-[0-9a-f]{24}")
"""Matches the random client ids that ``broker_ext.client`` and the broker generate. A restarted
follower gets a new random id, so the old id is not worth remembering.
"""


class LastPosition(NamedTuple):
    """Where a follower was when it disconnected.

    offset: all matching messages up to this offset were sent to the follower.
    left_ms: when the follower disconnected.
    """

    offset: int
    left_ms: int


class Followers:
    """The followers of one broker.

    online: the ids of the online clients that have subscribed with a position.
    offline: the last position of each follower that has disconnected, by client id.
    """

    def __init__(self) -> None:
        self.online: set[bytes] = set()
        self.offline: OrderedDict[bytes, LastPosition] = OrderedDict()

    def subscribed(self, client_id: bytes) -> None:
        """Note that a client has begun to follow the history."""
        self.online.add(client_id)
        self.offline.pop(client_id, None)

    def disconnected(self, client_id: bytes, position: LastPosition | None) -> None:
        """Note the end of a connection. Without a position, the client was not following."""
        self.online.discard(client_id)
        if position is not None and not _GENERATED_ID.fullmatch(client_id):
            self.offline[client_id] = position
            if len(self.offline) > OFFLINE_MAX:
                self.offline.popitem(last=False)
