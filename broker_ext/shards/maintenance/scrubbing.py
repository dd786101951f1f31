"""Erases old records from the shared log's files, so that `rekey` leaves no old data behind.

NATS removes a record from the disk only by deleting the whole file that contains it, which NATS
calls a *block*, and never deletes the block that it is writing. So a shard writes a block's worth
of padding, and waits until the log is trimmed past the padding. Each shard's last record is never
trimmed, so every other shard responds to padding with a new record (``messages.effects``).
"""

import asyncio
from collections.abc import Callable
from typing import Final

from broker_ext.shards.log.log_disk import BLOCK_BYTES
from broker_ext.shards.log.stream import SharedStreamState
from broker_ext.shards.log.writer import SharedLogWriter

PADDING_BYTES_MAX: Final = 256 << 10
LOOK_S: Final = 0.1


async def scrub(writer: SharedLogWriter, log: Callable[[], SharedStreamState], count: int) -> None:
    """Write padding until no file contains an earlier record. There is no time limit.

    log: returns the last known state of the log.
    count: the number of shards. Even if all scrub at once, half of the log is left for clients.
    """
    share = log().bytes_max // (2 * count)
    size = min(PADDING_BYTES_MAX, share // 2)
    left = BLOCK_BYTES
    while left > 0:
        for _ in range(min(share // size - 1, left // size + 1)):
            await _pad(writer, size)
            left -= size
        padded_through = writer.last
        await _pad(writer, 1)  # makes the other shards write a record after the padding
        while log().first <= padded_through:  # noqa: ASYNC110 - nothing tells of a trim
            await asyncio.sleep(LOOK_S)


async def _pad(writer: SharedLogWriter, size: int) -> None:
    unwritten = writer.newest(size)
    unwritten.contents.padding += bytes(size)
    await unwritten.read_back()
