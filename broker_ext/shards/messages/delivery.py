"""Routes the messages of a record on this shard, all in one turn of the event loop.

Rule 1. A message that no filter here matches costs one look-up in a bounded cache, unless it is
        retained.
Rule 2. A message of a group is routed only by the shard that it is assigned to, as a private copy.
Rule 3. While a shard catches up after a start, it delivers nothing with QoS 0: its last process may
        have sent that (P18).
Rule 4. A message of a group that has neither members nor a record here is passed on, also after a
        crash. With QoS 2 no member has had it: it is sent after the commit of its position (P15).
Rule 5. ``expire_after`` counts from the date of a record, however late the shard reads it.
Rule 6. An expired retained message is deleted when the log has come to that date. So it takes room
        for the same records on all shards.
Rule 7. Only the log changes the stored retained messages. One that comes outside its order is a
        preview until the next record, because its own record may die with its writer.
Rule 8. A message with receipts is sent after the commit of its position. A shard that routes it
        again after a crash has lost subscribers, and would answer that it was never sent.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, TypeAlias
from zlib import crc32

from broker_ext.routing.audience import Receiver
from broker_ext.routing.private_copies import private_prefix
from broker_ext.routing.router import Router
from broker_ext.sessions.groups import Groups
from broker_ext.shards.log.dates import date_now_ms, expiry_ms
from broker_ext.shards.log.records import ONLY_RETAINED, QOS_BITS, LoggedMessage, RecordContents
from broker_ext.shards.messages.group_assignment import GroupAssignment, MembershipTable
from broker_ext.shards.messages.groups import ShardGroups
from storage.api import RETAINED, Entry
from storage.rows.names import NameCache
from storage.topics.filters import matches, unshared

_SPREAD: Final = 2_654_435_761
"""Turns the number of a record into a first turn that follows no pattern of the writers."""
TOPICS_MAX: Final = 65_536
TOPICS_BYTES_MAX: Final = 4 << 20
"""The cache of topics. A client can invent a topic for each message (P12)."""

_Interest: TypeAlias = tuple[bool, tuple[GroupAssignment, ...]]
"""Whether a filter of this shard may match a topic, and the groups of all shards that match it."""
_NO_INTEREST: Final[_Interest] = False, ()


class LogDelivery:
    """Hands the messages of the log to the router.

    index: the number of this shard.
    is_replaying: the shard catches up after its start.
    """

    def __init__(
        self,
        router: Router,
        groups: Groups,
        table: MembershipTable,
        memberships: ShardGroups,
        index: int,
    ) -> None:
        self.is_replaying = True
        self._router = router
        self._committer = router.committer
        self._interests: NameCache[bytes, _Interest] = NameCache(TOPICS_MAX, TOPICS_BYTES_MAX)
        self._interests_of = 0, 0
        """The router's filters and the table of memberships that the cache is valid for."""
        self._groups = groups.groups
        self._table = table
        self._shard_groups = memberships
        self._index = index
        self._read_through_ms = 0
        """The broker time up to which the log is read."""
        router.retained.deletes_through = lambda: self._read_through_ms
        self._ahead_through = 0
        """The last record whose messages with QoS 0 were delivered ahead of the position."""

    def route(self, number: int, contents: RecordContents, *, are_own: bool) -> None:
        """Route the messages of the record with this number.

        are_own: this shard has written it.
        """
        self._router.retained.end_previews()
        interests, by_topic = self._valid_interests(), contents.by_topic
        sends_qos0 = not self.is_replaying and number > self._ahead_through
        turn = number * _SPREAD >> 12
        age_ms = contents.date_ms and max(date_now_ms(self._committer) - contents.date_ms, 0)
        if contents.date_ms:
            self.note_read_through(self._committer.clock.now_ms() - age_ms)
        unwanted: list[tuple[bytes, LoggedMessage]] = []
        for message in contents.messages:
            topic, flags = message[0], message[2]
            has_filter, assignments = interests.get(topic) or self._interest_in(topic)
            if has_filter or flags & RETAINED:
                self._publish(message, age_ms, sends_qos0=sends_qos0)
            if assignments and not flags & ONLY_RETAINED:
                turn = crc32(topic) if by_topic else turn + 1
                for assignment in assignments if sends_qos0 or flags & QOS_BITS else ():
                    if assignment.slots[turn % len(assignment.slots)] == self._index:
                        self._take(assignment, self._dated(message, contents.date_ms), unwanted)
        for name, message in contents.handed_back:
            turn = crc32(message[0]) if by_topic else turn + 1
            again = self._table.assignment(name)
            if again is None:
                if are_own:
                    self._shard_groups.has_ended(name, message)
            elif again.slots[turn % len(again.slots)] == self._index and (
                sends_qos0 or message[2] & QOS_BITS
            ):
                self._take(again, message, unwanted)
        if unwanted:
            self._shard_groups.pass_on(unwanted)

    def note_read_through(self, time_ms: int) -> None:
        """Apply rule 6."""
        self._read_through_ms = max(self._read_through_ms, time_ms)

    def receivers(self, contents: RecordContents) -> Iterator[Receiver]:
        """Yield who may get messages with QoS >= 1 of some contents from memory."""
        interests = self._valid_interests()
        names = {name for name, _ in contents.handed_back}
        for topic in {message[0] for message in contents.messages if message[2] & QOS_BITS}:
            has_filter, assignments = interests.get(topic) or self._interest_in(topic)
            names.update(assignment.name for assignment in assignments)
            if has_filter and (audience := self._router.audience(topic)) is not None:
                yield from (receiver for receiver, qos, _ in audience.direct if qos)
        for name in names:
            if (group := self._groups.get(name)) is not None and not group.durable:
                yield group

    def _valid_interests(self) -> NameCache[bytes, _Interest]:
        state = self._router.filters_added, self._table.changes
        if state != self._interests_of:
            self._interests_of = state
            self._interests.clear()
        return self._interests

    def _interest_in(self, topic: bytes) -> _Interest:
        assignments = self._table.matching(topic)
        has_filter = self._router.has_filter_for(topic)
        interest = (has_filter, assignments) if has_filter or assignments else _NO_INTEREST
        self._interests.keep(topic, interest, len(topic))
        return interest

    def route_ahead(self, number: int, contents: RecordContents) -> None:
        """Route the messages with QoS 0 of a record that is ahead of the position."""
        if number > self._ahead_through:
            self._ahead_through = number
            messages = (one for one in contents.messages if not one[2] & QOS_BITS)
            self.route_unlogged(messages, are_own=False)

    def route_unlogged(self, messages: Iterable[LoggedMessage], *, are_own: bool) -> None:
        """Route messages with QoS 0 outside the order of the log.

        are_own: they have bypassed the log, and were published on this shard. Only then do groups
            get them, because the shards may not have the same table.
        """
        for message in messages:
            topic, payload, flags, origin, date_ms, properties = message
            if flags & RETAINED:
                expires_ms = expiry_ms(date_ms, self._committer)
                value = Entry(0, topic, payload, 0, 0, origin, expires_ms, properties)
                self._router.retained.preview(value)
            if not flags & ONLY_RETAINED and self._router.has_filter_for(topic):
                self._publish_copy(b"", message)
            for name, group in list(self._groups.items()) if are_own else ():
                if group.members and matches(unshared(name), topic):
                    self._publish_copy(private_prefix(name), message)

    def _publish(self, message: LoggedMessage, age_ms: int, *, sends_qos0: bool) -> None:
        topic, payload, flags, origin, expires_ms, properties = message
        qos = flags & QOS_BITS
        if expires_ms:
            expires_ms = expiry_ms(expires_ms, self._committer)
        if flags & RETAINED:
            self._make_room(topic, payload, properties)
        if not flags & ONLY_RETAINED and (qos or sends_qos0):
            self._router.publish(
                topic,
                payload,
                qos,
                retain=flags & RETAINED != 0,
                origin=origin,
                expires_ms=expires_ms,
                properties=properties,
                saves_packet_id=qos > 0 and self._router.has_receipts(topic),  # rule 8
                age_ms=age_ms,
            )
        elif flags & RETAINED:
            value = Entry(0, topic, payload, qos, RETAINED, origin, expires_ms, properties)
            self._router.keep_retained(value)

    def _make_room(self, topic: bytes, payload: bytes, properties: bytes) -> None:
        """Delete expired retained messages now, if a new one needs their room (rule 6)."""
        retained = self._router.retained
        while not retained.takes(topic, payload, properties) and retained.expire():
            pass

    def _dated(self, message: LoggedMessage, date_ms: int) -> LoggedMessage:
        """Return a group's message with the expiry of rule 5. It may be passed on much later."""
        after_ms = date_ms and self._router.rules.expire_after_ms(message[0])
        if not after_ms:
            return message
        topic, payload, flags, origin, own_ms, properties = message
        deadline_ms = date_ms + after_ms
        return topic, payload, flags, origin, min(own_ms or deadline_ms, deadline_ms), properties

    def _take(
        self,
        assignment: GroupAssignment,
        message: LoggedMessage,
        unwanted: list[tuple[bytes, LoggedMessage]],
    ) -> None:
        """Route a message of a group that is assigned to this shard, or add it to ``unwanted``."""
        name, prefix, _ = assignment
        group = self._groups.get(name)
        if group is not None and (group.members or group.durable):
            self._publish_copy(prefix, message)
        else:
            unwanted.append((name, message))

    def _publish_copy(self, prefix: bytes, message: LoggedMessage) -> None:
        topic, payload, flags, origin, date_ms, properties = message
        self._router.publish(
            prefix + topic,
            payload,
            flags & QOS_BITS,
            origin=origin,
            expires_ms=expiry_ms(date_ms, self._committer) if date_ms else 0,
            properties=properties,
            saves_packet_id=flags & QOS_BITS == 2,  # the position stands for it (rule 4)
            flags=flags & RETAINED,
        )
