"""The states that a shard keeps in its store.

    POSITION   how far the shard has read the shared log. It goes with every commit
    MEMBERS    the members of groups on all shards, as of that position
    OUTGOING   what is committed here and is not in the shared log yet, such as events
    POLLS      messages with receipts that no shard is known to have a subscriber for yet

The last two kinds stand in ``messages.outgoing`` and ``messages.polls``.
A store without POSITION begins at the first record of the log.
"""

from __future__ import annotations

from typing import Final

import msgspec

from broker_ext.shards.log.records import RetainedLimits
from broker_ext.shards.messages.group_assignment import Memberships
from storage.api import StateKind


class LogPosition(msgspec.Struct, array_like=True, frozen=True):
    """A shard's place in the shared log.

    index: the shard.
    count: how many shards there are.
    log_id: the id of the log.
    generation: that of the store. If the store has another one now, it was restored or copied.
    at: the last record whose messages the store has.
    digest: of that record.
    read_from: the first record that a start has to read. It is below ``at`` while a large message
        of another shard has arrived only in part.
    joined: a bit for each shard that has written to the log.
    is_stopped: the shard has stopped in good order, so it has acknowledged nothing after ``at``.
    own_through: the last of its own records that the shard has applied as their writer. It is above
        ``at`` if the shard has stalled (``look_ahead``).
    retained_limits: shard -> the limits that it has last announced.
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
