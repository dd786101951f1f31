"""Keeps the retained message of each topic [MQTT-3.3.1-5..12].

The messages are stored, and are also kept in memory, because each new subscription searches them.
The configuration limits their number and size. A message that exceeds a limit is not retained; this
is counted, reported as a problem of its publisher, and logged once an hour. Such a message still
removes the topic's previous message, or subscribers would mistake an outdated value for the latest.
An expired message is no longer sent, and is deleted within a second [MQTT5-3.3.2-5].
"""

import logging
import math
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from heapq import heapify, heappop, heappush
from typing import Final

from broker_ext.metrics.counters import DropReason, Metrics
from broker_ext.metrics.log_limits import LoggedSubjects
from broker_ext.routing.options import options_of
from broker_ext.routing.topics import LOOKS_MAX, TopicTree
from storage.api import Entry, Outcome, Retain, RetainedDue, Store, Subscription
from storage.commit.committer import Committer
from storage.commit.policy import Wait
from storage.topics.filters import is_wild

log = logging.getLogger("amqtt_durable.retained")
PAGE = 1000
BOOT_BITS: Final = 40
"""A message's number consists of the database's boot count, followed by a counter of this width."""
EXPIRE_MAX: Final = 1000
"""The maximum number of expired messages that one call deletes."""
WARNING_INTERVAL_S: Final = 3600.0
"""The shortest time between two warnings that a limit is reached."""


SEARCH_PAUSE_S: Final = 0.005
"""A filter like `+/+/alarm` may match few of many topics, and a client can have thousands of such
filters. So a long search pauses, and uses at most a third of the event loop's time."""
FIRST_LOOKS_MAX: Final = 16
"""How many topics are examined for each filter before a SUBSCRIBE is saved."""


class RetainedQueue:
    """The retained messages that a subscription is still to be sent, in the order of their topics.

    filter: the subscription's topic filter.
    qos: the subscription's QoS.
    options: the subscription's options.
    through: the number of the newest message with QoS >= 1 that belongs to the queue.
    through_qos0: the same for messages with QoS 0.
    after: the topic of the last message that was sent.
    behind: the offset of the history after which these messages are sent.
    """

    __slots__ = ("after", "behind", "filter", "options", "qos", "through", "through_qos0")

    def __init__(self, subscription: Subscription, due: RetainedDue) -> None:
        self.filter = subscription.filter
        self.qos = subscription.granted_qos
        self.options = options_of(subscription)
        self.behind, self.through, self.after = due
        self.through_qos0 = due.through

    @property
    def due(self) -> RetainedDue:
        """The queue's progress, in its stored form."""
        return RetainedDue(self.behind, self.through, self.after)


