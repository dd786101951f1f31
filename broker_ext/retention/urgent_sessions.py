"""Finds the sessions that are most at risk of losing messages, to show them to operators.

Counting every backlog would be too slow. So only the store's top candidates by size, expiry and age
are counted, and the result is cached.
"""

import asyncio
from contextlib import suppress
from typing import Final, NamedTuple

from broker_ext.config.settings import Settings
from broker_ext.retention.compaction import Compaction
from broker_ext.retention.consumers import Consumers
from storage.api import GROUP, BacklogOrder, CountedBacklog, is_client_or_handler
from storage.api.errors import RecordDamaged, StoreError

URGENT_MAX: Final = 100
"""How many candidates are counted for each sort order: about one page of a list."""
URGENT_REST: Final = 50
"""A result is cached for this multiple of the time that counting took, because a dashboard may stay
open all day."""
INDEX_S_MAX: Final = 1.0
"""How long the count waits for compaction to index the newest messages."""
NEAR: Final = 0.8
"""A session is urgent when its backlog reaches this fraction of a limit, or when this fraction of
the time until it loses messages has passed."""
DAY_MS: Final = 86_400_000


class BacklogSize(NamedTuple):
    """The size of a session's backlog.

    messages, bytes: the number and size of the owed messages.
    loses_ms: when the session will lose messages to its expiry or ``max_age``, or 0 if not soon.
    """

    messages: int
    bytes: int
    loses_ms: int = 0


class UrgentSessions:
    """Counts the most urgent sessions.

    counted_ms: when the cached result was counted.
    groups: the backlogs of the shared subscriptions that were among the candidates.
    uncounted: an estimate of what all other sessions are owed together. Only with ``retain_for``,
        because otherwise the size of the history says how much is owed.
    """

    def __init__(self, consumers: Consumers, compaction: Compaction, settings: Settings) -> None:
        self._consumers = consumers
        self._committer = consumers.committer
        self._compaction = compaction
        self._settings = settings
        self._asking = asyncio.Lock()
        self._answer: dict[bytes, BacklogSize] = {}
        self._valid_until_s = 0.0
        self.counted_ms = 0
        self.groups: dict[bytes, BacklogSize] = {}
        self.uncounted = BacklogSize(0, 0)

    async def sessions(self) -> dict[bytes, BacklogSize]:
        """Return the sessions near their limit, then those that lose messages soon, then those
        with the largest backlogs. Raises StoreError."""
        clock = self._committer.clock
        async with self._asking:
            if clock.monotonic() >= self._valid_until_s:
                if self._committer.failing_since is None:
                    with suppress(StoreError, TimeoutError):  # the newest messages are left out
                        async with asyncio.timeout(INDEX_S_MAX):
                            await self._compaction.run(indexes_all=True)
                begun_s = clock.monotonic()
                self._answer = await self._count()
                self.counted_ms, ended_s = clock.now_ms(), clock.monotonic()
                self._valid_until_s = ended_s + URGENT_REST * (ended_s - begun_s)
        return self._answer

    @property
    def last_counted(self) -> list[BacklogSize]:
        """The backlogs at ``counted_ms``, for a caller that must not wait for a new count."""
        return list(self._answer.values())

    async def _count(self) -> dict[bytes, BacklogSize]:
        settings, store = self._settings, self._committer.store
        orders = [BacklogOrder.MESSAGES, BacklogOrder.BYTES, BacklogOrder.EXPIRY]
        if settings.max_age_s is not None:
            orders.append(BacklogOrder.AGE)
        candidates = self._consumers.sessions.paused()[:URGENT_MAX]
        for order in orders:
            candidates += await store.first_candidates(order, URGENT_MAX, is_quick=True)
        soon_ms = self._committer.clock.now_ms() + DAY_MS
        sizes = {
            one.client_id: BacklogSize(*one.owed[:2], await self._loses_ms(one, soon_ms))
            for one in await self._consumers.count(candidates)
            if is_client_or_handler(one.client_id) or one.client_id.startswith(GROUP)
        }
        self.groups = {name: one for name, one in sizes.items() if name.startswith(GROUP)}
        found = {name: one for name, one in sizes.items() if name not in self.groups}
        if settings.retain_for_s:
            self.uncounted = await self._estimate_others(set(candidates))

        def urgency(item: tuple[bytes, BacklogSize]) -> tuple[int, float]:
            messages, size, loses_ms = item[1]
            share = max(messages / settings.max_held_messages, size / settings.max_held_bytes)
            return 0 if share >= NEAR else loses_ms or soon_ms, -share

        return dict(sorted(found.items(), key=urgency))

    async def _estimate_others(self, counted: set[int]) -> BacklogSize:
        """Estimate the total backlog of all sessions but these, from an evenly spread sample."""
        others = sorted(set(await self._committer.store.candidates_above(0, 0)) - counted)
        step = len(others) // URGENT_MAX + 1
        sample = await self._consumers.count(others[::step])
        owed = [one.owed for one in sample if is_client_or_handler(one.client_id)]
        return BacklogSize(
            step * sum(one.messages for one in owed), step * sum(one.bytes for one in owed)
        )

    async def _loses_ms(self, counted: CountedBacklog, soon_ms: int) -> int:
        """Return when a session expires or loses a message to ``max_age``, or 0 if not soon.

        A time is soon if it is before ``soon_ms``, and the fraction NEAR of the interval has
        passed. So a device that sleeps for a few hours of a one-day expiry is not reported.
        """
        store = self._committer.store
        waits: list[tuple[int, int]] = []  # the start and the end of each interval
        if 0 < counted.deadline_ms < soon_ms:
            with suppress(RecordDamaged):  # `check` reports it
                snapshot = await store.snapshot(counted.client_id)
                if snapshot is not None and snapshot.consumer.detached_ms:
                    waits.append((snapshot.consumer.detached_ms, counted.deadline_ms))
        if self._settings.max_age_s is not None:
            stored_ms = await store.stored_ms(counted.owed.oldest)
            waits.append((stored_ms, stored_ms + int(self._settings.max_age_s * 1000)))
        now_ms = self._committer.clock.now_ms()
        due = (
            until_ms
            for from_ms, until_ms in waits
            if until_ms < soon_ms and now_ms - from_ms >= NEAR * (until_ms - from_ms)
        )
        return min(due, default=0)
