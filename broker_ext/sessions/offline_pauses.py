"""Ends the pause that an edit of the ACL has caused, for a session whose client is offline.

``sessions.denials`` does the same for an online session. See ``history.kept_backlogs``.
"""

from collections.abc import Collection

from broker_ext.history.followers import sound_snapshot
from broker_ext.history.kept_backlogs import KeptBacklog
from broker_ext.metrics.counters import DropReason
from broker_ext.sessions.client import BrokerParts
from broker_ext.sessions.denials import emptied_through
from storage.api import Snapshot, Subscribe, Subscription
from storage.engine.owed import at_cursor


async def end_offline_pauses(
    parts: BrokerParts, client_id: bytes, ended: Collection[KeptBacklog], reason: str
) -> None:
    """Resume paused subscriptions. The caller holds the client id's lock. Raises StoreError.

    reason: why their backlogs are dropped first, or "" to keep them.
    """
    committer, kept = parts.router.committer, parts.losses.kept
    await committer.barrier(fails_if_full=True)  # the last connection's writes
    snapshot = await sound_snapshot(committer.store, client_id)
    stored = {} if snapshot is None else {one.filter: one for one in snapshot.subscriptions}
    ended = [one for one in kept.paused(client_id) if one in ended]
    pausing = [one for one in ended if one.pauses(stored)]
    if snapshot is not None and pausing:
        consumer = snapshot.consumer
        paused = [stored[one.filter] for one in pausing]
        if reason:
            through = max(consumer.cursor, *(one.through for one in pausing))
            paused = await _drop_backlog(parts, snapshot, paused, through, reason)
        ends = {one: kept.denied_through(client_id, one, consumer.cursor) for one in pausing}
        kept.end(client_id, ends)
        # The cursor moves back, so the other subscriptions get its present position as their start.
        flowing = (one for one in snapshot.subscriptions if not one.denied_ms)
        changed = tuple(at_cursor([*paused, *flowing], consumer.cursor))
        back = min(consumer.cursor, *(one.from_offset for one in paused))
        committer.submit(
            Subscribe(consumer.id, consumer.incarnation, changed, exact=True, cursor=back)
        )
    kept.end(client_id, dict.fromkeys(ended, 0))  # these records have no paused subscription
    await committer.barrier()
    parts.router.commands.access_changed(client_id)


async def _drop_backlog(
    parts: BrokerParts, snapshot: Snapshot, paused: list[Subscription], through: int, reason: str
) -> list[Subscription]:
    """Drop and record the backlog up to an offset. Returns the subscriptions, still paused."""
    committer, consumer = parts.router.committer, snapshot.consumer
    now_ms, names = committer.clock.now_ms(), {one.filter for one in paused}
    owed = await committer.store.backlog(consumer.client_id, now_ms, only=names, through=through)
    emptied = [emptied_through(one, through) for one in paused]
    committer.submit(Subscribe(consumer.id, consumer.incarnation, tuple(emptied), exact=True))
    parts.router.metrics.drop(DropReason.FORBIDDEN, owed.messages)
    if owed.messages:
        parts.losses.grace_ended(consumer.client_id, paused, through, owed.messages, reason)
    return emptied
