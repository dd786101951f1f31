"""Makes a group, sink or bridge skip its oldest messages when the history exceeds a limit.

These consumers cannot be reset, because they have no client to notify. Instead, the stored cursor
moves forward, in the commit that records the loss. This also works for a consumer that is no longer
configured. A running consumer is paused meanwhile, and its cursor in memory moves too.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from broker_ext.history.losses import Losses
from broker_ext.history.record import Record
from broker_ext.retention.consumers import Consumers
from storage.api import Advance, ConsumerBacklog, CountedBacklog, LostBacklog, Snapshot
from storage.commit.committer import Committer


async def skip(
    consumers: Consumers,
    losses: Losses,
    counted: CountedBacklog,
    option: str,
    is_enough: Callable[[ConsumerBacklog], bool],
) -> bool:
    """Skip a consumer's oldest queued messages, and return whether any were skipped.

    option: the name of the limit, which is recorded with the loss.
    is_enough: returns whether skipping this part of the backlog frees enough space.

    Raises StoreError.
    """
    committer, client_id = consumers.committer, counted.client_id
    async with _paused(consumers, counted) as record:
        cursor = None if record is None else record.cursor
        snapshot = await committer.store.snapshot(client_id)
        if snapshot is None:
            return False
        through, messages = await _oldest(committer, snapshot, is_enough)
        if not messages or (record is not None and record.cursor is not cursor):
            return False
        stored = snapshot.consumer
        if record is None or cursor is None:
            committer.submit(Advance(stored.id, stored.incarnation, through))
        else:
            cursor.skip_through(through)
            record.save_position(lazy=False)
        filters = tuple((sub.filter, sub.from_offset) for sub in snapshot.subscriptions if sub.qos)
        about = client_id, committer.clock.now_ms(), "skipped", 410, option
        publishers = consumers.behind(snapshot.subscriptions, option)
        losses.capped(LostBacklog(*about, stored.cursor, through, messages, filters, publishers))
    return True


@asynccontextmanager
async def _paused(consumers: Consumers, counted: CountedBacklog) -> AsyncIterator[Record | None]:
    """Pause a consumer and save its position. Yield its record, or None if it is not running."""
    async with consumers.lend_record(counted.client_id) as lent:
        running = (one for one in consumers.others() if one.consumer_id == counted.consumer_id)
        record = lent or next(running, None)
        if record is None or (cursor := record.cursor) is None:
            yield None
            return
        cursor.pause()
        try:
            record.save_position(lazy=False)
            await consumers.committer.barrier()
            yield record
        finally:
            cursor.unpause()


async def _oldest(
    committer: Committer, snapshot: Snapshot, is_enough: Callable[[ConsumerBacklog], bool]
) -> tuple[int, int]:
    """Bisect for the shortest sufficient prefix of a backlog. Return its last offset and length."""
    names = [sub.filter for sub in snapshot.subscriptions if sub.qos]
    client_id, now_ms = snapshot.consumer.client_id, committer.clock.now_ms()

    async def queued(through: int) -> ConsumerBacklog:
        return await committer.store.backlog(client_id, now_ms, only=names, through=through)

    low, high = snapshot.consumer.cursor, committer.head
    if not names:
        return low, 0
    while low + 1 < high:
        middle = (low + high) // 2
        low, high = (low, middle) if is_enough(await queued(middle)) else (middle, high)
    return high, (await queued(high)).messages
