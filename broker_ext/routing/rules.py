"""Applies the ``filters`` option, which keeps outdated messages from being delivered.

``expire_after`` limits how long a queued message stays valid. With ``keep: latest``, a message
supersedes the queued messages of its topic.

A rule applies to topics, regardless of the subscribers' filters. If several rules match a topic,
the shortest ``expire_after`` applies, and ``keep: latest`` applies if any rule has it.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from broker_ext.config.filters import FilterRule
from broker_ext.routing.private_copies import plain_topic
from broker_ext.routing.topics import remembered
from storage.api import LATEST, Entry, Store
from storage.rows.names import NameCache
from storage.topics.filters import Filters, matches

NEWEST_MAX: Final = 100_000
NEWEST_BYTES_MAX: Final = 8 << 20
"""The limits of the cache of newest offsets, in topics and in bytes. The cache needs limits because
a client can use a new topic for each message (P12)."""


class _Offsets:
    """Topic -> the offset of its newest message."""

    def __init__(self) -> None:
        self.known: NameCache[bytes, int] = NameCache(NEWEST_MAX, NEWEST_BYTES_MAX)

    def note(self, topic: bytes, offset: int) -> None:
        known = self.known.get(topic)
        if known is None:
            self.known.keep(topic, offset, len(topic))
        elif offset > known:
            self.known[topic] = offset


class Newest:
    """Caches the offset of the newest message of each ``keep: latest`` topic.

    A QoS 0 message supersedes only QoS 0 messages (``storage.engine.indexing.latest``). A cached
    offset may be missing or too low, in which case a client also receives a superseded message.
    """

    def __init__(self, filters: Iterable[bytes]) -> None:
        applies: Filters[bool] = Filters()
        for topic_filter in filters:
            applies[topic_filter] = True
        self.applies = remembered(lambda topic: bool(applies.match(topic)))
        self._qos1_or_2 = _Offsets()
        """The newest QoS 1 or 2 message of each topic."""
        self._qos0 = _Offsets()
        """The newest message of any QoS, for topics that have had a QoS 0 message."""

    def note(self, topic: bytes, offset: int, qos: int) -> None:
        """Note a message that has entered the history."""
        if qos:
            self._qos1_or_2.note(topic, offset)
        if not qos or topic in self._qos0.known:
            self._qos0.note(topic, offset)

    def supersedes(self, entry: Entry) -> bool:
        """Return whether a newer message in the history supersedes an entry.

        The newer message is committed no later than the cursor that skips the entry.
        """
        offsets = self._qos1_or_2 if entry.qos else self._qos0
        return offsets.known.get(entry.topic, 0) > entry.offset and self._is_replaceable(entry)

    def _is_replaceable(self, entry: Entry) -> bool:
        """Return whether ``keep: latest`` applies now, or applied when the entry was published.

        Compaction uses the flag that was set at publication.
        """
        return bool(entry.flags & LATEST) or self.applies(plain_topic(entry.topic))

    def may_be_deleted(self, entry: Entry) -> bool:
        """Return whether ``look_up`` found neither an entry that was just read, nor a newer entry.

        Between the read and the lookup, compaction may have deleted the entry as superseded, and
        its successor as expired.
        """
        known = self._qos1_or_2.known.get(entry.topic, entry.offset)
        return entry.qos > 0 and known < entry.offset and self._is_replaceable(entry)

    async def look_up(
        self, store: Store, entries: Sequence[Entry], filters: Sequence[bytes] = ()
    ) -> None:
        """Look up the newest messages of these entries' topics, if they are not known.

        filters: the stored subscriptions that match the entries.
        """
        for offsets, is_qos0 in ((self._qos1_or_2, False), (self._qos0, True)):
            topics = {
                entry.topic
                for entry in entries
                if (not entry.qos) == is_qos0
                and entry.topic not in offsets.known
                and (entry.flags & LATEST or self.applies(entry.topic))
            }
            wanted = list(topics)
            if wanted:
                found = await store.newest(wanted, filters, with_qos0=is_qos0)
                for topic, offset in zip(wanted, found, strict=True):
                    offsets.note(topic, offset)


class Rules:
    """The rules of the ``filters`` option.

    newest: the newest offset of each ``keep: latest`` topic. None if no rule has ``keep: latest``
        and no message has been read that was published under such a rule.
    """

    def __init__(self, rules: Sequence[FilterRule] = ()) -> None:
        self._rules = tuple(rules)
        latest = tuple(rule.filter for rule in rules if rule.keep_latest)
        self.newest = Newest(latest) if latest else None

    def expire_after_ms(self, topic: bytes) -> int:
        """Return how long a queued message of this topic stays valid, or 0 for no limit."""
        if not self._rules:
            return 0
        times = (
            rule.expire_after_ms
            for rule in self._rules
            if rule.expire_after_ms and matches(rule.filter, topic)
        )
        return min(times, default=0)

    async def look_up(
        self, store: Store, entries: Sequence[Entry], filters: Sequence[bytes] = ()
    ) -> None:
        """Call ``Newest.look_up``, even for entries whose rule is no longer configured."""
        if self.newest is None and any(entry.flags & LATEST for entry in entries):
            self.newest = Newest(())
        if self.newest is not None:
            await self.newest.look_up(store, entries, filters)

    def keeps_latest(self, topic: bytes) -> bool:
        """Whether only the newest message of this topic is worth delivering later."""
        return self.newest is not None and self.newest.applies(topic)
