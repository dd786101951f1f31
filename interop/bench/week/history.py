"""Writes the history of the production page's fleet, directly through the store.

Each of 1,000 devices sends a reading per minute. At that rate every reading has its own commit, and
so its own block. The handlers have handled all readings. One command has waited for a week.

Sessions, the command and deletions go through the store's API. The readings are written as rows,
because compaction would take twenty minutes to find that no reading needs an index entry.
``interop/test_bench_week.py`` shows that the API writes the same rows.
"""

import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from functools import partial
from pathlib import Path
from typing import Final

from broker_ext.wire.home import INLINE
from interop.bench.filling import apply
from storage import open_store
from storage.api import (
    HISTORY_CLIENT_ID,
    UNCLAIMED,
    Acquire,
    Acquired,
    Batch,
    Detach,
    Entry,
    Op,
    Opened,
    Prune,
    Pruned,
    Store,
    Subscribe,
    Subscription,
)
from storage.disk.identity import Sidecar
from storage.maintenance.files import (
    Kind,
    database_file,
    identity_of,
    locked,
    open_database,
    sidecar_file,
)
from storage.rows.blocks import encode_block
from storage.rows.kv import U64, Space, WriteTxn
from storage.rows.meta import read_counters
from storage.system.files import sync_file

DEVICES: Final = [f"d{number:03}" for number in range(1000)]
SLEEPER: Final = "sleeper"
"""The device for which the command waits."""
HANDLERS: Final = {"readings": "sensors/+", "alarms": "sensors/+/alarm"}
INTERVAL_MS: Final = 60
"""The time between two readings of the fleet."""
WEEK_MS: Final = 7 * 86_400_000
READINGS_AT_ONCE: Final = 10_000

_READERS: Final = {
    HISTORY_CLIENT_ID: "sensors/#",
    **{INLINE + name.encode(): wanted for name, wanted in HANDLERS.items()},
}


def reading(number: int) -> bytes:
    """Return a temperature of 200 bytes, whose last digits are ``number``."""
    return b"21.5%0196d" % number


def entry_at(offset: int) -> Entry:
    """Return the reading that has an offset."""
    device = DEVICES[offset % len(DEVICES)].encode()
    return Entry(offset, b"sensors/" + device, reading(offset), 1, 0, device)


async def bring_up_to_date(kind: Kind, data: Path, readings: int, now_ms: int) -> None:
    """Make a store hold the fleet's latest readings. A store of an earlier call is continued."""
    oldest_ms, store = now_ms - readings * INTERVAL_MS, open_store(kind, data, durability="os")
    begin_ms = min(now_ms - WEEK_MS, oldest_ms) - INTERVAL_MS
    async with _opened(store, begin_ms) as opened:
        if not opened.log.head:
            await _create_sessions(store, begin_ms)
        await _handle_and_compact(store, opened.seen_ms, oldest_ms)
        last_ms = await store.stored_ms((await store.log()).head)
    await append(kind, data, range(max(last_ms + INTERVAL_MS, oldest_ms), now_ms, INTERVAL_MS))
    async with _opened(store, now_ms):
        await _handle_and_compact(store, now_ms, oldest_ms)


def copy_store(kind: Kind, source: Path, target: Path) -> None:
    """Copy a closed store so that the copy keeps the generation, and gives no 409."""
    target.mkdir(parents=True, exist_ok=True)
    file = database_file(target, kind)
    shutil.copyfile(database_file(source, kind), file)
    sync_file(file)
    with closing(open_database(file, kind)) as database:
        identity, counters = identity_of(database, target)
    Sidecar.of(identity, counters.head, file).write(sidecar_file(target, kind))


@asynccontextmanager
async def _opened(store: Store, now_ms: int) -> AsyncIterator[Opened]:
    opened = await store.open(now_ms=now_ms)
    try:
        yield opened
    finally:
        await store.close()


async def _create_sessions(store: Store, now_ms: int) -> None:
    sessions = {name.encode(): f"cmd/{name}" for name in [*DEVICES, SLEEPER]}
    for client_id, wanted in (sessions | _READERS).items():
        owner = await _acquire(store, client_id, now_ms)
        subscription = Subscription(wanted.encode(), 1 if client_id in sessions else 2, 0)
        ops: list[Op] = [Subscribe(*owner, (subscription,)), Detach(*owner, now_ms)]
        await apply(store, Batch([], ops, now_ms))
    await apply(store, Batch([Entry(1, f"cmd/{SLEEPER}".encode(), b"on", 1)], [], now_ms))


async def _acquire(store: Store, client_id: bytes, now_ms: int) -> tuple[int, bytes]:
    """Return the id and the new incarnation of a consumer."""
    incarnation, user = os.urandom(16), await store.owner(client_id)
    acquire = Acquire(client_id, incarnation, UNCLAIMED if user is None else user, now_ms)
    (acquired,) = await apply(store, Batch([], [acquire], now_ms))
    assert isinstance(acquired, Acquired)
    assert acquired.snapshot is not None
    return acquired.snapshot.consumer.id, incarnation


async def append(kind: Kind, data: Path, times: range) -> None:
    """Add a reading for each time to a closed store, as if compaction had passed the readings."""

    def write(some: range, txn: WriteTxn) -> None:
        counters = read_counters(txn)
        for offset, stored_ms in enumerate(some, counters.head + 1):
            raw = encode_block([entry_at(offset)], 0, stored_ms).raw
            txn.put(Space.HISTORY, U64.pack(offset), raw)
            counters.bytes += len(raw)
        counters.blocks += len(some)
        counters.messages += len(some)
        counters.head = counters.indexed = counters.watermark = counters.head + len(some)
        counters.write(txn)

    with locked(data), closing(open_database(database_file(data, kind), kind)) as database:
        for start in range(0, len(times), READINGS_AT_ONCE):
            database.write(partial(write, times[start : start + READINGS_AT_ONCE]))
        database.sync()


async def _handle_and_compact(store: Store, now_ms: int, oldest_ms: int) -> None:
    """Move the handlers to the head, and delete the readings from before ``oldest_ms``."""
    head = (await store.log()).head
    for client_id in _READERS:
        owner = await _acquire(store, client_id, now_ms)
        await apply(store, Batch([], [Detach(*owner, now_ms, cursor=head)], now_ms))
    prune = Prune(0, oldest_ms, blocks_max=5000, topics_max=5000, now_ms=now_ms)
    while True:
        (pruned,) = await apply(store, Batch([], [prune], now_ms))
        assert isinstance(pruned, Pruned)
        if not pruned.more:
            return
