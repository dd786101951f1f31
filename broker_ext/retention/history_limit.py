"""``max_messages`` and ``max_bytes``: who gives way when the whole history is too large.

The history is made to fit in this order:

1. Messages that no consumer is owed are deleted, whatever ``retain_for`` says.
2. Queued messages with QoS 0 are dropped.
3. The consumers that are owed most give way. A session is reset. A group, sink or bridge has no
   client to tell, so it skips its oldest messages. With ``on_history_pruned: skip`` this step is
   left out.
4. The oldest messages are deleted, whoever is owed them.

A count only names candidates. Publishers wait while a candidate is counted again and gives way.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from heapq import nlargest
from operator import attrgetter
from typing import Final

from broker_ext.history.losses import Losses
from broker_ext.history.record import Record
from broker_ext.metrics.counters import DropReason, Metrics
from broker_ext.retention.compaction import SPARE, Admission, Compaction
from broker_ext.retention.consumers import Consumers, is_session
from storage.api import (
    BacklogOrder,
    ConsumerBacklog,
    CountedBacklog,
    DropQos0,
    LogState,
    LostBacklog,
)
from storage.commit.committer import Committer

GRACE_S: Final = 0.25
"""How long publishers wait at a limit for an online consumer to catch up, before it gives way."""
CANDIDATES_MIN: Final = 64
"""The largest backlog is looked for among the subscribers of so many of the fullest filters, as
many consumers with the most filters, and as many with the most deliveries in flight."""


def surplus(amount: int, limit: int) -> int:
    """Return how much is to be freed of an amount to leave some room below its limit (0 = none)."""
    return amount - limit + limit // SPARE if 0 < limit < amount else 0


async def drop_qos0(
    committer: Committer, metrics: Metrics, client_id: bytes, messages: int, size: int
) -> bool:
    """Drop some queued messages with QoS 0 (see ``DropQos0``). Returns whether there were any."""
    dropped = await committer.delete(DropQos0(client_id, messages, size))
    assert isinstance(dropped, int)
    metrics.drop(DropReason.RETENTION, dropped)
    return dropped > 0


def _amount(option: str) -> Callable[[ConsumerBacklog | LogState], int]:
    """Return what a limit measures."""
    return attrgetter(option.removeprefix("max_"))


def _largest(counted: Iterable[CountedBacklog], option: str, count: int) -> list[CountedBacklog]:
    """Return the largest backlogs, but none that is half as large as the first or less."""
    amount = _amount(option)
    largest = nlargest(count, counted, key=lambda one: amount(one.owed))
    return [one for one in largest if 2 * amount(one.owed) > amount(largest[0].owed)]


class HistoryLimit:
    """Makes the history fit.

    resets: whether sessions are reset, instead of skipping gaps.
    forced_by: the option that has last deleted the oldest messages, "" = none has.
    """

    def __init__(
        self,
        consumers: Consumers,
        compaction: Compaction,
        losses: Losses,
        metrics: Metrics,
        *,
        resets: bool,
    ) -> None:
        self._consumers = consumers
        self._committer = consumers.committer
        self._compaction = compaction
        self._losses = losses
        self._metrics = metrics
        self._resets = resets
        self._enforcing = asyncio.Lock()
        self.forced_by = ""

    async def enforce(self) -> None:
        """Make the history fit, and let publishers go on, also if it does not. Raises
        StoreError."""
        compaction = self._compaction
        async with self._enforcing:
            fits = False
            try:
                fits = await self._make_room()
            finally:
                if fits:
                    compaction.admit(Admission.TO_THE_LIMIT)
                else:
                    compaction.give_up()

    async def _make_room(self) -> bool:
        """Returns whether the history fits now."""
        count, exhausted = 1, set[int]()
        while option := await self._exceeded():
            if await self._drop_qos0():
                continue
            largest = await self._find_largest(option, count, exhausted) if self._resets else []
            if not (option := await self._exceeded()):
                break
            if not largest:
                self.forced_by = option
                self._compaction.admit(Admission.TO_THE_LIMIT)
                return not self._compaction.exceeded(await self._compaction.run(forces=True))
            if any(map(self._is_online, largest)):
                if self._committer.full:
                    return False  # what it gives up would have to be written, and there is no room
                self._compaction.admit(Admission.SUBSCRIBERS)
                await asyncio.sleep(GRACE_S)
                if not await self._exceeded():
                    break
            for counted in largest:
                if await self._take_from(counted, option):
                    continue
                if is_session(counted.client_id):
                    return False  # its CONNECT hangs, which must not cost the next largest
                exhausted.add(counted.consumer_id)
            count *= 2  # thousands may be owed the same messages
        return True

    async def _exceeded(self) -> str:
        """Stop publishers, delete what no consumer is owed, and return the option whose limit the
        history still exceeds, "" = none."""
        if self._consumers.reports.is_busy:  # what was reset still takes room
            self._compaction.admit(Admission.BEYOND)
            await self._consumers.reports.published()
        self._compaction.admit(Admission.PAUSED)
        await self._consumers.save_positions()
        return self._compaction.exceeded(await self._compaction.run(indexes_all=True))

    async def _drop_qos0(self) -> bool:
        state, limits = await self._committer.store.log(), self._compaction
        messages = surplus(state.messages, limits.messages_max)
        size = surplus(state.bytes, limits.bytes_max)
        return await drop_qos0(self._committer, self._metrics, b"", messages, size)

    async def _find_largest(
        self, option: str, count: int, exhausted: set[int]
    ) -> list[CountedBacklog]:
        """exhausted: the groups and sinks that have nothing more to give up."""
        self._compaction.admit(Admission.BEYOND)
        order = BacklogOrder(option.removeprefix("max_"))
        candidates = await self._committer.store.first_candidates(order, max(count, CANDIDATES_MIN))
        counted = await self._consumers.count({*candidates, *self._consumers.online()} - exhausted)
        return _largest(counted, option, count)

    def _is_online(self, counted: CountedBacklog) -> bool:
        client_id = counted.client_id
        return not is_session(client_id) or client_id in self._consumers.sessions.owners

    async def _take_from(self, counted: CountedBacklog, option: str) -> bool:
        """Reset a session, or have a group or sink skip, unless its backlog has halved since it was
        counted. Returns False if that has freed nothing."""
        amount, owed = _amount(option), await self._consumers.recount(counted)
        if 2 * amount(owed) < amount(counted.owed):
            return True
        if is_session(counted.client_id):
            head = self._committer.head
            await self._consumers.reset(counted.client_id, owed.oldest - 1, head, option)
            return not (await self._consumers.recount(counted)).messages
        client_id, most = counted.client_id, amount(owed) // 2
        async with self._consumers.lend_record(client_id) as lent:
            if lent is not None:
                return await self._skip(lent, client_id, option, most)
        for record in self._consumers.others():
            if record.consumer_id == counted.consumer_id:
                return await self._skip(record, client_id, option, most)
        return False

    async def _skip(self, record: Record, client_id: bytes, option: str, most: int) -> bool:
        """Move a group or sink past its oldest messages, as far as the history has to shrink.

        most: no more than this of what the limit measures. Returns whether it had any.
        """
        committer, cursor, amount = self._committer, record.cursor, _amount(option)
        if cursor is None:
            return False
        cursor.pause()
        try:
            record.save_position(lazy=False)
            await committer.barrier()
            snapshot = await committer.store.snapshot(client_id)
            subscriptions = [sub for sub in snapshot.subscriptions if sub.qos] if snapshot else []
            names = [sub.filter for sub in subscriptions]
            limit = getattr(self._compaction, f"{option.removeprefix('max_')}_max")
            wanted = max(min(surplus(amount(await committer.store.log()), limit), most), 1)

            async def queued(through: int) -> ConsumerBacklog:
                now_ms = committer.clock.now_ms()
                return await committer.store.backlog(client_id, now_ms, only=names, through=through)

            after = low = cursor.at
            through = committer.head
            while low + 1 < through:
                middle = (low + through) // 2
                low, through = (
                    (middle, through) if amount(await queued(middle)) < wanted else (low, middle)
                )
            messages = (await queued(through)).messages if names else 0
            if not messages or record.cursor is not cursor:
                return False
            cursor.skip_through(through)
            record.save_position(lazy=False)
        finally:
            cursor.unpause()
        filters = tuple((sub.filter, sub.from_offset) for sub in subscriptions)
        about = client_id, committer.clock.now_ms(), "skipped", 410, option
        self._losses.capped(LostBacklog(*about, after, through, messages, filters))
        return True
