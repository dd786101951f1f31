"""The rules of ``filters`` in the configuration: how long a queued message is worth delivering,
and whether only the newest one of a topic is.

A rule applies to topics, whatever filters clients have. If several rules match, the shortest time
counts, and one ``keep: latest`` is enough.
"""

from __future__ import annotations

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
"""Topics whose newest message is known, and their bytes. A client can invent a topic for each
message (P12)."""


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
    """The newest messages of each topic that has ``keep: latest``.

    A message with QoS 0 supersedes no other kind (storage.engine.indexing.latest). An offset may be
    missing or too low. Then a client gets a message more than it needs.
    """

    def __init__(self, filters: Iterable[bytes]) -> None:
        applies: Filters[bool] = Filters()
        for topic_filter in filters:
            applies[topic_filter] = True
        self.applies = remembered(lambda topic: bool(applies.match(topic)))
        self._promised = _Offsets()
        self._qos0 = _Offsets()
        """Only of topics that have had a message with QoS 0. An offset may be of any message."""

    def note(self, topic: bytes, offset: int, qos: int) -> None:
        """Note a message that has entered the history."""
        if qos:
            self._promised.note(topic, offset)
        if not qos or topic in self._qos0.known:
            self._qos0.note(topic, offset)

    def supersedes(self, entry: Entry) -> bool:
        """Whether the history has a newer message of its topic that takes its place.

        That one is committed before, or together with, the change that passes over this entry.
        """
        offsets = self._promised if entry.qos else self._qos0
        return offsets.known.get(entry.topic, 0) > entry.offset and self._is_replaceable(entry)

    def _is_replaceable(self, entry: Entry) -> bool:
        """Whether the rule holds now, or held at the PUBLISH, which is what compaction goes by."""
        return bool(entry.flags & LATEST) or self.applies(plain_topic(entry.topic))

    def may_be_deleted(self, entry: Entry) -> bool:
        """Whether ``look_up`` has found neither a message that was read, nor a newer one.

        Compaction may have ended it as superseded in between, and deleted an expired successor.
        """
        known = self._promised.known.get(entry.topic, entry.offset)
        return entry.qos > 0 and known < entry.offset and self._is_replaceable(entry)

    async def look_up(
        self, store: Store, entries: Sequence[Entry], filters: Sequence[bytes] = ()
    ) -> None:
        """Look up the newest messages of these entries' topics, if they are not known.

        filters: the stored subscriptions that match the entries.
        """
        for offsets, is_qos0 in ((self._promised, False), (self._qos0, True)):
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
    """All rules.

    newest: the newest offset of each topic with ``keep: latest``. None = no rule has that, and
        no message was read that was published under one.
    """

    def __init__(self, rules: Sequence[FilterRule] = ()) -> None:
        self._rules = tuple(rules)
        latest = tuple(rule.filter for rule in rules if rule.keep_latest)
        self.newest = Newest(latest) if latest else None

    def expire_after_ms(self, topic: bytes) -> int:
        """Return how long a message of this topic is worth delivering, 0 = for ever."""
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
        """See ``Newest.look_up``. Entries may be of a rule that a restart has removed."""
        if self.newest is None and any(entry.flags & LATEST for entry in entries):
            self.newest = Newest(())
        if self.newest is not None:
            await self.newest.look_up(store, entries, filters)

    def keeps_latest(self, topic: bytes) -> bool:
        """Whether only the newest message of this topic is worth delivering later."""
        return self.newest is not None and self.newest.applies(topic)
