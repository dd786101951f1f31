"""The record of what is lost with a shard that does not read a part of the log.

Such a shard is given up, or restored. Its groups lose the messages that were assigned to it there.
No other shard may deliver them instead: nobody knows which of them its members have had (P5).
Shard 0 also has the sinks, the bridges and the history for followers.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from broker_ext.broker import Broker
from broker_ext.history.followers import records_of
from storage.api import SINK_PREFIX, LostBacklog
from storage.api.reports import BRIDGE

GIVEN_UP: Final = "shard-given-up"
RESTORED: Final = "shard-restored"


def record_losses(broker: Broker, names: Iterable[bytes], reason: str) -> None:
    """Record, with the open batch, that some groups, sinks or bridges may have lost messages."""
    for name in names:
        broker.metrics.gaps += 1
        broker.events.add("skipped", name, why=f"{reason}: its messages on that shard may be lost")
        broker.losses.record(LostBacklog(name, broker.clock.now_ms(), "skipped", 410, reason, 0, 0))


async def record_own_losses(broker: Broker, groups: Iterable[bytes], reason: str) -> None:
    """Record what all but the sessions of this shard have missed. Raises StoreError.

    groups: those in which it has a membership.
    """
    assert broker.shard is not None
    names = list(groups)
    for kind in (SINK_PREFIX, BRIDGE):
        names += [stored.client_id async for stored in records_of(broker.store, kind)]
    await broker.history.note_gap()
    record_losses(broker, names, reason)
    tell_receipts_missing(broker, broker.shard.index, reason)


def tell_receipts_missing(broker: Broker, shard: int, reason: str) -> None:
    """Publish a ``gap`` for all subscribers of a shard: no other one knows who they are."""
    assert broker.shard is not None
    if (receipts := broker.event_service.outcomes.receipts) is not None:
        receipts.publisher.gap(b"", reason, shard=shard, shards=broker.shard.count)
