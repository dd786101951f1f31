"""Measures a replay: ``python -m interop.bench.replay``. Needs Linux.

A program with a ``batch=500`` handler that only counts receives the messages live, from one
pipelining publisher. A new process of that program then replays them, so that the replay cannot
reuse memory of the live run. Meanwhile the publisher sends 100 new messages a second.
"""

import argparse
import asyncio
import re
import struct
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from broker_ext import DurableBroker, InlineMessage
from broker_ext.admin.client import call
from interop.bench.brokers import free_port
from interop.bench.client import Link, Lost, publish
from interop.bench.packets import Shape
from interop.bench.processes import Process
from interop.bench.table import median, number, table

SHAPES: Final = [Shape(b"sensors/%03d" % n, 1, 64) for n in range(500)]
NEW_PER_S: Final = 100
TIMEOUT_S: Final = 600.0
SETTLE_S: Final = 0.5


class ReplayFigures(NamedTuple):
    """The figures of one process.

    extra_mb: by how much the peak of the resident memory exceeds the memory at the beginning.
    latency_ms: the median time from the publish of a new message to its call, during a replay.
    """

    per_s: float
    extra_mb: float
    latency_ms: float | None


def _memory_mb(field: str) -> float:
    found = re.search(rf"{field}:\s+(\d+) kB", Path("/proc/self/status").read_text("ascii"))
    assert found is not None
    return int(found[1]) * 1024 / 1e6


async def _program(
    data: str, port: int, messages: int, replays: bool, go: Callable[[], None]
) -> ReplayFigures:
    """Wait for the live messages, or replay them."""
    broker = DurableBroker(
        data, bind=f"127.0.0.1:{port}", retain_for="7d", history_filters=["sensors/#"]
    )
    left, first_s, has_all = messages, 0.0, asyncio.Event()
    latencies_ms: list[float] = []

    @broker.handler("readings", "sensors/#", batch=500)
    async def count(batch: list[InlineMessage]) -> None:
        nonlocal left, first_s
        first_s = first_s or time.monotonic()
        if batch[0].replayed == replays:
            left -= len(batch)
            if not left:
                has_all.set()
        elif left:
            stamps_us = (struct.unpack_from(">8xQ", one.payload)[0] for one in batch)
            latencies_ms.extend(time.monotonic() * 1e3 - us / 1e3 for us in stamps_us)

    async with broker:
        until_ms = int(time.time() * 1000)
        await asyncio.sleep(SETTLE_S)
        go()
        before_mb = _memory_mb("VmRSS")
        if replays:
            first_s = time.monotonic()
            await asyncio.to_thread(
                call, Path(data), "replay", handler="readings", since_ms=1, until_ms=until_ms
            )
        await has_all.wait()
        per_s = messages / (time.monotonic() - first_s)
        return ReplayFigures(per_s, _memory_mb("VmHWM") - before_mb, median(latencies_ms))


def _run(data: str, messages: int, *, replays: bool) -> ReplayFigures:
    port = free_port()
    program = partial(_program, data, port, messages, replays)
    with Process(lambda go: asyncio.run(program(go)), timeout_s=TIMEOUT_S) as process:
        process.wait_ready()
        process.start()
        rate = NEW_PER_S if replays else None
        with suppress(Lost):  # the program stops when it has all messages
            link = Link(port, "sensor", clean=True)
            publish(
                link, SHAPES, count=messages, window=1000, seconds=TIMEOUT_S, finish_s=10, rate=rate
            )
        return process.result()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m interop.bench.replay", description=__doc__)
    sizes = [100_000, 1_000_000]
    parser.add_argument(
        "--messages", type=int, nargs="+", default=sizes, help=f"a row each {sizes}"
    )
    rows = []
    for messages in parser.parse_args().messages:
        with tempfile.TemporaryDirectory(prefix="bench-") as data:
            live, replay = _run(data, messages, replays=False), _run(data, messages, replays=True)
        rows.append([f"{messages:,}", number(live.per_s), *map(number, replay)])
    print(table(["messages", "live/s", "replayed/s", "extra MB", "new message, median ms"], rows))


if __name__ == "__main__":
    main()
