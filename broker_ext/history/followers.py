"""Maintains the records of consumers that the broker runs itself.

Sinks, bridges, groups and ``history_filters`` have records like sessions, under reserved client
ids. The record of ``history_filters`` makes the broker store messages for followers, which have no
records themselves. At start, these helpers find such records and bring them in line with the
configuration.
"""

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Container, Iterable
from contextlib import suppress
from typing import Final

from broker_ext.history.record import acquire
from broker_ext.routing.router import Router
from storage.api import (
    INCARNATION_BYTES,
    SINK_PREFIX,
    Advance,
    Consumer,
    Detach,
    Snapshot,
    Store,
    Subscribe,
    Subscription,
    Unsubscribe,
)
from storage.api.errors import RecordDamaged

log = logging.getLogger("amqtt_durable.sinks")

PAGE: Final = 1000
UNUSED_S: Final = 7 * 86_400
"""How long the record of a sink or bridge is kept after its removal from the configuration."""


async def records_of(store: Store, kind: bytes) -> AsyncIterator[Consumer]:
    """Iterate over the records whose client ids begin with ``kind``. Raises StoreError.

    The pages grow, because most kinds have few records, and the sessions follow them.
    """
    after, limit = kind, 1
    while page := await store.consumers(after, limit):
        limit = min(limit * 8, PAGE)
        for consumer in page:
            after = consumer.client_id
            if not after.startswith(kind):
                return
            yield consumer


async def sound_snapshot(store: Store, client_id: bytes) -> Snapshot | None:
    """Read a consumer, or return None if its record is missing or damaged. Raises StoreError."""
    with suppress(RecordDamaged):  # the client's next CONNECT reports the damage
        return await store.snapshot(client_id)
    return None


async def expire_unconfigured(router: Router, prefix: bytes, names: Container[str]) -> None:
    """Start the expiry of the sinks or bridges that are no longer configured. Raises StoreError.

    prefix: the start of their client ids, such as NUL followed by "sink/".
    names: the names that are still configured.
    """
    committer, kind = router.committer, prefix.strip(b"\0/").decode()
    async for stored in records_of(committer.store, prefix):
        name = stored.client_id.removeprefix(prefix).decode()
        if name in names:
            continue
        if prefix == SINK_PREFIX:
            await _keep_following(router, stored)
        if stored.expiry_s is not None:
            continue
        incarnation = os.urandom(INCARNATION_BYTES)
        owner = stored.client_id, incarnation, stored.user
        try:
            await acquire(router, *owner, create=False, expiry_s=UNUSED_S, login=stored.login)
        except RecordDamaged as error:
            # A traceback would not help to find damage on the disk.
            log.error("a %s cannot be read: %s; see `amqtt-durable check`", kind, error)  # noqa: TRY400
            continue
        await committer.apply(Detach(stored.id, incarnation, committer.clock.now_ms()))
        log.warning(
            "%s %r is no longer configured; its position and its backlog are kept for %d days",
            kind,
            name,
            UNUSED_S // 86_400,
        )


async def _keep_following(router: Router, sink: Consumer) -> None:
    """Tell the router that a sink is not an offline session, so no QoS 0 is stored for the sink."""
    with suppress(RecordDamaged):  # `amqtt-durable check` reports the damage
        if (snapshot := await router.committer.store.snapshot(sink.client_id)) is not None:
            filters = [one.filter for one in snapshot.subscriptions if one.qos]
            router.follow_until_deleted(sink.id, filters)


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
