"""``python -m interop.bench outbox``: the speed of the outbox, with one and with four workers.

The benchmark uses the ``Worker`` API of plugins. It times enqueuing, claiming and settling
separately, and then claiming and settling batch by batch, as a real worker does.
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from interop.bench.comparing import tell
from interop.bench.disk import sync_ms
from interop.bench.filling import opened
from interop.bench.table import median, number, table
from storage.api import Batch, Entry, Store
from storage.api.outbox import Enqueue, Message
from storage.commit.committer import Committer
from storage.commit.queues import Worker
from storage.system.clock import SystemClock

FULL: Final = 20_000
TINY: Final = 300
"""The number of messages in a full and in a tiny run."""
WORKERS: Final = (1, 4)
BATCH: Final = 64
"""Messages in one claim."""
ENQUEUED_AT_ONCE: Final = 128
HOOK: Final = b"hook"
BODY: Final = Entry(0, b"bench/topic", b"x" * 100, 1)


class Setting(NamedTuple):
    """The parameters of one table row."""

    store: str
    workers: int

    @property
    def name(self) -> str:
        """The key in the JSON output."""
        return f"{self.store} {self.workers}"


class Figures(NamedTuple):
    """Rates in messages per second, CPU time per handled message, and the disk's sync time."""

    enqueued_per_s: float
    claimed_per_s: float
    settled_per_s: float
    worked_per_s: float
    cpu_us: float
    sync_ms: float


def run(
    stores: Sequence[str], repeat: int, messages: int
) -> tuple[list[str], dict[str, list[dict[str, float]]]]:
    """Measure each setting in turn. Returns the table and the raw results."""
    settings = [Setting(store, workers) for workers in WORKERS for store in stores]
    runs: dict[Setting, list[Figures]] = {setting: [] for setting in settings}
    for _ in range(repeat):
        for setting in settings:
            with tempfile.TemporaryDirectory(prefix="bench-") as directory:
                figures = asyncio.run(_measure(setting, Path(directory), messages))
            runs[setting].append(figures)
            tell(f"{setting.name:10} {' '.join(map(number, figures))}")
    head = ["store", "workers", "enqueued/s", "claimed/s", "settled/s"]
    head += ["claimed and settled/s", "CPU µs", "a sync, ms"]
    rows = [
        [setting.store, str(setting.workers)]
        + [number(median(values) or 0.0) for values in zip(*runs[setting], strict=True)]
        for setting in settings
    ]
    every = {s.name: [figures._asdict() for figures in runs[s]] for s in settings}
    return [table(head, rows)], every


async def _measure(setting: Setting, directory: Path, messages: int) -> Figures:
    before_ms = sync_ms()
    store = await opened(setting.store, directory, durability="fsync")
    committer = Committer(store, SystemClock(), head=0)
    try:
        workers = [Worker(committer, HOOK) for _ in range(setting.workers)]
        enqueued = await _timed(lambda: _enqueue(store, messages))
        leased: list[tuple[Worker, Message]] = []
        claimed = await _timed(lambda: _each(workers, lambda worker: _claim(worker, leased)))
        settled = await _timed(lambda: _settle(leased))
        await _enqueue(store, messages)
        cpu = time.process_time()
        worked = await _timed(lambda: _each(workers, _work))
        cpu_us = (time.process_time() - cpu) * 1e6 / messages
        (figures,) = await store.outbox.backlog()
        assert figures.done == 2 * messages, "a message was left"
    finally:
        await committer.drain()
        committer.close()
        await store.close()
    rates = (messages / seconds for seconds in (enqueued, claimed, settled, worked))
    return Figures(*rates, cpu_us, before_ms)


async def _timed(work: Callable[[], Awaitable[object]]) -> float:
    began = time.monotonic()
    await work()
    return time.monotonic() - began


async def _enqueue(store: Store, messages: int) -> None:
    """Enqueue many messages per transaction, as a sink does."""
    loop = asyncio.get_running_loop()
    clock = SystemClock()
    for start in range(0, messages, ENQUEUED_AT_ONCE):
        count = min(ENQUEUED_AT_ONCE, messages - start)
        now_ms = clock.now_ms()
        done: asyncio.Future[object] = loop.create_future()
        store.submit(Batch([], [Enqueue(HOOK, BODY, now_ms)] * count, now_ms), done.set_result)
        assert isinstance(await done, list), "enqueued"


async def _each(workers: Sequence[Worker], work: Callable[[Worker], Awaitable[None]]) -> None:
    await asyncio.gather(*map(work, workers))


async def _claim(worker: Worker, leased: list[tuple[Worker, Message]]) -> None:
    while messages := (await worker.claim(limit=BATCH)).messages:
        leased += [(worker, message) for message in messages]


async def _settle(leased: Sequence[tuple[Worker, Message]]) -> None:
    for start in range(0, len(leased), BATCH * 4):
        some = leased[start : start + BATCH * 4]
        assert all(await asyncio.gather(*(worker.done(message) for worker, message in some)))


async def _work(worker: Worker) -> None:
    while messages := (await worker.claim(limit=BATCH)).messages:
        assert all(await asyncio.gather(*map(worker.done, messages)))
