"""Ends the in-flight messages that have expired while their client was offline.

A stored delivery has only the offset of its message. The sender reads that message after the
CONNACK, and a client that returns only for a moment is gone before the read has ended. So a broker
with receipts also reads the messages before the CONNACK, and every return causes the receipts.
"""

from collections.abc import Sequence

from broker_ext.history.record import FETCH_BYTES_MAX, FETCH_MAX
from broker_ext.metrics.counters import DropReason
from broker_ext.sessions.client import BrokerParts
from broker_ext.sessions.subscriber import Subscriber
from storage.api import AT_MOST_ONCE, OWN_COPY, Entry, Snapshot
from storage.api.errors import StoreError


async def read_expiring(parts: BrokerParts, snapshot: Snapshot) -> Sequence[Entry]:
    """Return the first messages in flight that have an expiry, if receipts may need them."""
    if parts.outcomes.receipts is None or not parts.settings.expire_in_flight:
        return ()
    offsets = [
        one.offset
        for claim in snapshot.claims
        for one in claim.deliveries
        if one.qos == 1 and not one.state & (OWN_COPY | AT_MOST_ONCE)
    ]
    if not offsets:
        return ()
    try:
        entries = await parts.router.committer.fetches.fetch(offsets[:FETCH_MAX], FETCH_BYTES_MAX)
    except StoreError:  # the sender's own read meets the same error, and handles it
        return ()
    return [one for one in entries if one.expires_ms]


def drop_expired(subscriber: Subscriber, entries: Sequence[Entry]) -> None:
    """Drop the restored deliveries of those ``entries`` that have expired and get a receipt."""
    sender, outcomes = subscriber.sender, subscriber.client.outcomes
    by_offset = {one.offset: one for one in entries if outcomes.has_receipt(one)}
    for inflight in list(subscriber.window.ready):
        entry = None if inflight.is_copy else by_offset.get(inflight.offset)
        if entry is not None and sender.has_expired_in_flight(inflight, entry):
            inflight.entry = entry
            sender.drop(inflight, DropReason.EXPIRED)
