"""Moves the backlogs of sinks and bridges to other names, as ``history.renames`` has planned."""

import logging
from collections.abc import Iterable
from typing import Protocol

from broker_ext.history.followers import UNUSED_S, records_of
from broker_ext.history.parked import create_record
from broker_ext.history.renames import RenamePlan, spare_name
from broker_ext.routing.router import Router
from storage.api import (
    SINK_PREFIX,
    Advance,
    CloseBacklog,
    Detach,
    Discard,
    Op,
    Snapshot,
    Store,
    Subscribe,
)
from storage.api.reports import PARKED_IN, PARKED_OUT


class BacklogMover(Protocol):
    """Moves what sinks, or bridges, have stored under a name. Each method raises StoreError.

    kind: "sink" or "bridge", for the log.
    """

    kind: str
    log: logging.Logger

    async def set_aside(self, name: str, spare: str) -> bool:
        """Move everything to a spare name, in one commit. Returns whether a backlog has moved."""
        ...

    async def hand_over(self, source: str, new: str, old: str) -> None:
        """Give a backlog to a configured name.

        source: where the backlog is now, which may be a spare name.
        old: its name before this start.
        """
        ...


async def apply_plan(plan: RenamePlan, used: Iterable[str], mover: BacklogMover) -> None:
    """Free the displaced names, and then move each backlog to its new name. Raises StoreError.

    After each commit, what is stored under a name describes that name's backlog. So the next start
    completes an interrupted swap.

    used: the stored and the configured names.
    """
    taken, spares = set(used), {}
    for name in plan.displaced:
        taken.add(spare := spare_name(name, taken))
        if await mover.set_aside(name, spare):
            spares[name] = spare
            if name not in plan.new_names:
                mover.log.warning(
                    "%s %r may not be the same destination as the former %s of that name, whose "
                    "backlog and dead letters are now kept as %r; to deliver them, give that name "
                    "to a %s for their former receiver, because any account gets them under it",
                    *(mover.kind, name, mover.kind, spare, mover.kind),
                )
    for old, new in plan.new_names.items():
        await mover.hand_over(spares.get(old, old), new, old)


def log_takeover(log: logging.Logger, kind: str, old: str, new: str) -> None:
    """Log a rename as a warning, which a program shows without any setup of logging."""
    log.warning("%s %r takes over the backlog of %r", kind, new, old)


async def stored_names(store: Store, prefix: bytes) -> set[str]:
    """Return the names of sinks or of bridges that have a record or a queue. Raises StoreError.

    prefix: what the client ids of the records begin with.
    """
    names = [one.client_id async for one in records_of(store, prefix)]
    if prefix == SINK_PREFIX:  # the dead letters of all bridges share one queue
        queues = await store.outbox.backlog()
        names += (one.queue for one in queues if one.waiting or one.claimed or one.dead)
    return {one.removeprefix(prefix).decode() for one in names}


async def record_moves(router: Router, old_id: bytes, new_id: bytes) -> list[Op]:
    """Return the operations that move a record and its parked messages to another name.

    Submit them together, before the destination starts. The list is empty if there is no record, or
    if a record of the new name cannot take over the backlog. Raises StoreError.
    """
    store = router.committer.store
    sources = {
        suffix: source
        for suffix in (b"", PARKED_OUT, PARKED_IN)
        if (source := await store.snapshot(old_id + suffix)) is not None
    }
    earlier = await store.snapshot(new_id)
    if earlier is not None and earlier.subscriptions:
        return _merge(router, sources[b""], earlier) if sources.keys() == {b""} else []
    ops: list[Op] = []
    for suffix, source in sources.items():
        ops += await _move(router, source, new_id + suffix, is_parked=bool(suffix))
    return ops


async def _move(router: Router, source: Snapshot, new_id: bytes, *, is_parked: bool) -> list[Op]:
    """Each filter keeps its number of subscribers, so the router need not know."""
    record, committer = source.consumer, router.committer
    user = new_id if record.user == record.client_id else record.user
    # With an expiry, the destination still counts as new if this start is interrupted.
    target = (await create_record(router, new_id, user, record.login)).consumer
    # A session keeps its expiry, which tells the bridge that retained changes were not tracked.
    expiry_s = UNUSED_S if is_parked else record.expiry_s
    new = target.id, target.incarnation
    ops: list[Op] = [
        Subscribe(*new, source.subscriptions, exact=True, cursor=record.cursor),
        Advance(
            *new,
            claims=source.claims,
            held=list(source.copies.items()),
            received=list(source.inbound),
            next_packet_id=record.next_packet_id,
        ),
        Detach(*new, committer.clock.now_ms(), expiry_s, qos0_after=record.qos0_after),
        *_deletion(source, committer.last),
    ]
    if record.dropped is not None:
        ops.append(CloseBacklog(target.id, record.dropped.last_offset(committer.last)))
    return ops


def _merge(router: Router, source: Snapshot, target: Snapshot) -> list[Op]:
    """Give a backlog to a removed destination that is restored, and is at least as far behind."""
    in_flight = (offset - 1 for claim in source.claims for offset in claim.unacknowledged())
    position = min([source.consumer.cursor, *in_flight])
    if source.copies or position < target.consumer.cursor:
        return []
    queueing = tuple(
        one._replace(from_offset=max(one.from_offset, position))
        for one in source.subscriptions
        if one.qos
    )
    own = {one.filter for one in target.subscriptions if one.qos}
    for topic_filter in own.intersection(one.filter for one in queueing):
        router.count(topic_filter, -1)
    new, committer = (target.consumer.id, target.consumer.incarnation), router.committer
    released = [one for one in target.inbound if one not in source.inbound]
    return [
        Subscribe(*new, queueing),
        Advance(*new, received=list(source.inbound), released=released),
        Detach(*new, committer.clock.now_ms(), source.consumer.expiry_s),
        *_deletion(source, committer.last),
    ]


def _deletion(source: Snapshot, last: int) -> tuple[Op, Op]:
    """Empty a record before it is deleted, so that the deletion causes no receipts."""
    old = source.consumer.id, source.consumer.incarnation
    emptied = Advance(*old, cursor=last, settled=[claim.number for claim in source.claims])
    return emptied, Discard(*old, through=last)
