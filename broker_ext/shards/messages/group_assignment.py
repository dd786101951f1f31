"""Decides which shard receives each message of a shared subscription.

A group can have members on several shards, but only one shard may deliver a message. So each shard
announces its *membership*, a summary of its members in the group, through the log. All shards then
have the same table at each record, and compute the same assignment from that table alone.

Messages go to the first of these sets of shards that is not empty:

- Shards with *active* members, which are online and making progress. A shard with two such members
  gets twice as many messages as a shard with one.
- Shards that have other members and are reading the log. They take turns, and queue the messages.
- Shards that have members but are *stalled*: they run, but have stopped reading the log.
- Shards that seem to be down. They may only be paused, or their members may be durable.

While a group has a durable member anywhere, only shards that store its messages are eligible.
"""

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from broker_ext.routing.private_copies import private_prefix
from broker_ext.routing.topics import filter_of
from broker_ext.shards.log.records import GroupMembership, RecordContents
from storage.topics.filters import Filters

NO_MEMBERSHIP: Final = GroupMembership()
VACATED: Final = GroupMembership(has_record=True)
"""The membership of a shard that is down, and is not known to have members."""
LEFT: Final = GroupMembership(has_record=True, is_stalled=True)
"""The membership of a stalled shard whose members have all left. It gets no more messages.

The shard may not have read all messages that were assigned to it. So it stays in the table, which
then shows the groups that would lose messages with the shard (``coordination.skipped_records``).
"""
SLOTS_MAX: Final = 1000
"""The most members of one shard that count towards its share of the messages."""

type Memberships = dict[bytes, dict[int, GroupMembership]]
"""Memberships by group name and shard number."""


class GroupAssignment(NamedTuple):
    """The shards that receive the messages of one group.

    name: the name of the group.
    prefix: the topic prefix of the group's private copies.
    slots: a non-empty list of shard numbers, from which each message selects one entry.
    """

    name: bytes
    prefix: bytes
    slots: list[int]


def _slots(memberships: Mapping[int, GroupMembership]) -> list[int]:
    is_durable = any(membership.has_durable for membership in memberships.values())
    able = sorted(
        (n, membership)
        for n, membership in memberships.items()
        if membership.has_record or not is_durable
    )
    able = [(shard, membership) for shard, membership in able if membership != LEFT]
    most = min(max((membership.active_members for _, membership in able), default=0), SLOTS_MAX)
    # interleaved, so that a few messages in a row go to different shards
    taking = [
        shard
        for turn in range(most)
        for shard, membership in able
        if turn < membership.active_members
    ]
    keeping = [
        shard for shard, membership in able if membership.has_members and not membership.is_stalled
    ]
    stalled = [shard for shard, membership in able if membership.has_members]
    absent = [shard for shard, membership in able if membership.has_durable or not is_durable]
    return taking or keeping or stalled or absent


class MembershipTable:
    """The memberships of all shards in all groups.

    changes: how often an assignment has changed.
    """

    def __init__(self) -> None:
        self.memberships: Memberships = {}
        self.changes = 0
        self._by_filter: Filters[dict[bytes, GroupAssignment]] = Filters()
        self._by_name: dict[bytes, GroupAssignment] = {}

    def replace(self, memberships: Memberships) -> None:
        """Continue from a stored table."""
        names = self.memberships.keys() | memberships.keys()
        self.memberships = memberships
        for name in names:
            self._assign(name)

    def membership(self, name: bytes, shard: int) -> GroupMembership:
        """Return a shard's membership in a group."""
        return self.memberships.get(name, {}).get(shard, NO_MEMBERSHIP)

    def assignment(self, name: bytes) -> GroupAssignment | None:
        """Return a group's assignment, or None if no shard can receive its messages."""
        return self._by_name.get(name)

    def matching(self, topic: bytes) -> tuple[GroupAssignment, ...]:
        """Return the assignments of the groups that match a topic."""
        if not self._by_name:
            return ()
        return tuple(one for groups in self._by_filter.match(topic) for one in groups.values())

    def is_durable(self, name: bytes) -> bool:
        """Return whether a group has a durable member on any shard."""
        return any(membership.has_durable for membership in self.memberships.get(name, {}).values())

    def groups_of(self, shard: int) -> list[bytes]:
        """Return the groups in which a shard has a membership."""
        return [name for name, memberships in self.memberships.items() if shard in memberships]

    def apply(self, shard: int, contents: RecordContents) -> set[bytes]:
        """Apply the membership changes in a shard's record. Returns the changed groups."""
        changed: set[bytes] = set()
        for name, number, membership in self._changes(shard, contents):
            if membership != self.membership(name, number):
                changed.add(name)
                self._set(name, number, membership)
        for name in changed:
            self._assign(name)
        return changed

    def _changes(
        self, shard: int, contents: RecordContents
    ) -> Iterable[tuple[bytes, int, GroupMembership]]:
        if contents.starts:
            yield from ((name, shard, NO_MEMBERSHIP) for name in self.groups_of(shard))
        yield from ((name, shard, membership) for name, membership in contents.memberships)
        for silent in contents.silent:
            for name in self.groups_of(silent):
                yield name, silent, without_connections(self.membership(name, silent))
        for gone in contents.given_up:
            yield from ((name, gone, NO_MEMBERSHIP) for name in self.groups_of(gone))

    def _set(self, name: bytes, shard: int, membership: GroupMembership) -> None:
        memberships = self.memberships.setdefault(name, {})
        memberships[shard] = membership
        if membership == NO_MEMBERSHIP:
            del memberships[shard]
            if not memberships:
                del self.memberships[name]

    def _assign(self, name: bytes) -> None:
        topic_filter = filter_of(name)
        if topic_filter is None:
            return
        self.changes += 1
        groups = self._by_filter.get(topic_filter) or {}
        if slots := _slots(self.memberships.get(name, {})):
            groups[name] = self._by_name[name] = GroupAssignment(name, private_prefix(name), slots)
        else:
            groups.pop(name, None)
            self._by_name.pop(name, None)
        if groups:
            self._by_filter[topic_filter] = groups
        else:
            self._by_filter.drop(topic_filter)


def without_connections(membership: GroupMembership) -> GroupMembership:
    """Return the membership of a shard that is down: only its durable members are left."""
    return (
        membership if membership == LEFT else VACATED._replace(has_durable=membership.has_durable)
    )
