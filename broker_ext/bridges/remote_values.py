"""What becomes of the retained messages of the remote broker. ``retained`` has the other direction.

Rule 1. Each connection *fetches* the remote values, by a SUBSCRIBE. MQTT does not mark the copies.
        So the first retained message of a topic is taken for one, also on the next connection if
        this one ends first. It is skipped if it is the value that is here or has found no room, or
        if the topic has changed here. But a message from before the SUBSCRIBE may come first, and
        then its copy is the one to skip. The copy of a value stays one if it is repeated after the
        value has changed.
Rule 2. Any other message is routed. But a value that a change has replaced while the bridge was
        offline is skipped: a connection has ended before it was acknowledged.
Rule 3. A message that is skipped for a change may be a new one, so its topic is contested. Once a
        remote value has replaced the change, only an own value that comes back is skipped for it.
Rule 4. A value that came from the remote broker is deleted if a whole fetch does not bring it. An
        own value is not, because No Local or an ACL may hide it. But after a restore of this store
        it is, if No Local hides nothing, and the fetch brings at least as many own topics as it
        lacks. What only a fetch without No Local brings is an own value, and so is what may be
        hidden after an import.
Rule 5. A remote broker without the session may have lost its retained messages. Unless the fetch
        brings a value that is here, too, own values are sent again, and rule 4 does not apply.
Rule 6. Before MQTT 5 and without ``try_private``, only fetched messages have RETAIN
        [MQTT-3.3.1-9]. A fetched value with QoS 2 has come before, so it is retained and not
        delivered. An empty message may be a deletion, so it subjects an own value to rule 4.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass, field
from typing import Final

from broker_ext.bridges.notes import BridgeNotes, Todo, checksum_of
from broker_ext.bridges.retained import REFILL, UNKNOWN, MirroredRetained
from broker_ext.bridges.topics import TopicMap, covering
from broker_ext.config.bridges import BridgeOptions
from broker_ext.metrics.counters import DropReason
from broker_ext.routing.router import Router
from broker_ext.wire import Publish
from storage.api import RETAINED, Entry
from storage.topics.filters import matches

UNWITNESSED_MAX: Final = 10
"""Values that an empty fetch may delete. More point to an ACL that hides all, or to a broker that
sends no retained messages for a filter with wildcards."""
WITHOUT_ROOM_MAX: Final = 100_000
"""Values beyond the limits of retained messages that a fetch recognises."""
_DUP: Final = 0x08


@dataclass(slots=True)
class Fetch:
    """One fetch of the remote values (rule 1).

    filters: the remote filters. Each that matches a topic brings its value.
    ours: the topics whose remote value may be older than the one here, each with the checksums of
        values that are known to be older. With UNKNOWN among them, any value may be.
    has_no_local: its subscriptions have that option.
    seen: each local topic that has come, and how many of its messages were taken for fetched ones.
    own_seen: those of these topics that had an own value.
    is_answered: the SUBACK has come, and all messages before it were taken.
    has_repetition: a later connection has brought DUP, so the SUBSCRIBE may have arrived.
    left: the packet ids of messages that were left for the next connection, 0 = an unknown one.
        They are repetitions there, also without DUP.
    has_agreed: a value has come that is here, too.
    copies: for each topic, the packet id and checksum of its first message with QoS 1 or 2, if
        that had the value that was here, else None.
    """

    filters: list[bytes]
    ours: dict[bytes, tuple[int, ...]]
    has_no_local: bool
    seen: Counter[bytes] = field(default_factory=Counter)
    own_seen: set[bytes] = field(default_factory=set)
    is_answered: bool = False
    has_repetition: bool = False
    left: set[int] = field(default_factory=set)
    has_agreed: bool = False
    copies: dict[bytes, tuple[int, int] | None] = field(default_factory=dict)


class RemoteValues:
    """The inbound retained messages of one bridge, over all its connections.

    fetch: None = no fetch is running.
    adopted: the topics that only a fetch without No Local has brought. They may have been new ones,
        which a further fetch shows.
    """

    def __init__(
        self,
        router: Router,
        options: BridgeOptions,
        topics: TopicMap,
        notes: BridgeNotes,
        local: MirroredRetained,
    ) -> None:
        self.fetch: Fetch | None = None
        self.adopted: set[bytes] = set()
        self._router = router
        self._store = router.retained
        self._options = options
        self._topics = topics
        self._notes = notes
        self._local = local
        self._replaced: dict[bytes, int] | None = None
        """The changed topics at the CONNACK, until the remote backlog has arrived (rule 2)."""
        self._set_back: set[bytes] = set()
        """The topics whose value is of a QoS 1 message with DUP, until the backlog has arrived."""
        self._without_room: dict[int, int] = {}
        """The checksums of values that were delivered and not retained, by the topic's hash."""
        self._cut_fetch: Fetch | None = None
        """A fetch whose connection has ended, until the next one begins."""
        self._fetches_own = False
        """A fetch with No Local has brought an own value, so that does not hide them."""
        self._visible: set[bytes] = set()
        """The topics that the fetch before one without No Local has brought."""
        self._own_visible: set[bytes] = set()
        self.is_retain_cleared = False
        """Whether rule 6 applies."""
        local.on_change = self._has_changed

    def _has_changed(self, topic: bytes, replaced: int) -> None:
        self.adopted.discard(topic)
        if (fetch := self.unfinished_fetch) is not None:
            fetch.ours.setdefault(topic, (replaced,))

    def will_retain(self, message: Entry) -> None:
        """Note whether this broker has room for a value that a fetch may bring."""
        if message.origin != self._local.origin and not self._topics.is_mirrored(message.topic):
            return
        key = hash(message.topic)
        self._without_room.pop(key, None)
        fits = self._store.takes(message.topic, message.payload, message.properties)
        if not fits and len(self._without_room) < WITHOUT_ROOM_MAX:
            self._without_room[key] = checksum_of(message.payload)

    @property
    def unfinished_fetch(self) -> Fetch | None:
        """The fetch whose messages may come: a running one, or one that was cut."""
        return self.fetch or self._cut_fetch

    @property
    def awaits_backlog(self) -> bool:
        """Whether inbound messages may be older than this connection."""
        return self._replaced is not None

    def connected(self, options: BridgeOptions, *, is_resumed: bool) -> None:
        """Begin a connection: the remote broker's backlog comes first.

        options: as they are adapted to the remote broker.
        is_resumed: the remote session may be the one of the last connection.
        """
        cut = self.unfinished_fetch
        if cut is None and Todo.END_FETCH in self._notes:  # this broker has ended during it
            cut = Fetch(list(covering(options.remote_filters())), {}, has_no_local=True)
        self._cut_fetch = cut if is_resumed else None
        self.fetch = None
        self._visible, self._own_visible = set(), set()
        self._replaced = dict(self._notes.topics)
        self._set_back.clear()
        self.is_retain_cleared = options.version < 5 and not options.try_private

    def backlog_has_arrived(self) -> None:
        """Note that inbound messages are new ones from now on."""
        self._replaced = None
        self._set_back.clear()

    def begin_fetch(
        self, filters: Iterable[bytes], on_their_way: Iterable[bytes], *, no_local: bool
    ) -> None:
        """Note that a SUBSCRIBE asks for the retained messages of some remote filters."""
        changed = self._notes.topics
        ours: dict[bytes, tuple[int, ...]] = {
            topic: (
                REFILL if self._local.is_refill(topic) else UNKNOWN,
                changed.get(topic, UNKNOWN),
                checksum_of(self._local.payload_of(topic)),
            )
            for topic in (*changed, *on_their_way)
        }
        self.fetch, self._cut_fetch = Fetch(list(filters), ours, no_local), None
        self._notes.add(Todo.END_FETCH)

    def drop_fetch(self) -> None:
        """End a fetch without conclusions."""
        fetch, self.fetch = self.fetch, None
        assert fetch is not None
        is_compared = fetch.has_no_local and Todo.FETCH_OWN in self._notes
        self._visible = self._visible.union(fetch.seen) if is_compared else set()
        self._own_visible = self._own_visible | fetch.own_seen if is_compared else set()
        if fetch.left:
            self._cut_fetch = fetch
        else:
            self._notes.done(Todo.END_FETCH)

    def subscribed(self) -> None:
        """Note a SUBACK."""
        if self.fetch is not None and not self.fetch.left:
            self.fetch.is_answered = True

    def message_is_left(self, packet_id: int = 0) -> None:
        """Note that a message stays with the remote broker, for the next connection."""
        if (fetch := self.unfinished_fetch) is not None:
            fetch.left.add(packet_id)

    def note_copy(self, packet: Publish, topic: bytes) -> None:
        """Note whether a message with QoS 1 or 2 is a copy, also if it is left (rule 1)."""
        fetch = self.unfinished_fetch
        if fetch is None or not packet.retain:
            return
        message = packet.packet_id, checksum_of(packet.payload)
        if topic not in fetch.copies:
            value = self._store.get(topic)
            is_copy = (
                (fetch is self.fetch or fetch.is_answered)
                and 0 not in fetch.left
                and value is not None
                and value.payload == packet.payload
                and not self._is_hidden(value)
            )
            fetch.copies[topic] = message if is_copy else None
        elif (copy := fetch.copies[topic]) and copy[0] == packet.packet_id and copy != message:
            fetch.copies[topic] = None  # it was acknowledged, and its packet id is used again

    def _is_outdated_copy(self, packet: Publish, topic: bytes) -> bool:
        """Return whether a message repeats the copy of a value that has been replaced since."""
        fetch = self._cut_fetch
        if fetch is None or not packet.dup or self._has_come(topic, packet.payload):
            return False
        return fetch.copies.get(topic) == (packet.packet_id, checksum_of(packet.payload))

    def repeated(self, packet: Publish, topic: bytes) -> None:
        """Note a QoS 2 message with DUP that has been taken before. It is not routed again, but an
        older one with QoS 1 is, which must not stay the topic's value."""
        if self._cut_fetch is not None:
            self._cut_fetch.has_repetition = True
        if packet.retain and topic in self._set_back:
            self._keep(Entry(0, topic, packet.payload, packet.qos, RETAINED, self._local.origin))

    def skips(self, packet: Publish, topic: bytes) -> bool:
        """Note an inbound message, and return whether it must not be routed.

        topic: its local topic.
        """
        payload, value = packet.payload, self._store.get(topic)
        if not packet.retain:
            if self.is_retain_cleared and not payload and value is not None:
                self._doubt(value)
            return False
        if packet.qos and self._cut_fetch is not None and packet.packet_id in self._cut_fetch.left:
            self._cut_fetch.left.remove(packet.packet_id)
            packet = packet._replace(flags=packet.flags | _DUP)
        fetch = self._fetch_of(packet, topic, value)
        if payload and self._skips_value(packet, topic, fetch):
            return True
        if payload and fetch is not None and self._is_before_copy(packet, value, fetch):
            fetch.seen[topic] -= 1
        if packet.dup and packet.qos == 1 and self.awaits_backlog:
            self._set_back.add(topic)
        return False

    def _is_before_copy(self, packet: Publish, value: Entry | None, fetch: Fetch) -> bool:
        """Return whether the fetched copy of a message with a new value is yet to come."""
        if fetch is not self.fetch and not packet.dup:
            return False  # a remote broker may leave out the copy of a value that is replaced
        would_be_queued = packet.qos and Todo.DELIVER_FETCH not in self._notes
        has_copy = value is not None and not self._is_hidden(value)
        return bool(would_be_queued and has_copy) or not fetch.is_answered

    def _is_hidden(self, value: Entry) -> bool:
        is_sent = self._local.is_own(value) and self._topics.is_mirrored(value.topic)
        return is_sent and not self._fetches_own

    def _skips_value(self, packet: Publish, topic: bytes, fetch: Fetch | None) -> bool:
        """fetch: the one that the message is taken to belong to, None = it is a new message."""
        if self._has_come(topic, packet.payload):
            if fetch is not None and packet.topic != self._options.state_topic.encode():
                fetch.has_agreed = True
            return fetch is not None
        if fetch is not None and Todo.DRAIN in self._notes and self._topics.is_mirrored(topic):
            return True  # the fetch behind the backlog brings it again
        if self._is_outdated_copy(packet, topic) or self._is_outdated(packet, topic, fetch):
            self._router.metrics.drop(DropReason.SUPERSEDED)
            return True
        has_come_as_message = self.is_retain_cleared and Todo.DELIVER_FETCH not in self._notes
        if fetch is not None and has_come_as_message and packet.qos == 2:
            self._keep(Entry(0, topic, packet.payload, packet.qos, RETAINED, self._local.origin))
            return True
        return False

    def _keep(self, value: Entry) -> None:
        """Retain a value without delivering it."""
        if (shared_log := self._router.log_for(value.topic)) is not None:
            shared_log.retain(value)
        else:
            self._router.keep_retained(value)

    def _doubt(self, value: Entry) -> None:
        """Let the next fetch decide whether a value is deleted (rule 6)."""
        if not self._local.is_own(value):
            return
        if value.topic not in self._notes.topics:
            self._local.keep(value, self._local.origin)
        elif self._local.has_just_sent(value.topic, checksum_of(value.payload)):
            self._local.doubt_when_confirmed(value.topic)

    def _fetch_of(self, packet: Publish, topic: bytes, value: Entry | None) -> Fetch | None:
        """Count a retained message, and return the fetch that it is taken to belong to."""
        fetch = self.unfinished_fetch
        if fetch is None:
            return None
        if fetch is self._cut_fetch:
            fetch.has_repetition |= packet.dup
            has_arrived = fetch.is_answered or fetch.has_repetition
            was_hidden = value and self._is_hidden(value) and topic not in fetch.ours
            if not (packet.qos and has_arrived) or was_hidden:
                return None
        elif topic in self.adopted and fetch.has_no_local and value is not None:
            self.adopted.remove(topic)
            self._local.keep(value, self._local.origin)
        elif topic not in fetch.seen and value is not None and self._local.is_own(value):
            fetch.own_seen.add(topic)
            self._fetches_own |= fetch.has_no_local and packet.payload == value.payload
        fetch.seen[topic] += 1
        copies = sum(matches(name, packet.topic) for name in fetch.filters)
        return fetch if fetch.seen[topic] <= copies else None

    def _has_come(self, topic: bytes, payload: bytes) -> bool:
        """Return whether a value is the one that is here, or that has found no room."""
        delivered = self._without_room.get(hash(topic))
        return payload == self._local.payload_of(topic) or delivered == checksum_of(payload)

    def _is_outdated(self, packet: Publish, topic: bytes, fetch: Fetch | None) -> bool:
        """Return whether a value gives way to a change on this broker (rules 1 to 3)."""
        checksum = checksum_of(packet.payload)
        older = () if fetch is None else fetch.ours.get(topic, ())
        is_replaced = self._replaced is not None and self._replaced.get(topic) == checksum
        if is_replaced and self.fetch is not None:
            self.fetch.has_agreed = True
        is_changed = topic in self._notes.topics and not self._local.is_refill(topic)
        is_no_answer = packet.dup or fetch is not None or is_changed
        is_older = checksum in older or (is_replaced and is_no_answer)
        may_be_older = bool(older) and fetch is self.fetch and (is_changed or UNKNOWN in older)
        if self.fetch is not None and topic in self.fetch.ours:
            # a message that was skipped may have been taken for the copy of an own value
            may_be_older |= is_changed and self._local.has_just_sent(topic, checksum)
        value = self._store.get(topic)
        if not (is_older or may_be_older):
            return False
        has_lost = value is not None and self._local.is_remote(value)
        if has_lost and not self._local.has_just_sent(topic, checksum):
            return False
        # A new message may have the payload of an old one. A repair would repeat QoS 2, though.
        if not (is_older and (packet.dup or (value is not None and value.qos == 2))):
            self._local.contest(topic)
        return True

    async def end_fetch(self, *, is_whole: bool) -> None:
        """Draw the conclusions of a fetch of all filters (rules 4 and 5).

        is_whole: every remote value has come.
        """
        fetch = self.fetch
        assert fetch is not None
        is_intact = fetch.has_agreed or Todo.COMPARE not in self._notes
        gone, own_gone = [], []
        async for value in self._missing(fetch):
            topic = value.topic
            if self._local.is_remote(value):
                if not is_intact:
                    self._local.keep(value, self._local.orphan)
                elif topic not in fetch.ours:
                    gone.append(value)
            elif self._topics.is_mirrored(topic) and topic not in fetch.ours:
                if not is_intact:
                    self._local.offer_value(value, REFILL)
                elif self._may_be_from_backup(value):
                    own_gone.append(value)
        shows_own = self._fetches_own or self.is_retain_cleared or not fetch.has_no_local
        if shows_own and len(own_gone) <= len(fetch.own_seen | self._own_visible):
            gone += own_gone
        if is_whole and (fetch.seen or len(gone) <= UNWITNESSED_MAX):
            self._delete(gone, may_be_hidden=Todo.ADOPT in self._notes and not shows_own)
        if not fetch.has_no_local:
            self._adopt(fetch.seen.keys() - self._visible)
        self.drop_fetch()
        self._notes.done(Todo.COMPARE)

    def _adopt(self, topics: Iterable[bytes]) -> None:
        """Own the values that No Local may hide, or the next fetch would delete them."""
        for topic in topics:
            value = self._store.get(topic)
            if value is not None and not self._local.is_own(value):
                self._local.adopt(topic)
                self.adopted.add(topic)

    def _delete(self, values: list[Entry], *, may_be_hidden: bool) -> None:
        for value in values:
            if self._store.get(value.topic) is not value:
                continue
            is_old = value.offset <= self._store.base
            if may_be_hidden and is_old and self._topics.is_mirrored(value.topic):
                self._local.adopt(value.topic)
            else:
                self._local.publish(value.topic, b"")
        self._notes.done(Todo.ADOPT)

    async def _missing(self, fetch: Fetch) -> AsyncIterator[Entry]:
        """Iterate over the values of inbound patterns that a fetch has not brought."""
        inbound = {one.local_filter for one in self._options.inbound if not one.group}
        state_topic = self._options.local_state_topic.encode()
        async for value in self._local.matching(inbound):
            if value.topic not in fetch.seen and value.topic != state_topic:
                yield value

    def _may_be_from_backup(self, value: Entry) -> bool:
        is_sent = self._options.retain and self._local.is_own(value)
        return is_sent and Todo.CHECK_OWN in self._notes and value.offset <= self._store.base