class RetainedStore:
    """The retained message of each topic.

    Messages are numbered in increasing order (``Entry.offset``), so the broker can tell which
    messages were retained before a SUBSCRIBE.

    boot: the ``boot`` of the database.
    messages_max: how many messages are kept.
    bytes_max: how large they may be together (topic, payload and properties).
    """

    def __init__(
        self,
        committer: Committer,
        metrics: Metrics,
        *,
        boot: int,
        messages_max: int,
        bytes_max: int,
    ) -> None:
        self.committer = committer
        self.metrics = metrics
        self.messages_max = messages_max
        self.bytes_max = bytes_max
        self.bytes = 0
        self.on_change: Callable[[Entry], None] | None = None
        """Called with each newly retained message, and with an empty message for each removal."""
        self.on_full: Callable[[bytes, bytes], None] | None = None
        """Called with the publisher's client id and the topic of a message that exceeds a limit."""
        self.last_full_ms = -math.inf
        """When a message has last exceeded a limit."""
        self.deletes_through: Callable[[], int] = committer.clock.now_ms
        """Returns the time up to which expired messages are deleted. A shard uses its log's
        time."""
        self._topics: TopicTree[Entry] = TopicTree()
        self.base = boot << BOOT_BITS
        """The messages of this run of the broker have higher numbers."""
        self.newest = self.base
        """Number of the newest message."""
        self._deadlines: list[tuple[int, bytes]] = []  # a heap, which may include replaced messages
        # An operator who has disabled retained messages needs no reminder.
        period_s = WARNING_INTERVAL_S if messages_max else math.inf
        self._warned = LoggedSubjects(committer.clock.monotonic, period_s)
        self._behind_previews: dict[bytes, Entry | None] = {}
        """The stored message of each topic that currently has a ``preview``."""
        self._uncommitted_deletions: dict[bytes, Retain] = {}
        """The latest deletion of each topic, until that deletion is committed."""

    async def load(self, store: Store) -> None:
        """Read the stored messages at start, and delete expired ones."""
        after: bytes | None = None
        while page := await store.retained(after, PAGE):
            for message in page:
                if 0 < message.expires_ms <= self.deletes_through():
                    self._delete(message)
                else:
                    self._set(message, message.size)
            after = page[-1].topic

    def __len__(self) -> int:
        return len(self._topics.values)

    @property
    def messages(self) -> Mapping[bytes, Entry]:
        """The messages by topic, including expired messages that are not deleted yet."""
        return self._topics.values

    def get(self, topic: bytes) -> Entry | None:
        """Return the retained message of a topic, or None if it is missing or has expired."""
        message = self._topics.values.get(topic)
        if message is None or self._expired(message):
            return None
        return message

    def after(self, topic: bytes) -> Iterator[Entry]:
        """Iterate in order over the messages of later topics. No message may change meanwhile."""
        return (self._topics.values[name] for name in self._topics.after(topic))

    @property
    def looks(self) -> int:
        """How many topics all searches have looked at."""
        return self._topics.looks

    def match(self, queue: RetainedQueue, looks_max: int = LOOKS_MAX) -> Iterator[Entry | None]:
        """Iterate over the messages that a subscription is still to be sent.

        Yields None after ``looks_max`` topics. The caller then continues after SEARCH_PAUSE_S.
        """
        for topic, is_match in self._topics.search(queue.filter, queue.after, looks_max=looks_max):
            if not is_match:
                queue.after = topic
                yield None
            message = self.get(topic) if is_match else None
            if message is not None and message.offset <= (
                queue.through if message.qos else queue.through_qos0
            ):
                yield message

    def may_have(self, topic_filter: bytes) -> bool:
        """Return False if a short search proves that no retained message matches a filter."""
        if not is_wild(topic_filter):
            return self.get(topic_filter) is not None
        found = self._topics.search(topic_filter, looks_max=FIRST_LOOKS_MAX)
        return any(not is_match or self.get(topic) is not None for topic, is_match in found)

    def _expired(self, message: Entry) -> bool:
        return 0 < message.expires_ms <= self.committer.clock.now_ms()

    def expire(self) -> bool:
        """Delete expired messages (periodic). Returns whether there may be more."""
        through_ms = self.deletes_through()
        deadlines = self._deadlines
        for _ in range(EXPIRE_MAX):
            if not deadlines or deadlines[0][0] > through_ms:
                return False
            deadline_ms, topic = heappop(deadlines)
            message = self._topics.values.get(topic)
            if message is not None and message.expires_ms == deadline_ms:
                self._drop(topic, message)
                self._delete(message)
        return True

    def _delete(self, message: Entry) -> None:
        """Delete an expired message from the store, and call ``on_change``."""
        self.metrics.drop(DropReason.EXPIRED)
        removed = Entry(0, message.topic, b"", 0)
        self.committer.submit(Retain(removed))
        if self.on_change is not None:
            self.on_change(removed)

    def _note_deadline(self, message: Entry) -> None:
        deadlines = self._deadlines
        heappush(deadlines, (message.expires_ms, message.topic))
        if len(deadlines) > 2 * len(self) + EXPIRE_MAX:  # mostly deadlines of replaced messages
            values = self._topics.values
            deadlines[:] = [(m.expires_ms, m.topic) for m in values.values() if m.expires_ms]
            heapify(deadlines)

    def keep(
        self,
        topic: bytes,
        payload: bytes,
        qos: int,
        origin: bytes = b"",
        expires_ms: int = 0,
        properties: bytes = b"",
    ) -> bool:
        """Retain a message. An empty payload removes the topic's retained message.

        Returns whether the open batch writes a change.
        """
        old = self._topics.values.get(topic)
        fields = self.newest + 1, topic, payload, qos, 0, origin, expires_ms, properties
        message = tuple.__new__(Entry, fields)  # a named tuple's own __new__ is a Python function
        growth = message.size if old is None else message.size - old.size
        if not payload:
            if old is None:
                return False
            self._drop(topic, old)
        elif self._has_capacity(growth, old):
            self._set(message, growth)
        else:
            self.metrics.drop(DropReason.RETAINED_FULL)
            self.report_full(origin, topic)
            return self.keep(topic, b"", 0)
        op, done = Retain(message), None
        if not payload:
            self._uncommitted_deletions[topic] = op
            done = partial(self._deletion_committed, op)
        self.committer.submit(op, done, wait=Wait.INTERVAL if qos else Wait.UNAWAITED)
        if self.on_change is not None:
            self.on_change(message)
        return True

    def _deletion_committed(self, op: Retain, outcome: Outcome) -> None:
        if isinstance(outcome, BaseException):
            log.error("deleting a retained message failed: %s", outcome)
        if self._uncommitted_deletions.get(op.message.topic) is op:
            del self._uncommitted_deletions[op.message.topic]

    def confirm_deletion(self, topic: bytes) -> bool:
        """Return whether an answer must wait for the open batch, after ``keep`` changed nothing.

        The topic may be empty only because of a deletion that a crash would still undo. That
        deletion is then submitted again, so that waiting answers count towards back pressure.
        """
        op = self._uncommitted_deletions.get(topic)
        if op is not None:
            self.committer.submit(op, wait=Wait.UNAWAITED)
        return op is not None

    def preview(self, message: Entry) -> None:
        """Replace a retained message in memory only. An empty payload hides the stored message.

        A shard does this for messages that it handles outside the order of the shared log. Call
        ``end_previews`` before ``keep``.
        """
        topic, old = message.topic, self._topics.values.get(message.topic)
        is_shown = bool(message.payload) and self.takes(topic, message.payload, message.properties)
        if old is not None or is_shown:
            self._behind_previews.setdefault(topic, old)
        if old is not None:
            self._drop(topic, old)
        if is_shown:  # no expiry is scheduled, because that would delete the stored message
            self.newest += 1
            self.bytes += message.size
            self._topics.put(topic, message._replace(offset=self.newest))

    def end_previews(self) -> None:
        """Undo all previews, so that subscribers get the stored messages again."""
        while self._behind_previews:
            topic, stored = self._behind_previews.popitem()
            if (shown := self._topics.values.get(topic)) is not None:
                self._drop(topic, shown)
            if stored is not None:
                self._set(stored, stored.size)

    def takes(self, topic: bytes, payload: bytes, properties: bytes = b"") -> bool:
        """Whether the limits allow a message to be retained."""
        old = self._topics.values.get(topic)
        size = len(topic) + len(payload) + len(properties)
        return not payload or self._has_capacity(size if old is None else size - old.size, old)

    def _has_capacity(self, growth: int, old: Entry | None) -> bool:
        is_count_allowed = old is not None or len(self) < self.messages_max
        if is_count_allowed and self.bytes + growth <= self.bytes_max:
            return True
        return old is not None and growth <= 0  # allowed even after a limit was lowered

    @property
    def is_enabled(self) -> bool:
        """Whether the limits allow any message. An operator disables the feature with 0."""
        return bool(self.messages_max and self.bytes_max)

    def report_full(self, origin: bytes, topic: bytes) -> None:
        """Report that a message exceeds a limit. ``origin`` is the publisher's client id."""
        if self.is_enabled:
            self.last_full_ms = self.committer.clock.now_ms()
            if origin and self.on_full is not None:
                self.on_full(origin, topic)
        if not self._warned.may_log():
            return
        log.warning(
            "the limit of retained messages is reached (%d messages, %d bytes): new ones are "
            "refused with MQTT 5, and otherwise delivered but not retained; raise "
            "max_retained_messages or max_retained_bytes",
            len(self),
            self.bytes,
        )

    def _set(self, message: Entry, growth: int) -> None:
        """Put a message into memory.

        growth: the message's size, minus the size of the message that it replaces.
        """
        self._topics.put(message.topic, message)
        self.newest = max(self.newest, message.offset)
        self.bytes += growth
        if message.expires_ms:
            self._note_deadline(message)

    def _drop(self, topic: bytes, old: Entry) -> None:
        self._topics.drop(topic)
        self.bytes -= old.size
