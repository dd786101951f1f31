"""Routes the messages of a record on this shard, all in one turn of the event loop.

Rule 1. A message that no filter here matches costs one look-up, unless it is retained.
Rule 2. A message of a group is routed only by the shard that it is assigned to, as a private copy.
Rule 3. While a shard catches up after a start, it delivers nothing with QoS 0: its last process may
        have sent that (P18).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final
from zlib import crc32

from broker_ext.routing.private import private_prefix
from broker_ext.routing.router import Router
from broker_ext.sessions.groups import Groups
from broker_ext.shards.dates import expiry_ms
from broker_ext.shards.groups import ShardGroups
from broker_ext.shards.records import ONLY_RETAINED, QOS_BITS, Contents, LoggedMessage
from broker_ext.shards.seats import GroupAssignment, SeatTable
from storage.api import RETAINED
from storage.topics.filters import matches, unshared

_SPREAD: Final = 2_654_435_761
"""Turns the number of a record into a first turn that follows no pattern of the writers."""


class LogDelivery:
    """Hands the messages of the log to the router.

    index: the number of this shard.
    is_replaying: the shard catches up after its start.
    """

    def __init__(
        self, router: Router, groups: Groups, table: SeatTable, seats: ShardGroups, index: int
    ) -> None:
        self.is_replaying = True
        self._router = router
        self._committer = router.committer
        self._has_subscribers = router.subscribers_of_topic()
        self._groups = groups.groups
        self._table = table
        self._shard_groups = seats
        self._index = index

    def route(self, number: int, contents: Contents) -> None:
        """Route the messages of the record with this number."""
        has_subscribers, by_filter = self._has_subscribers, self._table.by_filter
        groups_of = by_filter.match if by_filter else None
        turn = number * _SPREAD >> 12
        for message in contents.messages:
            topic, flags = message[0], message[2]
            if flags & RETAINED or has_subscribers(topic):
                self._publish(message)
            if groups_of is not None and not flags & ONLY_RETAINED:
                turn = crc32(topic) if contents.by_topic else turn + 1
                for groups in groups_of(topic):
                    for assignment in groups.values():
                        self._assign(assignment, turn, message)
        for name, message in contents.handed_back:
            turn = crc32(message[0]) if contents.by_topic else turn + 1
            if (again := self._table.assignment(name)) is not None:
                self._assign(again, turn, message)

    def route_unlogged(self, messages: Iterable[LoggedMessage], *, are_own: bool) -> None:
        """Route messages with QoS 0 that have bypassed the log.

        are_own: they were published on this shard. Only there do groups get them, because the
            shards may not have the same table.
        """
        for message in messages:
            if self._has_subscribers(message[0]):
                self._publish(message)
            for name, group in list(self._groups.items()) if are_own else ():
                if group.members and matches(unshared(name), message[0]):
                    self._publish_copy(private_prefix(name), message)

    def _publish(self, message: LoggedMessage) -> None:
        topic, payload, flags, origin, expires_ms, properties = message
        qos = flags & QOS_BITS
        if expires_ms:
            expires_ms = expiry_ms(expires_ms, self._committer)
        if not flags & ONLY_RETAINED and (qos or not self.is_replaying):
            self._router.publish(
                topic,
                payload,
                qos,
                retain=flags & RETAINED != 0,
                origin=origin,
                expires_ms=expires_ms,
                properties=properties,
            )
        elif flags & RETAINED:
            self._router.retained.keep(topic, payload, qos, origin, expires_ms, properties)

    def _assign(self, assignment: GroupAssignment, turn: int, message: LoggedMessage) -> None:
        name, prefix, slots = assignment
        if slots[turn % len(slots)] != self._index:
            return
        group = self._groups.get(name)
        if group is not None and (group.members or group.durable):
            self._publish_copy(prefix, message)
        elif not self.is_replaying:  # else a clean session of the last process may have had it
            self._shard_groups.pass_on(name, message)

    def _publish_copy(self, prefix: bytes, message: LoggedMessage) -> None:
        topic, payload, flags, origin, date_ms, properties = message
        self._router.publish(
            prefix + topic,
            payload,
            flags & QOS_BITS,
            origin=origin,
            expires_ms=expiry_ms(date_ms, self._committer) if date_ms else 0,
            properties=properties,
            flags=flags & RETAINED,
        )
