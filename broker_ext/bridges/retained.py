"""Gets the retained messages of this broker to the remote one.

A retained message crosses like any other. But it may have QoS 0, meet a lost session, or pass a
message of the other broker on its way. MQTT has no date on a value, and no record of a deletion.

Rule 1. An outbound topic is *changed* from a retained message or a deletion on this broker, until
        the remote broker has confirmed the present value. The bridge's notes store that. A changed
        topic with no message on its way is *repaired*: its present value is sent, with QoS 1 at
        least, so that it is confirmed or becomes a dead letter.
Rule 2. An inbound value may have passed a repair, or a value that has just been sent. Its topic is
        changed again, so both brokers end with the remote value.
Rule 3. Only its repair confirms a *contested* topic: the remote broker may have got another value
        behind the ones that are on their way.
Rule 4. A value is an *own* one, unless it has come from the remote broker and was not sent back.
        It may have come under a former name of the bridge.
Rule 5. A changed topic of a backup is *superseded* if the remote broker has a value that the backup
        does not know. Its backlog then crosses without RETAIN, and it is not repaired. If that
        value turns up in the backlog, it was in flight, and those behind it are the newer ones.
Rule 6. A value that is sent again because a fetch has lacked it is a *refill*. It is repaired as a
        change is, but any remote value is newer. So a later connection fetches before it refills.

``remote_values`` decides about inbound values.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Container, Iterable
from typing import Final, TypeAlias

from broker_ext.bridges.notes import BridgeNotes, checksum_of
from broker_ext.bridges.topics import TopicMap
from broker_ext.config.bridges import BRIDGE_PREFIX, BridgeOptions
from broker_ext.routing.options import Options
from broker_ext.routing.retained import SEARCH_PAUSE_S, RetainedQueue
from broker_ext.routing.router import Router
from broker_ext.sessions.subscriber import Subscriber
from storage.api import RETAINED, Entry, RetainedDue, Subscription

log = logging.getLogger("amqtt_durable.bridges")

_AS_PUBLISHED: Final = Options(retain=True)
_ORPHAN: Final = b"/orphan"
UNKNOWN: Final = 0
"""In place of the checksum of a replaced value."""
REFILL: Final = -2
"""Likewise, for rule 6."""
JUST_SENT_MAX: Final = 128
_Sent: TypeAlias = dict[bytes, tuple[int, ...]]
"""Topic -> the checksums of its last values, JUST_SENT_MAX at most."""


class MirroredRetained:
    """The retained messages of one bridge, over all its connections.

    notes: their ``topics`` are the changed ones, each with the checksum of the replaced value.
    on_change: gets each topic that changes, and the checksum of the replaced value.
    origin: that of a value from the remote broker.
    orphan: that of such a value, if the remote broker may have lost it.
    """

    def __init__(
        self, router: Router, options: BridgeOptions, topics: TopicMap, notes: BridgeNotes
    ) -> None:
        self.on_change: Callable[[bytes, int], None] = lambda *_: None
        self.origin = options.session_id
        self.orphan = options.session_id + _ORPHAN
        self._router = router
        self._store = router.retained
        self._options = options
        self._topics = topics
        self._notes = notes
        self._repaired: set[bytes] = set()
        self._contested: set[bytes] = set()
        self._doubted: set[bytes] = set()
        """Changed topics whose value the remote broker may have got, and then deleted."""
        self._superseded: dict[bytes, int] = {}
        """Each with the checksum of the remote value."""
        self._rejected: set[bytes] = set()
        """Topics whose present value is a dead letter."""
        self._just_sent: tuple[_Sent, _Sent] = {}, {}
        """Of topics that come in, too: what was sent in this second, and in the one before."""
        self._is_full = False

    def payload_of(self, topic: bytes) -> bytes:
        """Return the payload of a topic's value, b"" = there is none."""
        value = self._store.get(topic)
        return b"" if value is None else value.payload

    def publish(self, topic: bytes, payload: bytes) -> None:
        """Retain a message on this broker. The bridge's own No Local keeps it from crossing."""
        if (shared_log := self._router.log_for(topic)) is not None:
            shared_log.publish(Entry(0, topic, payload, 1, RETAINED, self.origin))
        else:
            self._router.publish(topic, payload, 1, retain=True, origin=self.origin)

    def will_retain(self, message: Entry) -> None:
        """Note a retained message or a deletion that this broker is about to apply."""
        topic = message.topic
        if not self._options.retain or self._topics.to_remote(topic) is None:
            return
        self._rejected.discard(topic)
        if message.origin == self.origin:
            is_conflict = topic in self._repaired or any(topic in sent for sent in self._just_sent)
            if is_conflict and message.payload != self.payload_of(topic):
                self._change(topic)
            elif message.payload and topic in self._notes.deleted:
                self._notes.remove(topic)
        elif self._store.takes(topic, message.payload, message.properties):
            self._superseded.pop(topic, None)
            self._notes.put_of_backup(topic, is_of_backup=False)
            self._change(topic, checksum_of(self.payload_of(topic)))
        else:  # the remote broker may have room for it
            self._confirm(topic)

    def _change(self, topic: bytes, replaced: int = UNKNOWN) -> None:
        notes, store = self._notes, self._store
        self._repaired.discard(topic)
        self._doubted.discard(topic)
        self.on_change(topic, replaced)
        if self.is_refill(topic):
            notes.remove(topic)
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

    def is_refill(self, topic: bytes) -> bool:
        """Return whether a topic is noted only for rule 6."""
        return self._notes.topics.get(topic) == REFILL

    def _confirm(self, topic: bytes) -> None:
        self._notes.remove(topic)
        self._repaired.discard(topic)
        self._contested.discard(topic)
        self._doubted.discard(topic)
        self._superseded.pop(topic, None)

    def compare_with_backup(self, topic: bytes, remote_payload: bytes) -> None:
        """Apply rule 5 to a remote value."""
        notes, checksum = self._notes, checksum_of(remote_payload)
        replaced = notes.topics[topic] if topic in notes.of_backup else UNKNOWN
        if replaced != UNKNOWN and checksum not in (replaced, notes.crossed.get(topic)):
            self._superseded[topic] = checksum

    def is_superseded(self, message: Entry) -> bool:
        """Apply rule 5 to the next outbound message with RETAIN."""
        remote = self._superseded.get(message.topic)
        if remote is not None and remote == checksum_of(message.payload):
            del self._superseded[message.topic]
        return message.topic in self._superseded

    def crossed(self, message: Entry) -> None:
        """Note that the remote broker has a retained message or a deletion."""
        topic, value = message.topic, self.payload_of(message.topic)
        if topic in self._superseded:
            return
        if message.payload != value:
            if value or topic in self._notes.deleted:
                self._change(topic)
            self._notes.put_crossed(topic, checksum_of(message.payload))
        elif topic not in self._contested:
            is_doubted = topic in self._doubted
            self._confirm(topic)
            own = self.adopt(topic)  # the same value may have come in while this one was on its way
            if own is not None and is_doubted:
                self.keep(own, self.origin)
            if not value:
                self._notes.put_deleted(topic)
        self.applied(message)

    def applied(self, message: Entry) -> None:
        """Note that the remote broker may apply a value about now."""
        if self._topics.is_mirrored(message.topic):
            sent = self._just_sent[0]
            checksums = (*sent.get(message.topic, ()), checksum_of(message.payload))
            sent[message.topic] = checksums[-JUST_SENT_MAX:]

    def has_just_sent(self, topic: bytes, checksum: int) -> bool:
        """Return whether a value has just been sent, so that a fetch may bring it back."""
        return any(checksum in sent.get(topic, ()) for sent in self._just_sent)

    def next_second(self) -> None:
        """Forget what was sent a while ago (rule 2)."""
        self._just_sent = {}, self._just_sent[0]

    def contest(self, topic: bytes) -> None:
        """Apply rule 3."""
        self._change(topic)
        self._contested.add(topic)

    def doubt_when_confirmed(self, topic: bytes) -> None:
        """Let a fetch decide about the value of a changed topic, once that has crossed."""
        self._doubted.add(topic)

    def given_up(self, message: Entry) -> None:
        """Note that the remote broker does not take a retained message or a deletion."""
        if message.payload == self.payload_of(message.topic):
            self._give_up(message.topic)

    def _give_up(self, topic: bytes) -> None:
        self._confirm(topic)
        if topic in self._store.messages:
            self._rejected.add(topic)

    @property
    def has_changes(self) -> bool:
        """Whether a topic is changed."""
        return bool(self._notes.topics)

    def repair(
        self, subscriber: Subscriber, on_their_way: Container[bytes], *, has_fetched: bool
    ) -> None:
        """Send the values of changed topics, as far as the session has send quota (rule 1).

        on_their_way: the topics of all retained messages that the session has yet to deliver.
        has_fetched: this connection has (rule 6).
        """
        ended, superseded = [], []
        for topic in self._notes.topics:
            if not subscriber.window.has_quota:
                break
            if topic in on_their_way:
                continue
            if not has_fetched and self.is_refill(topic):
                break
            if topic in self._superseded:
                superseded.append(topic)
                continue
            if topic in self._repaired or self._topics.to_remote(topic) is None:
                ended.append(topic)  # the session has given it up, or its pattern is gone
                continue
            self._repaired.add(topic)
            self._contested.discard(topic)
            value = self.adopt(topic) or Entry(0, topic, b"", 1)
            granted = max((s.qos for s in subscriber.subscriptions.match(topic)), default=0)
            qos = max(min(value.qos, granted), 1)
            subscriber.deliver(value._replace(flags=RETAINED), qos, _AS_PUBLISHED)
        for topic in superseded:
            self._confirm(topic)
        for topic in ended:
            self._give_up(topic)

    def adopt(self, topic: bytes) -> Entry | None:
        """Return the value of a topic, as an own one: No Local may hide it from the next fetch."""
        value = self._store.get(topic)
        if value is not None and not self.is_own(value):
            self.keep(value, b"")
        return self._store.get(topic)

    def is_own(self, value: Entry) -> bool:
        """Apply rule 4."""
        return not self._is_bridge(value.origin.removesuffix(_ORPHAN))

    def is_remote(self, value: Entry) -> bool:
        """Return whether a value has come from the remote broker, and is no orphan."""
        return self._is_bridge(value.origin)

    def _is_bridge(self, origin: bytes) -> bool:
        names = self._notes.remote.former_names
        return origin == self.origin or any(origin == BRIDGE_PREFIX + one.encode() for one in names)

    def keep(self, value: Entry, origin: bytes) -> None:
        """Retain a value with this origin, without delivering it."""
        self._store.keep(
            value.topic, value.payload, value.qos, origin, value.expires_ms, value.properties
        )

    async def offer(self, filters: Iterable[bytes], *, mirrored: bool | None = None) -> None:
        """Have the own values of some local filters sent.

        mirrored: only the topics that come in, too (True), or only the others. None = all.
        """
        async for value in self.matching(filters):
            if mirrored in {None, self._topics.is_mirrored(value.topic)}:
                self.offer_value(value)

    def offer_deletions(self) -> None:
        """Have the deletions that have crossed sent again."""
        for topic in list(self._notes.deleted):
            if self._store.get(topic) is None:
                self._change(topic)

    def offer_value(self, value: Entry, replaced: int = UNKNOWN) -> None:
        """Have a value sent, if it is an own one."""
        if self._options.retain and self.is_own(value) and value.topic not in self._rejected:
            self._change(value.topic, replaced)

    async def matching(self, filters: Iterable[bytes]) -> AsyncIterator[Entry]:
        """Iterate over the values of some local filters, with pauses."""
        for name in filters:
            queue = RetainedQueue(Subscription(name, 0, 0), RetainedDue(0, self._store.newest))
            for value in self._store.match(queue):
                if value is None:
                    await asyncio.sleep(SEARCH_PAUSE_S)
                else:
                    yield value
