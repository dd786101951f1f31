"""Deletes the messages that bridges have parked, if publishers would otherwise wait for the disk.

At the limits of the history, parked messages give way first too (``history_limit``).
"""

from typing import Final

from broker_ext.history.losses import Losses
from broker_ext.history.parked import parked_records
from broker_ext.retention.consumers import Consumers
from broker_ext.retention.disk_limit import OVERHEAD_MAX
from storage.api import Cause, Discard
from storage.commit.committer import ENTRY_OVERHEAD_BYTES

DISK_FULL: Final = "disk-full"


async def free_disk(consumers: Consumers, losses: Losses) -> None:
    """Delete the largest parked backlog, unless all of them are too small to end the shortage.

    Call this after compaction, which measures the free space. Raises StoreError.
    """
    committer = consumers.committer
    records = {one.id: one for one in await parked_records(committer.store)}
    sizes = {
        one.consumer_id: one.owed.bytes + ENTRY_OVERHEAD_BYTES * one.owed.messages
        for one in await consumers.count(records)
    }
    room = committer.store.room_bytes
    if not sizes or room is None or room + OVERHEAD_MAX * sum(sizes.values()) < 0:
        return
    record = records[max(sizes, key=sizes.__getitem__)]
    why = Cause("reset", 410, DISK_FULL, committer.clock.now_ms())
    losses.deleted(await committer.delete(Discard(record.id, record.incarnation, why=why)))
    consumers.history.router.deleted(record.id, ())
