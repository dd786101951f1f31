"""Routes the messages that a shard reads from the shared log to its local subscribers.

Every shard reads every message, and most messages have no local subscriber. Unless it is retained,
such a message costs only one lookup in a bounded cache. All messages of a record are routed in one
turn of the event loop.

A shared subscription must receive a message on only one shard. Every shard computes the same
assignment (``group_assignment``), and the chosen shard routes a *private copy*: the message under a
topic prefix that only this group reads (``routing.private_copies``).
"""

from collections.abc import Iterable, Iterator
from typing import Final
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

_HASH_MULTIPLIER: Final = 2_654_435_761
"""Hashes a record number, so that group assignment does not follow the order of the writers."""
TOPICS_MAX: Final = 65_536
TOPICS_BYTES_MAX: Final = 4 << 20
"""Limits the topic cache, because a client can use a new topic for each message (P12)."""

type _Interest = tuple[bool, tuple[GroupAssignment, ...]]
"""Whether a filter of this shard may match a topic, and the groups of all shards that match it."""
_NO_INTEREST: Final[_Interest] = False, ()


class LogDelivery:
    """Passes the messages of the log to the router.

    index: the number of this shard.
    is_replaying: the shard is catching up after its start. It delivers no QoS 0 messages meanwhile,
        because its previous process may have sent them already (P18).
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
        """The versions of the router's filters and the membership table that the cache reflects."""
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
        """Route the messages of a record.

        ``expire_after`` counts from the record's date, however late the shard reads the record.

        are_own: this shard wrote the record.
        """
        self._router.retained.end_previews()
        interests, by_topic = self._valid_interests(), contents.by_topic
        sends_qos0 = not self.is_replaying and number > self._ahead_through
        turn = number * _HASH_MULTIPLIER >> 12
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
        """Allow the deletion of retained messages that had expired by ``time_ms``.

        Deletion follows the dates in the log instead of the local clock. So at each record, the
        same retained messages count against the limit on all shards.
        """
        self._read_through_ms = max(self._read_through_ms, time_ms)

    def receivers(self, contents: RecordContents) -> Iterator[Receiver]:
        """Yield the receivers that may queue a record's QoS 1 and 2 messages in memory."""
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
        has_filter = self._router.is_wanted(topic)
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
        """Route QoS 0 messages outside the order of the log.

        A retained message is only *previewed*: it is served from memory until the next record. It
        must not be stored, because its writer may crash before the message reaches the log.

        are_own: the messages were published on this shard, and bypass the log. Groups receive only
            such messages, because the shards' membership tables may differ at this moment.
        """
        for message in messages:
            topic, payload, flags, origin, date_ms, properties = message
            if flags & RETAINED:
                expires_ms = expiry_ms(date_ms, self._committer)
                value = Entry(0, topic, payload, 0, 0, origin, expires_ms, properties)
                self._router.retained.preview(value)
            if not flags & ONLY_RETAINED and self._router.is_wanted(topic):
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
                # Send a message with receipts only after the position is committed. Otherwise a
                # replay after a crash could find the subscribers gone, and report that the message
                # was never sent.
                saves_packet_id=qos > 0 and self._router.has_receipts(topic),
                age_ms=age_ms,
            )
        elif flags & RETAINED:
            value = Entry(0, topic, payload, qos, RETAINED, origin, expires_ms, properties)
            self._router.keep_retained(value)

    def _make_room(self, topic: bytes, payload: bytes, properties: bytes) -> None:
        """Delete expired retained messages now, if a new retained message needs their space."""
        retained = self._router.retained
        while not retained.takes(topic, payload, properties) and retained.expire():
            pass

    def _dated(self, message: LoggedMessage, date_ms: int) -> LoggedMessage:
        """Apply ``expire_after`` to a group's message, counting from the record's date.

        The message carries the deadline, because it may be handed to another shard much later.
        """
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
        """Route a message that is assigned to this shard's part of a group.

        If the group has neither members nor a record here, for example after a crash, the message
        is added to ``unwanted`` for reassignment.
        """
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
            # Send a QoS 2 message only after the position is committed. Then a message that is
            # replayed and reassigned after a crash cannot have reached a member (P15).
            saves_packet_id=flags & QOS_BITS == 2,
            flags=flags & RETAINED,
        )
