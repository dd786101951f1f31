"""Consumers that are not sessions: sinks, groups, and the one for ``history_filters``."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from typing import Final

from broker_ext.routing.router import Router
from storage.api import Advance, Consumer, Snapshot, Store, Subscribe, Subscription, Unsubscribe

PAGE: Final = 1000


async def records_of(store: Store, kind: bytes) -> AsyncIterator[Consumer]:
    """Iterate over the records whose client ids begin with ``kind``. Raises StoreError."""
    after = kind
    while page := await store.consumers(after, PAGE):
        for consumer in page:
            after = consumer.client_id
            if not after.startswith(kind):
                return
            yield consumer


async def store_filters(
    router: Router, snapshot: Snapshot, filters: Iterable[str], *, begin: int, at: int
) -> tuple[Subscription, ...]:
    """Store the configured filters of a sink, or ``history_filters``, in one commit.

    snapshot: the snapshot of the acquired record.
    begin: a new filter gets the messages after this offset.
    at: the consumer's position.

    Returns the subscriptions. Raises StoreError.
    """
    owner = snapshot.consumer.id, snapshot.consumer.incarnation
    stored = {s.filter: s for s in snapshot.subscriptions}
    wanted = {name.encode() for name in filters}
    gone = tuple(stored.keys() - wanted)
    new = tuple(Subscription(name, 2, begin) for name in sorted(wanted - stored.keys()))
    for subscription in new:
        router.count(subscription.filter, 1)
    for topic_filter in gone:
        router.count(topic_filter, -1)
    begun = router.committer.begin
    await asyncio.gather(
        begun(Advance(*owner, cursor=at, checkpoint=True)),
        begun(Unsubscribe(*owner, gone)),
        begun(Subscribe(*owner, new)),
    )
    return (*(s for s in stored.values() if s.filter in wanted), *new)
