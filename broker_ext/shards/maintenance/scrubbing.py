"""Clears the files of the shared log of all that it has had so far, for `rekey`.

NATS deletes a record from its disk only with the whole block that has it, and never the block that
it writes to. So a shard writes a block's worth of padding, and waits until the log is trimmed past
it. The last record of each shard stays, so each answers padding with a record
(``messages.effects``).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from broker_ext.shards.log.log_disk import BLOCK_BYTES
from broker_ext.shards.log.stream import SharedStreamState
from broker_ext.shards.log.writer import SharedLogWriter

PADDING_BYTES_MAX: Final = 256 << 10
LOOK_S: Final = 0.1


async def scrub(writer: SharedLogWriter, log: Callable[[], SharedStreamState], count: int) -> None:
    """Return when no shard needs an earlier record, and no file has one. That may take for ever.

    log: returns the state of the log, as of the last look.
    count: how many shards there are. All may do this at once, and leave half of the log to clients.
    """
    share = log().bytes_max // (2 * count)
    size = min(PADDING_BYTES_MAX, share // 2)
    left = BLOCK_BYTES
    while left > 0:
        for _ in range(min(share // size - 1, left // size + 1)):
            await _pad(writer, size)
            left -= size
        padded_through = writer.last
        await _pad(writer, 1)  # the answers to this one are behind all the others
        while log().first <= padded_through:  # noqa: ASYNC110 - nothing tells of a trim
            await asyncio.sleep(LOOK_S)


async def _pad(writer: SharedLogWriter, size: int) -> None:
    unwritten = writer.newest(size)
    unwritten.contents.padding += bytes(size)
    await unwritten.read_back()
