"""Finds the newest message of a topic, for ``trace``.

The store has no index by topic, and reading a week of history takes minutes. So the search goes
backwards in steps, and stops before the request times out. Its refusal then names the time from
which another search continues.

If a subscriber still needs a message of the topic, the search skips ahead, because the index lists
the messages above the subscriber's cursor. Below the cursor nothing is skipped, because the
subscriber may have acknowledged a newer message before an older message. The index is used only
after the recent history, because the index lacks the QoS 0 messages that were not queued.
"""

from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import Final, NamedTuple

from broker_ext.admin.errors import CONTINUE_AT, OperationRefused
from broker_ext.broker import Broker
from broker_ext.metrics.events import text_of
from storage.api import BacklogOwner, Store
from storage.api.errors import EntryDamaged, EntryGone
from storage.system.timeline import iso_date
from storage.topics.filters import matches

PAGE: Final = 500
RECENT_OFFSETS: Final = 3000
"""How many offsets the first step goes back."""
STEP_READS: Final = 8
STEP_READS_MAX: Final = 24
"""How many reads a step should take, and when the step is repeated with fewer offsets.

The offsets do not tell what a step costs, because most of them may have been deleted.
"""
SEARCH_S: Final = 15.0
"""A command waits 30 s for its response, and a shard waits 20 s for another shard."""


async def subscribers_of(store: Store, topic: bytes) -> AsyncIterator[BacklogOwner]:
    """Yield the consumers that subscribe to a topic, each with only its matching filters."""
    after = (0, -1)
    while page := await store.backlog_owners(after, PAGE):
        after = page[-1][:2]
        for owner in page:
            if filters := tuple(one for one in owner.filters if matches(one[0], topic)):
                yield owner._replace(filters=filters)


class _SearchedRange(NamedTuple):
    """The result of searching a range of offsets.

    found: the offset of the newest message, or 0.
    reads: how many reads the step has taken.
    is_complete: whether the reads have reached the end of the range.
    """

    found: int
    reads: int
    is_complete: bool


