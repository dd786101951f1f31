"""Which shard gets a message of a group.

Records announce each shard's *seat* in a group. All shards apply them in the order of the log, so
all have the same table at each record, and compute the same assignment from nothing local.

Rule 1. Shards get messages in proportion to their members that take messages. If no shard has any,
        the shards with other members take turns, and keep the messages. A shard that is stalled
        gets some only if no other has members. One that is down comes last: it may just be paused,
        or its members are durable.
Rule 2. While a group has a durable member anywhere, only shards that store its messages get any.
Rule 3. A shard that may not have read all that it was assigned keeps a seat, at least LEFT. So the
        table names the groups that lose messages with it (``passed_over``).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple, TypeAlias

from broker_ext.routing.private import private_prefix
from broker_ext.routing.topics import filter_of
from broker_ext.shards.records import Contents, Seat
from storage.topics.filters import Filters

NO_SEAT: Final = Seat()
VACATED: Final = Seat(has_record=True)
"""It is not known to have members."""
LEFT: Final = Seat(has_record=True, is_stalled=True)
"""It has said that it has none, and gets no more messages."""
SLOTS_MAX: Final = 1000
"""A shard counts with so many members at most."""

Seats: TypeAlias = dict[bytes, dict[int, Seat]]
"""Group -> shard -> its seat."""


class GroupAssignment(NamedTuple):
    """Where the messages of one group go.

    name: the group.
    prefix: that of the group's private copies.
    slots: a shard for each turn. It is not empty.
    """

    name: bytes
    prefix: bytes
    slots: list[int]


def _slots(seats: Mapping[int, Seat]) -> list[int]:
    is_durable = any(seat.has_durable for seat in seats.values())
    able = sorted((n, seat) for n, seat in seats.items() if seat.has_record or not is_durable)
    able = [(shard, seat) for shard, seat in able if seat != LEFT]
    most = min(max((seat.takers for _, seat in able), default=0), SLOTS_MAX)
    # interleaved, so that a few messages in a row go to different shards
    taking = [shard for turn in range(most) for shard, seat in able if turn < seat.takers]
    keeping = [shard for shard, seat in able if seat.has_members and not seat.is_stalled]
    stalled = [shard for shard, seat in able if seat.has_members]
    absent = [shard for shard, seat in able if seat.has_durable or not is_durable]
    return taking or keeping or stalled or absent


class SeatTable:
    """The seats of all shards in all groups.

    changes: how often an assignment has changed.
    """

    def __init__(self) -> None:
        self.seats: Seats = {}
        self.changes = 0
        self._by_filter: Filters[dict[bytes, GroupAssignment]] = Filters()
        self._by_name: dict[bytes, GroupAssignment] = {}

    def replace(self, seats: Seats) -> None:
        """Continue from a stored table."""
        names = self.seats.keys() | seats.keys()
        self.seats = seats
        for name in names:
            self._assign(name)

    def seat(self, name: bytes, shard: int) -> Seat:
        """Return a shard's seat in a group."""
        return self.seats.get(name, {}).get(shard, NO_SEAT)

    def assignment(self, name: bytes) -> GroupAssignment | None:
        """Return where the messages of a group go, None = no shard has members."""
        return self._by_name.get(name)

    def matching(self, topic: bytes) -> tuple[GroupAssignment, ...]:
        """Return the assignments of the groups that match a topic."""
        if not self._by_name:
            return ()
        return tuple(one for groups in self._by_filter.match(topic) for one in groups.values())

    def is_durable(self, name: bytes) -> bool:
        """Return whether a group has a durable member on any shard."""
        return any(seat.has_durable for seat in self.seats.get(name, {}).values())

    def groups_of(self, shard: int) -> list[bytes]:
        """Return the groups in which a shard has a seat."""
        return [name for name, seats in self.seats.items() if shard in seats]

    def apply(self, shard: int, contents: Contents) -> set[bytes]:
        """Apply what a shard has written. Returns the groups that have changed."""
        changed: set[bytes] = set()
        for name, number, seat in self._changes(shard, contents):
            if seat != self.seat(name, number):
                changed.add(name)
                self._set(name, number, seat)
        for name in changed:
            self._assign(name)
        return changed

    def _changes(self, shard: int, contents: Contents) -> Iterable[tuple[bytes, int, Seat]]:
        if contents.starts:
            yield from ((name, shard, NO_SEAT) for name in self.groups_of(shard))
        yield from ((name, shard, seat) for name, seat in contents.seats)
        for silent in contents.silent:
            for name in self.groups_of(silent):
                yield name, silent, without_connections(self.seat(name, silent))
        for gone in contents.given_up:
            yield from ((name, gone, NO_SEAT) for name in self.groups_of(gone))

    def _set(self, name: bytes, shard: int, seat: Seat) -> None:
        seats = self.seats.setdefault(name, {})
        seats[shard] = seat
        if seat == NO_SEAT:
            del seats[shard]
            if not seats:
                del self.seats[name]

    def _assign(self, name: bytes) -> None:
        topic_filter = filter_of(name)
        if topic_filter is None:
            return
        self.changes += 1
        groups = self._by_filter.get(topic_filter) or {}
        if slots := _slots(self.seats.get(name, {})):
            groups[name] = self._by_name[name] = GroupAssignment(name, private_prefix(name), slots)
        else:
            groups.pop(name, None)
            self._by_name.pop(name, None)
        if groups:
            self._by_filter[topic_filter] = groups
        else:
            self._by_filter.drop(topic_filter)


def without_connections(seat: Seat) -> Seat:
    """Return the seat of a shard that is down: only its durable members are left."""
    return seat if seat == LEFT else VACATED._replace(has_durable=seat.has_durable)
