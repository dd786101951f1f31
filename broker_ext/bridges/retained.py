"""Keeps the retained messages of both brokers equal.

A retained message crosses like any other. But it may have QoS 0, meet a lost session, or pass a
message of the other broker on its way. MQTT has no date on a value, and no record of a deletion.

Rule 1. An outbound topic is *changed* from a retained message or a deletion on this broker, until
        the remote broker has confirmed the present value. The bridge's notes store that. A changed
        topic with no message on its way is *repaired*: its present value is sent, with QoS 1 at
        least, so that it is confirmed or becomes a dead letter.
Rule 2. Each connection *fetches* the remote values, by a SUBSCRIBE. The first retained message of a
        topic is then taken for its value, also on the next connection if this one ends first. It is
        skipped if it is the one that is here or has found no room, or if the topic is changed. But
        a message from before the SUBSCRIBE may come first, and then its copy is the one to skip.
Rule 3. Any other inbound message is retained, also on a topic that is changed or has just been
        sent. That topic is changed again, so both brokers end with the remote value.
Rule 4. But a value that a change has replaced while the bridge was offline is skipped: a connection
        has ended before it was acknowledged.
Rule 5. A message that is skipped for a change may be a new one, which has come behind ours. So the
        topic is *contested*: only its repair confirms it.
Rule 6. A value that came from the remote broker is deleted if a whole fetch does not bring it. An
        own value is not, because No Local or an ACL may hide it. But after a restore of this store
        it is, if the fetch brings at least as many own values as it lacks. What only a fetch
        without No Local brings is an own value.
Rule 7. A remote broker without the session may have lost its retained messages. Own values that
        only go out are sent again. The others are, unless the fetch brings a value that is here,
        too; and without that sign of life, rule 6 does not apply. One that reports a restore gets
        all own values and deletions again.
Rule 8. Before MQTT 5 and without ``try_private``, only fetched messages have RETAIN
        [MQTT-3.3.1-9]. A fetched value with QoS 2 has come before, so it is retained and not
        delivered. An empty message may be a deletion, so it subjects an own value to rule 6.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Container, Iterable
from dataclasses import dataclass, field
from typing import Final

from broker_ext.bridges.notes import BridgeNotes, Todo, checksum_of
from broker_ext.bridges.topics import TopicMap, covering
from broker_ext.config.bridges import BridgeOptions
from broker_ext.metrics.counters import DropReason
from broker_ext.routing.options import Options
from broker_ext.routing.retained import SEARCH_PAUSE_S, RetainedQueue
from broker_ext.routing.router import Router
from broker_ext.sessions.subscriber import Subscriber
from broker_ext.wire import Publish
from storage.api import RETAINED, Entry, RetainedDue, Subscription
from storage.topics.filters import matches

log = logging.getLogger("amqtt_durable.bridges")

UNWITNESSED_MAX: Final = 10
"""Values that an empty fetch may delete. More point to an ACL that hides all, or to a broker that
sends no retained messages for a filter with wildcards."""
WITHOUT_ROOM_MAX: Final = 100_000
"""Values beyond the limits of retained messages that a fetch recognises."""

_AS_PUBLISHED: Final = Options(retain=True)
_UNKNOWN: Final = 0
"""In place of the checksum of a replaced value."""


@dataclass(slots=True)
class Fetch:
    """One fetch of the remote values (rule 2).

    filters: the remote filters. Each that matches a topic brings its value.
    ours: the topics whose remote value may be older than the one here, each with the checksums of
        values that are known to be older.
    has_no_local: its subscriptions have that option.
    seen: each local topic that has come, and how many of its messages were taken for fetched ones.
    own_seen: how many of these topics had an own value.
    is_answered: the SUBACK has come.
    has_agreed: a value has come that is here, too.
    """

    filters: list[bytes]
    ours: dict[bytes, tuple[int, ...]]
    has_no_local: bool
    seen: Counter[bytes] = field(default_factory=Counter)
    own_seen: int = 0
    is_answered: bool = False
    has_agreed: bool = False


class MirroredRetained:
    """The retained messages of one bridge, over all its connections.

    notes: their ``topics`` are the changed ones, each with the checksum of the replaced value.
    fetch: None = no fetch is running.
    """

    def __init__(
        self, router: Router, options: BridgeOptions, topics: TopicMap, notes: BridgeNotes
    ) -> None:
        self.fetch: Fetch | None = None
        self._router = router
        self._store = router.retained
        self._options = options
        self._topics = topics
        self._notes = notes
        self._origin = options.session_id
        self._orphan = options.session_id + b"/orphan"
        """The origin of a remote value that the remote broker may have lost (rule 7)."""
        self._repaired: set[bytes] = set()
        self._contested: set[bytes] = set()
        self._rejected: set[bytes] = set()
        """Topics whose present value is a dead letter."""
        self._just_sent: tuple[set[bytes], set[bytes]] = set(), set()
        """Topics that come in, too, and were sent in this second and in the one before."""
        self._replaced: dict[bytes, int] | None = None
        """The changed topics at the CONNACK, until the remote backlog has arrived (rule 4)."""
        self._without_room: dict[int, int] = {}
        """The checksums of values that were delivered and not retained, by the topic's hash."""
        self._cut_fetch: Fetch | None = None
        """A fetch whose connection has ended, until the next one begins."""
        self._fetches_own = False
        """A fetch with No Local has brought an own value, so that does not hide them."""
        self._visible: set[bytes] = set()
        """The topics that the fetch before one without No Local has brought."""
        self._is_retain_cleared = False
        """Whether rule 8 applies."""
        self._is_full = False

    def _value(self, topic: bytes) -> bytes:
        value = self._store.get(topic)
        return b"" if value is None else value.payload

    def publish(self, topic: bytes, payload: bytes) -> None:
        """Retain a message on this broker. The bridge's own No Local keeps it from crossing."""
        if (shared_log := self._router.log_for(topic)) is not None:
            shared_log.publish(Entry(0, topic, payload, 1, RETAINED, self._origin))
        else:
            self._router.publish(topic, payload, 1, retain=True, origin=self._origin)

    # ------------------------------------------------------------------------------ outbound

    def will_retain(self, message: Entry) -> None:
        """Note a retained message or a deletion that this broker is about to apply."""
        topic = message.topic
        if message.origin == self._origin or self._topics.is_mirrored(topic):
            self._note_room(message)
        if not self._options.retain or self._topics.to_remote(topic) is None:
            return
        self._rejected.discard(topic)
        if message.origin == self._origin:
            is_conflict = any(topic in sent for sent in self._just_sent)
            if is_conflict and message.payload != self._value(topic):
                self._change(topic)
            elif message.payload and topic in self._notes.deleted:
                self._notes.remove(topic)
        elif self._store.takes(topic, message.payload, message.properties):
            self._change(topic, checksum_of(self._value(topic)))
        else:  # the remote broker may have room for it
            self._confirm(topic)

    def _note_room(self, message: Entry) -> None:
        key = hash(message.topic)
        self._without_room.pop(key, None)
        fits = self._store.takes(message.topic, message.payload, message.properties)
        if not fits and len(self._without_room) < WITHOUT_ROOM_MAX:
            self._without_room[key] = checksum_of(message.payload)

    def _change(self, topic: bytes, replaced: int = _UNKNOWN) -> None:
        notes, store = self._notes, self._store
        self._repaired.discard(topic)
        if self.fetch is not None:
            self.fetch.ours.setdefault(topic, (replaced,))
        if len(notes.topics) < 2 * store.messages_max and notes.topic_bytes < store.bytes_max:
            notes.put(topic, replaced)
            self._is_full = False
        elif not self._is_full:
            self._is_full = True
            log.warning(
                "bridge %r: too many retained topics have changed; further changes cross only "
                "if they are queued",
                self._options.name,
            )

    def _confirm(self, topic: bytes) -> None:
        self._notes.remove(topic)
        self._repaired.discard(topic)
        self._contested.discard(topic)

    def crossed(self, message: Entry) -> None:
        """Note that the remote broker has a retained message or a deletion."""
        topic, value = message.topic, self._value(message.topic)
        if message.payload != value:
            if value or topic in self._notes.deleted:
                self._change(topic)
        elif topic not in self._contested:
            self._confirm(topic)
            if not value:
                self._notes.put_deleted(topic)
        self.applied(topic)

    def applied(self, topic: bytes) -> None:
        """Note that the remote broker may have applied a value only now."""
        if self._topics.is_mirrored(topic):
            self._just_sent[0].add(topic)

    def given_up(self, message: Entry) -> None:
        """Note that the remote broker does not take a retained message or a deletion."""
        if message.payload == self._value(message.topic):
            self._give_up(message.topic)

    def _give_up(self, topic: bytes) -> None:
        self._confirm(topic)
        if topic in self._store.messages:
            self._rejected.add(topic)

    @property
    def has_changes(self) -> bool:
        """Whether a topic is changed."""
        return bool(self._notes.topics)

    def repair(self, subscriber: Subscriber, on_their_way: Container[bytes]) -> None:
        """Send the values of changed topics, as far as the session has send quota (rule 1).

        on_their_way: the topics of all retained messages that the session has yet to deliver.
        """
        ended = []
        for topic in self._notes.topics:
            if not subscriber.window.has_quota:
                break
            if topic in on_their_way:
                continue
            if topic in self._repaired or self._topics.to_remote(topic) is None:
                ended.append(topic)  # the session has given it up, or its pattern is gone
                continue
            self._repaired.add(topic)
            self._contested.discard(topic)
            value = self._own(topic) or Entry(0, topic, b"", 1)
            granted = max((s.qos for s in subscriber.subscriptions.match(topic)), default=0)
            qos = max(min(value.qos, granted), 1)
            subscriber.deliver(value._replace(flags=RETAINED), qos, _AS_PUBLISHED)
        for topic in ended:
            self._give_up(topic)

    def _own(self, topic: bytes) -> Entry | None:
        """Return the value of a topic, as an own one: No Local may hide it from the next fetch."""
        value = self._store.get(topic)
        if value is not None and not self._is_own(value):
            self._set_origin(value, b"")
        return self._store.get(topic)

    def _is_own(self, value: Entry) -> bool:
        return value.origin not in (self._origin, self._orphan)

    def _set_origin(self, value: Entry, origin: bytes) -> None:
        self._store.keep(
            value.topic, value.payload, value.qos, origin, value.expires_ms, value.properties
        )

    async def offer(self, filters: Iterable[bytes], *, mirrored: bool | None = None) -> None:
        """Have the own values of some local filters sent.

        mirrored: only the topics that come in, too (True), or only the others. None = all.
        """
        async for value in self._values(filters):
            if mirrored in {None, self._topics.is_mirrored(value.topic)}:
                self._offer(value)

    def offer_deletions(self) -> None:
        """Have the deletions that have crossed sent again."""
        for topic in list(self._notes.deleted):
            if self._store.get(topic) is None:
                self._change(topic)

    def _offer(self, value: Entry) -> None:
        if self._options.retain and self._is_own(value) and value.topic not in self._rejected:
            self._change(value.topic)

    async def _values(self, filters: Iterable[bytes]) -> AsyncIterator[Entry]:
        for name in filters:
            queue = RetainedQueue(Subscription(name, 0, 0), RetainedDue(0, self._store.newest))
            for value in self._store.match(queue):
                if value is None:
                    await asyncio.sleep(SEARCH_PAUSE_S)
                else:
                    yield value

    # ------------------------------------------------------------------------------- inbound

    def connected(self, options: BridgeOptions, *, is_resumed: bool) -> None:
        """Begin a connection: the remote broker's backlog comes first.

        options: as they are adapted to the remote broker.
        is_resumed: the remote session may be the one of the last connection.
        """
        cut = self.fetch or self._cut_fetch
        if cut is None and Todo.END_FETCH in self._notes:  # this broker has ended during it
            cut = Fetch(list(covering(options.remote_filters())), {}, has_no_local=True)
        self._cut_fetch = cut if is_resumed else None
        self.fetch = None
        self._replaced = dict(self._notes.topics)
        self._is_retain_cleared = options.version < 5 and not options.try_private

    def backlog_has_arrived(self) -> None:
        """Note that inbound messages are new ones from now on."""
        self._replaced = None

    def next_second(self) -> None:
        """Forget what was sent a while ago, unless a backlog may have older messages (rule 3)."""
        if self._replaced is None:
            self._just_sent = set(), self._just_sent[0]

    def begin_fetch(
        self, filters: Iterable[bytes], on_their_way: Iterable[bytes], *, no_local: bool
    ) -> None:
        """Note that a SUBSCRIBE asks for the retained messages of some remote filters."""
        changed = self._notes.topics
        ours: dict[bytes, tuple[int, ...]] = {
            topic: (changed.get(topic, _UNKNOWN), checksum_of(self._value(topic)))
            for topic in (*changed, *on_their_way)
        }
        self.fetch, self._cut_fetch = Fetch(list(filters), ours, no_local), None
        self._notes.add(Todo.END_FETCH)

    def drop_fetch(self) -> None:
        """End a fetch without conclusions."""
        self.fetch = None
        self._notes.done(Todo.END_FETCH)

    def subscribed(self) -> None:
        """Note a SUBACK."""
        if self.fetch is not None:
            self.fetch.is_answered = True

    def skips(self, packet: Publish, topic: bytes) -> bool:
        """Note an inbound message, and return whether it must not be routed.

        topic: its local topic.
        """
        payload, value = packet.payload, self._store.get(topic)
        if not packet.retain:
            if self._is_retain_cleared and not payload and value is not None:
                self._doubt(value)
            return False
        fetch = self._fetch_of(packet, topic, value)
        if payload and self._skips_value(packet, topic, fetch):
            return True
        if payload and fetch is not None and self._is_before_copy(packet, value, fetch):
            fetch.seen[topic] -= 1
        return False

    def _is_before_copy(self, packet: Publish, value: Entry | None, fetch: Fetch) -> bool:
        """Return whether the fetched copy of a message with a new value is yet to come."""
        if fetch is not self.fetch and not packet.dup:
            return False  # a remote broker may leave out the copy of a value that is replaced
        would_be_queued = packet.qos and Todo.DELIVER_FETCH not in self._notes
        has_copy = value is not None and not self._is_hidden(value)
        return bool(would_be_queued and has_copy) or not fetch.is_answered

    def _is_hidden(self, value: Entry) -> bool:
        is_sent = self._is_own(value) and self._topics.is_mirrored(value.topic)
        return is_sent and not self._fetches_own

    def _skips_value(self, packet: Publish, topic: bytes, fetch: Fetch | None) -> bool:
        """fetch: the one that the message is taken to belong to, None = it is a new message."""
        if self._has_come(topic, packet.payload):
            if fetch is not None and packet.topic != self._options.state_topic.encode():
                fetch.has_agreed = True
            return fetch is not None
        if fetch is not None and Todo.DRAIN in self._notes and self._topics.is_mirrored(topic):
            return True  # the fetch behind the backlog brings it again
        if self._is_outdated(packet, topic, fetch):
            self._router.metrics.drop(DropReason.SUPERSEDED)
            return True
        has_come_as_message = self._is_retain_cleared and Todo.DELIVER_FETCH not in self._notes
        if fetch is not None and has_come_as_message and packet.qos == 2:
            self._keep(Entry(0, topic, packet.payload, packet.qos, RETAINED, self._origin))
            return True
        return False

    def _keep(self, value: Entry) -> None:
        """Retain a value without delivering it."""
        if (shared_log := self._router.log_for(value.topic)) is not None:
            shared_log.retain(value)
        else:
            self._set_origin(value, value.origin)

    def _doubt(self, value: Entry) -> None:
        """Let the next fetch decide whether a value is deleted (rule 8)."""
        if self._is_own(value) and value.topic not in self._notes.topics:
            self._set_origin(value, self._origin)

    def _fetch_of(self, packet: Publish, topic: bytes, value: Entry | None) -> Fetch | None:
        """Count a retained message, and return the fetch that it is taken to belong to."""
        fetch = self.fetch or self._cut_fetch
        if fetch is None:
            return None
        if fetch is self._cut_fetch:
            fetch.is_answered |= packet.dup  # the SUBSCRIBE may have arrived
            if not (packet.qos and fetch.is_answered) or (value and self._is_hidden(value)):
                return None
        elif topic not in fetch.seen and value is not None and self._is_own(value):
            fetch.own_seen += 1
            self._fetches_own |= fetch.has_no_local and packet.payload == value.payload
        fetch.seen[topic] += 1
        copies = sum(matches(name, packet.topic) for name in fetch.filters)
        return fetch if fetch.seen[topic] <= copies else None

    def _has_come(self, topic: bytes, payload: bytes) -> bool:
        """Return whether a value is the one that is here, or that has found no room."""
        delivered = self._without_room.get(hash(topic))
        return payload == self._value(topic) or delivered == checksum_of(payload)

    def _is_outdated(self, packet: Publish, topic: bytes, fetch: Fetch | None) -> bool:
        """Return whether a value gives way to a change on this broker (rules 2, 4 and 5)."""
        checksum = checksum_of(packet.payload)
        older = None if fetch is None else fetch.ours.get(topic)
        is_replaced = self._replaced is not None and self._replaced.get(topic) == checksum
        if is_replaced and self.fetch is not None:
            self.fetch.has_agreed = True
        is_no_answer = packet.dup or fetch is not None or topic in self._notes.topics
        is_older = checksum in (older or ()) or (is_replaced and is_no_answer)
        if not (is_older or (older is not None and fetch is self.fetch)):
            return False
        # A new message may have the payload of an old one. A repair would repeat QoS 2, though.
        value = self._store.get(topic)
        if not (is_older and (packet.dup or (value is not None and value.qos == 2))):
            self._change(topic)
            self._contested.add(topic)
        return True

    async def end_fetch(self, *, is_whole: bool) -> None:
        """Draw the conclusions of a fetch of all filters (rules 6 and 7).

        is_whole: every remote value has come.
        """
        fetch = self.fetch
        assert fetch is not None
        is_intact = fetch.has_agreed or Todo.COMPARE not in self._notes
        gone, own_gone = [], []
        async for value in self._missing(fetch):
            topic = value.topic
            if value.origin == self._origin:
                if not is_intact:
                    self._set_origin(value, self._orphan)
                elif topic not in fetch.ours:
                    gone.append(value)
            elif self._topics.is_mirrored(topic) and topic not in fetch.ours:
                if not is_intact:
                    self._offer(value)
                elif self._may_be_from_backup(value):
                    own_gone.append(value)
        if len(own_gone) <= fetch.own_seen:
            gone += own_gone
        if is_whole and (fetch.seen or len(gone) <= UNWITNESSED_MAX):
            for value in gone:
                if self._store.get(value.topic) is value:
                    self.publish(value.topic, b"")
        self._note_hidden(fetch)
        self.drop_fetch()
        self._notes.done(Todo.COMPARE)

    def _note_hidden(self, fetch: Fetch) -> None:
        """Own the values that No Local hides, or the next fetch would delete them."""
        if not fetch.has_no_local:
            for topic in fetch.seen.keys() - self._visible:
                self._own(topic)
        is_compared = fetch.has_no_local and Todo.FETCH_OWN in self._notes
        self._visible = set(fetch.seen) if is_compared else set()

    async def _missing(self, fetch: Fetch) -> AsyncIterator[Entry]:
        """Iterate over the values of inbound patterns that a fetch has not brought."""
        inbound = {one.local_filter for one in self._options.inbound if not one.group}
        state_topic = self._options.local_state_topic.encode()
        async for value in self._values(inbound):
            if value.topic not in fetch.seen and value.topic != state_topic:
                yield value

    def _may_be_from_backup(self, value: Entry) -> bool:
        is_sent = self._options.retain and self._is_own(value)
        return is_sent and Todo.CHECK_OWN in self._notes and value.offset <= self._store.base
