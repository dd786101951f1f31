"""Finds the sent commands that a limit or ``keep: latest`` has taken from a device's backlog.

The store does not report such a deletion for each message. So a command remembers its offset, and
is looked up in the history whenever it may have been deleted.
"""

from broker_ext.commands.record import CommandRecord
from broker_ext.metrics.counters import DropReason
from broker_ext.routing.router import Router
from broker_ext.sessions.subscriber import Subscriber
from storage.api import Snapshot
from storage.api.errors import EntryDamaged, EntryGone

type Progress = tuple[int, set[int]]
"""The cursor of a session, and the offsets of its deliveries in flight."""


def may_be_deleted(router: Router, one: CommandRecord) -> bool:
    """Return whether a sent command has to be looked up."""
    is_passed_by_limit = one.offset <= router.committer.deletions.some_through
    return one.offset > 0 and (is_passed_by_limit or router.rules.keeps_latest(one.topic))


async def why_deleted(router: Router, one: CommandRecord) -> DropReason | None:
    """Return why no reader of the history gets a committed command. Raises StoreUnavailable."""
    store = router.committer.store
    try:
        (entry,) = await store.fetch([one.offset])
    except EntryGone:
        return why_skipped(router, one)
    except EntryDamaged:
        return DropReason.DAMAGED
    if router.rules.newest is not None:
        await router.rules.newest.look_up(store, [entry])
    return router.why_stale(entry)


def why_skipped(router: Router, one: CommandRecord) -> DropReason:
    """Return why a command that is not in flight has left its device's backlog."""
    return DropReason.SUPERSEDED if router.rules.keeps_latest(one.topic) else DropReason.RETENTION


def stored_progress(snapshot: Snapshot) -> Progress:
    """Return the progress of an offline session."""
    in_flight = {one.offset for claim in snapshot.claims for one in claim.deliveries}
    return snapshot.consumer.cursor, in_flight


def online_progress(subscriber: Subscriber) -> Progress:
    """Return the progress of an online session."""
    return subscriber.cursor.at, {one.offset for one in subscriber.window.inflights.values()}