class TopicSearch:
    """The searches of one request, which share a time limit.

    at_ms: the broker time at which a message has to be the newest; 0 means now.
    """

    def __init__(self, broker: Broker, at_ms: int) -> None:
        self._store = broker.store
        self._clock = broker.clock
        self._timeline = broker.timeline
        self._at_ms = at_ms
        self._ends_s = broker.clock.monotonic() + SEARCH_S
        self._in_flight: dict[bytes, int] = {}
        """By topic, the offset of an unacknowledged message that may not be the newest."""

    @property
    def _is_late(self) -> bool:
        return self._clock.monotonic() > self._ends_s

    async def find(self, topic: bytes) -> int:
        """Return the offset of a topic's newest message. Raises OperationRefused."""
        log = await self._store.log()
        highest = through = await self._last_at(self._at_ms) if self._at_ms else log.head
        distance = RECENT_OFFSETS
        while through:
            # The last step begins at 0, to find a message that was deleted below the floor.
            after = through - distance if through - distance > log.floor else 0
            found, reads, is_complete = await self._step(topic, after, through, highest)
            distance = max(min(distance, through - log.floor) * STEP_READS // reads, 1)
            if not is_complete:
                continue
            if found:
                return found
            if after and through == highest and (skipped_to := await self._skip(topic, after)):
                after, distance = min(skipped_to, after), 1  # the message is probably near
            through = after
        then = " from then or before" if self._at_ms else ""
        hint = "a message may have been deleted, or never stored"
        reason = f"the history has no message of {text_of(topic)!r}{then}: {hint}"
        raise OperationRefused(404, reason)

    async def _step(self, topic: bytes, after: int, through: int, highest: int) -> _SearchedRange:
        """Search a range for a topic's newest message.

        Unless a time was given, every deleted message above ``after`` counts too.

        highest: where the search began. Only a step below that offset stops at the time limit.
        """
        found = reads = 0
        while after < through and reads < STEP_READS_MAX:
            if self._is_late and through < highest:
                await self._give_up(topic, through, highest)
            reads += 1
            read = await self._store.read(
                after, topic.__eq__, filters=[topic], entries_max=PAGE, bytes_max=1 << 20
            )
            offsets = [entry.offset for entry, _ in read.entries if entry.offset <= through]
            if not self._at_ms and read.loss is not None and read.loss.topic == topic:
                offsets.append(read.loss.pruned_through)
            found, after = max([found, *offsets]), read.through
        return _SearchedRange(found, reads, is_complete=after >= through)

    async def _skip(self, topic: bytes, through: int) -> int:
        """Return an offset above which the topic has no message up to ``through``, or else 0."""
        slowest: dict[bytes, BacklogOwner] = {}
        async for owner in subscribers_of(self._store, topic):
            for name, _ in owner.filters:
                slowest[name] = min(owner, slowest.get(name, owner), key=attrgetter("position"))
        # A search reads only so many messages, so a wide filter must not hide a narrow filter.
        for name in sorted(slowest, key=lambda name: (name != topic, -len(name), name)):
            offset = await self._skip_queue(topic, through, slowest[name], name)
            if offset or self._is_late:
                return offset
        return 0

    async def _skip_queue(
        self, topic: bytes, through: int, owner: BacklogOwner, topic_filter: bytes
    ) -> int:
        """Like ``_skip``, with the messages that are queued for one subscription."""
        store = self._store
        (queued,) = await store.newest([topic], [topic_filter], with_qos0=True, through=through)
        if (snapshot := await store.snapshot(owner.client_id)) is None:
            return 0
        cursor = max(snapshot.consumer.cursor, dict(owner.filters)[topic_filter])
        if queued > cursor:
            return queued
        if not (in_flight := await self._newest_in_flight(topic, through, owner)):
            return 0
        self._in_flight[topic] = in_flight
        # ``newest`` gives up in a long queue, so only a short queue is known to lack the topic.
        queue = await store.read(
            cursor,
            partial(matches, topic_filter),
            filters=[topic_filter],
            entries_max=PAGE,
            bytes_max=1 << 20,
            subscribed=True,
        )
        return cursor if queue.through >= through else 0

    async def _newest_in_flight(self, topic: bytes, through: int, owner: BacklogOwner) -> int:
        """Return the offset of a topic's newest message that is in flight to a subscriber, or 0."""
        for offset in sorted((one for one in owner.in_flight if one <= through), reverse=True):
            with suppress(EntryGone, EntryDamaged):
                if (await self._store.fetch([offset]))[0].topic == topic:
                    return offset
            if self._is_late:
                break
        return 0

    async def _give_up(self, topic: bytes, through: int, highest: int) -> None:
        """Raise OperationRefused with the time of ``through``, if a search can continue from there.

        That search must leave nothing out, and must begin below ``highest``. Neither is certain,
        because messages can share a time, and the wall clock may have been set back.
        """
        date_ms = self._timeline.date_of(stored_ms := await self._store.stored_ms(through))
        if stored_ms and through <= await self._last_at(self._timeline.time_of(date_ms)) < highest:
            reason = f"no message of {text_of(topic)!r} was found so far"
            if offset := self._in_flight.get(topic):
                reason += f" that is newer than the unacknowledged message at offset {offset}"
            raise OperationRefused(404, f"{reason}{CONTINUE_AT}{iso_date(date_ms)}")

    async def _last_at(self, at_ms: int) -> int:
        """Return the offset of the last message that was stored at or before ``at_ms``."""
        log = await self._store.log()
        low, high = log.floor, log.head
        while low < high:
            middle = (low + high + 1) // 2
            if await self._store.stored_ms(middle) <= at_ms:
                low = middle
            else:
                high = middle - 1
        return low
