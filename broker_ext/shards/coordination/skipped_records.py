"""Records the losses of a shard that skips part of the log, after a give-up or a restore.

Groups lose the skipped messages that were assigned to the shard. No other shard may deliver these
messages, because the shard's members may already have received some of them (P5). Shard 0 runs all
sinks and bridges and serves all followers, so these also have a gap if shard 0 skips records.
"""

from collections.abc import Iterable

from broker_ext.broker import Broker
from broker_ext.history.followers import records_of
from storage.api import SINK_PREFIX, LossKind, LostBacklog
from storage.api.reports import BRIDGE


def record_losses(broker: Broker, names: Iterable[bytes], reason: str) -> None:
    """Record, with the open batch, that some groups, sinks or bridges may have lost messages."""
    for name in names:
        broker.metrics.gaps += 1
        broker.events.add("skipped", name, why=f"{reason}: its messages on that shard may be lost")
        broker.losses.record(
            LostBacklog(name, broker.clock.now_ms(), LossKind.SKIPPED, 410, reason, 0, 0)
        )


async def record_own_losses(broker: Broker, groups: Iterable[bytes], reason: str) -> None:
    """Record a loss for this shard's groups, sinks, bridges, followers and receipts.

    Sessions are handled separately. Raises StoreError.

    groups: the groups in which this shard has a membership.
    """
    assert broker.shard is not None
    names = list(groups)
    for kind in (SINK_PREFIX, BRIDGE):
        names += [stored.client_id async for stored in records_of(broker.store, kind)]
    await broker.history.note_gap()
    record_losses(broker, names, reason)
    tell_receipts_missing(broker, broker.shard.index, reason)


def tell_receipts_missing(broker: Broker, shard: int, reason: str) -> None:
    """Publish one ``gap`` event to say that receipts for a shard's subscribers may be missing.

    The event names only the shard, because no other shard knows those subscribers.
    """
    assert broker.shard is not None
    if (receipts := broker.event_service.outcomes.receipts) is not None:
        receipts.publisher.gap(b"", reason, shard=shard, shards=broker.shard.count)
