"""The shard that owns a client id. Stored sessions depend on this function, so it never changes."""

from typing import Final
from zlib import crc32

FOLLOWER: Final = b"follower"
"""A client id that begins with this lives on shard 0, which has the history for followers."""
INLINE: Final = b"$inline/"
"""The client id prefix of inline subscriptions, which also live on shard 0.

No network client may use such an id.
"""


def home_of(client_id: bytes, count: int) -> int:
    """Return the shard of a client id. HAProxy's ``crc32,mod(N)`` is the same hash.

    When N shards become a multiple of N, a client moves from shard K to K plus a multiple of N.
    """
    return 0 if client_id.startswith((FOLLOWER, INLINE)) else crc32(client_id) % count
