"""Deletes a parked backlog, and stores its loss in the same commit. This needs no broker."""

import asyncio

from broker_ext.retention.parked_advice import ParkedBacklog
from storage.api import Cause, Discard, LostBacklog, Op, RecordLoss
from storage.api.outbox import ClaimNext, Credential, Failure, Settle
from storage.commit.committer import Committer
from storage.commit.queues import LEASE_MS


async def delete_parked(
    committer: Committer, backlog: ParkedBacklog, why: Cause
) -> LostBacklog | None:
    """Delete a parked backlog with its record. Returns the stored loss. Raises StoreError."""
    record = backlog.snapshot.consumer
    if backlog.kind == "bridge":
        return await committer.delete(Discard(record.id, record.incarnation, why=why))
    messages = (await committer.store.backlog(record.client_id, why.at_ms)).messages
    claims = await _claim_all(committer, backlog.name.encode())
    messages += len(claims)
    now_ms = committer.clock.now_ms()
    ops: list[Op] = [Settle(claim, now_ms, Failure.EXPIRED) for claim in claims]
    ops.append(Discard(record.id, record.incarnation))
    lost = None
    if messages:
        filters = tuple((one.filter, one.from_offset) for one in backlog.snapshot.subscriptions)
        about = record.client_id, why.at_ms, why.kind, why.code, why.reason
        lost = LostBacklog(*about, record.cursor, committer.head, messages, filters)
        ops.append(RecordLoss(lost))
    await asyncio.gather(*map(committer.begin, ops))
    return lost


async def _claim_all(committer: Committer, queue: bytes) -> list[Credential]:
    """Lease the waiting messages of an outbox queue. After a crash, they return to the queue."""
    claims: list[Credential] = []
    while True:
        now_ms = committer.clock.now_ms()
        claimed = await committer.apply(ClaimNext(queue, now_ms, now_ms + LEASE_MS, is_early=True))
        claims += (one.credential for one in claimed.messages)
        if not claimed.more:
            return claims
