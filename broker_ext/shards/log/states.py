"""The states in which a shard's store remembers its progress in the shared log.

    POSITION   how far the shard has read the log
    MEMBERS    the group memberships of all shards, as of that position
    OUTGOING   events and other items that are committed here, but are not in the log yet
    POLLS      messages that need receipts, and for which no shard has reported a subscriber yet

``messages.outgoing`` and ``messages.polls`` define the last two kinds. A store without POSITION
begins at the first record of the log.
"""

from typing import Final

import msgspec

from broker_ext.shards.log.records import RetainedLimits
from broker_ext.shards.messages.group_assignment import Memberships
from storage.api import StateKind


class LogPosition(msgspec.Struct, array_like=True, frozen=True):
    """A shard's position in the shared log.

    index: the number of the shard.
    count: the number of shards.
    log_id: the id of the log.
    generation: the store's generation. If it differs now, the store was restored or copied.
    at: the last record whose messages were applied to the store.
    digest: the header of that record.
    read_from: the first record that a start must read. This is the record after ``at``, or the
        first fragment of a large message that is still incomplete.
    joined: a bit for each shard that has written to the log.
    is_stopped: the shard stopped cleanly, so it acknowledged no record after ``at``.
    own_through: the last record that this shard has both appended and finished, for example by
        deleting the will that the record published (``messages.effects``). It can be above ``at``
        if the shard has stalled (``look_ahead``).
    retained_limits: the limits for retained messages that each shard last announced.
    """

    index: int
    count: int
    log_id: str
    generation: str
    at: int = 0
    digest: bytes = b""
    read_from: int = 1
    joined: int = 0
    is_stopped: bool = False
    own_through: int = 0
    retained_limits: dict[int, RetainedLimits] = {}


POSITION: Final = StateKind[LogPosition](b"\x00shard/position", LogPosition)
MEMBERS: Final = StateKind[Memberships](b"\x00shard/members", Memberships)
