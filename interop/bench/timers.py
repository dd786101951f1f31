"""Measures delayed messages and ``silence``: ``python -m interop.bench.timers``.

Each run starts a program with an embedded broker. A size is the number of pending messages or of
sources. Lateness is measured at a subscriber while that many messages are pending. Then a tenth of
that number are due together, beside live traffic. Memory is the growth of the program's resident
memory, without mapped files. The goals apply to the size 100,000.
"""

import argparse
import asyncio
import os
import random
import tempfile
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple

from broker_ext import DurableBroker, InlineMessage
from interop.bench.brokers import STORES, free_port, rss_bytes
from interop.bench.client import HOST, Link, Received, publish, receive
from interop.bench.packets import Shape
from interop.bench.processes import Process
from interop.bench.table import number, table

DUE, TOGETHER, LIVE = (Shape(topic, 1, 32) for topic in (b"cmd/due", b"cmd/together", b"live"))
RATE: Final = 200
"""Due or live messages a second."""
TIMEOUT_S: Final = 1800.0
SETTLE_S: Final = 0.5
GOALS: Final = {
    "lateness p50, ms": "",
    "lateness p99, ms": "≤ 20",
    "due together: all received, s": "",
    "due together: live delay p99, ms": "",
    "due together: longest live delay, ms": "< 200",
    "pending: MB": "≤ 70",
    "active sources: MB": "≤ 70",
    "silent sources: MB": "≤ 70",
    "unwatched sources: MB": "",
    "no timers: idle CPU, %": "",
    "pending: idle CPU, %": "as without timers",
    "active sources: idle CPU, %": "as without timers",
    "silent sources: idle CPU, %": "as without timers",
}
PERIODS: Final = {"active": "1d", "silent": "1s", "unwatched": ""}
"""By the state of the sources. Unwatched ones show what the traffic alone adds to the caches."""

type Figures = dict[str, float]
type Go = Callable[[], None]


class Run(NamedTuple):
    """One column of the table. ``seconds`` is the length of each measurement."""

    store: str
    size: int
    seconds: float

    @property
    def due(self) -> int:
        return round(RATE * self.seconds)

    @property
    def together(self) -> int:
        return self.size // 10


async def _idle_percent(seconds: float) -> float:
    await asyncio.sleep(SETTLE_S)
    cpu_s = time.process_time()
    await asyncio.sleep(seconds)
    return 100 * (time.process_time() - cpu_s) / seconds


def _megabytes() -> float:
    return rss_bytes(os.getpid())[1] / 1e6


async def _cost(name: str, run: Run, before_mb: float) -> Figures:
    idle = await _idle_percent(run.seconds)
    return {f"{name}: idle CPU, %": idle, f"{name}: MB": _megabytes() - before_mb}


async def _delay(broker: DurableBroker, shape: Shape, sequence: int, due_s: float) -> None:
    """Delay a message whose payload has its due time."""
    payload, delay_s = shape.payload(sequence, int(due_s * 1e6)), due_s - time.monotonic()
    await broker.publish(shape.topic.decode(), payload, delay=delay_s, wait=False)


async def _delaying_program(run: Run, broker: DurableBroker, go: Go) -> Figures:
    async with broker:
        figures = {"no timers: idle CPU, %": await _idle_percent(run.seconds)}
        before_mb, began_s = _megabytes(), time.monotonic()
        for n in range(run.size):
            await broker.publish(
                f"cmd/valve-{n}", "close", delay="1d", key=f"valve-{n}", wait=False
            )
        each_s = (time.monotonic() - began_s) / run.size
        figures |= await _cost("pending", run, before_mb)
        await asyncio.to_thread(go)
        await asyncio.to_thread(go)  # the subscribers are ready
        chance = random.Random(0)  # noqa: S311 - no secret
        for n in range(run.due):
            await _delay(broker, DUE, n, time.monotonic() + chance.uniform(0.1, 0.5))
            await asyncio.sleep(1 / RATE)
        await asyncio.to_thread(go)
        due_s = time.monotonic() + 2 * each_s * run.together + 2 * SETTLE_S
        for n in range(run.together):
            await _delay(broker, TOGETHER, n, due_s)
        await asyncio.sleep(due_s - SETTLE_S / 2 - time.monotonic())
        await asyncio.to_thread(go)  # live traffic begins
        await asyncio.to_thread(go)
        return figures


async def _watching_program(state: str, run: Run, broker: DurableBroker, go: Go) -> Figures:
    reports, has_all = 0, asyncio.Event()

    @broker.handler("reports", "sensors/+" if state == "unwatched" else f"$events/{state}/#")
    async def count(_message: InlineMessage) -> None:
        nonlocal reports
        reports += 1
        if reports == run.size:
            has_all.set()

    async with broker:
        await asyncio.sleep(SETTLE_S)
        before_mb = _megabytes()
        await asyncio.to_thread(go)
        await has_all.wait()
        return await _cost(f"{state} sources", run, before_mb)


@contextmanager
def _started(
    program: Callable[[Run, DurableBroker, Go], Coroutine[Any, Any, Figures]],
    run: Run,
    **options: Any,
) -> Iterator[tuple[Process[Figures], int]]:
    """Yield the process of a program that has called ``go`` once, and its port."""
    port = free_port()

    def work(go: Go) -> Figures:
        broker = DurableBroker(data, bind=f"{HOST}:{port}", store=run.store, **options)
        return asyncio.run(program(run, broker, go))

    with (
        tempfile.TemporaryDirectory(prefix="bench-") as data,
        Process(work, timeout_s=TIMEOUT_S) as process,
    ):
        _release(process)
        yield process, port


def _release(process: Process[Any]) -> None:
    process.wait_ready()
    process.start()


def _receive(port: int, shape: Shape, count: int, go: Go) -> Received:
    link = Link(port, shape.topic.decode())
    link.subscribe(shape.topic.decode(), 1)
    go()
    got = receive(link, shape, expect=count, seconds=TIMEOUT_S, quiet_s=60)
    link.leave()
    if len(got.sequences) != count or got.again:
        raise ValueError(f"{len(got.sequences)} of {count} messages came, {got.again} twice")
    return got


@contextmanager
def _subscriber(port: int, shape: Shape, count: int) -> Iterator[Process[Received]]:
    with Process(partial(_receive, port, shape, count), timeout_s=TIMEOUT_S) as process:
        _release(process)
        yield process


def _percentile_ms(got: Received, percent: int) -> float:
    return 1000 * got.latencies_s[(len(got.latencies_s) - 1) * percent // 100]


def measure_delays(run: Run) -> Figures:
    """Return the figures of delayed messages. Raises Failed unless each arrives once."""
    limits = {"max_delayed_messages": 2 * run.size + run.due, "max_delayed_bytes": "1GB"}
    live_count = round(RATE * max(run.seconds, run.together / 4000))  # to outlast those messages
    with _started(_delaying_program, run, **limits) as (program, port):
        with _subscriber(port, DUE, run.due) as subscriber:
            _release(program)
            due = subscriber.result()
        with (
            _subscriber(port, TOGETHER, run.together) as of_together,
            _subscriber(port, LIVE, live_count) as of_live,
        ):
            link = Link(port, "publisher", clean=True)
            _release(program)
            _release(program)
            publish(
                link, [LIVE], count=live_count, window=1000, seconds=600, finish_s=60, rate=RATE
            )
            link.leave()
            together, live = of_together.result(), of_live.result()
        _release(program)
        return program.result() | {
            "lateness p50, ms": _percentile_ms(due, 50),
            "lateness p99, ms": _percentile_ms(due, 99),
            "due together: all received, s": together.latencies_s[-1],
            "due together: live delay p99, ms": _percentile_ms(live, 99),
            "due together: longest live delay, ms": _percentile_ms(live, 100),
        }


def measure_sources(run: Run, state: str) -> Figures:
    """Return the cost of sources that have each published once."""
    silence = {"sensors/+": period} if (period := PERIODS[state]) else {}
    work = partial(_watching_program, state)
    with _started(work, run, silence=silence, max_silence_sources=run.size) as (program, port):
        link = Link(port, "gateway", clean=True)
        shapes = [Shape(b"sensors/room-%d" % n, 1, 16) for n in range(run.size)]
        publish(link, shapes, count=run.size, window=100, seconds=TIMEOUT_S, finish_s=60)
        link.leave()
        return program.result()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m interop.bench.timers", description=__doc__)
    add = parser.add_argument
    add("--stores", nargs="+", choices=STORES, default=STORES, help="[both]")
    add("--sizes", nargs="+", type=int, default=[10_000, 100_000], help="[10000 100000]")
    add("--seconds", type=float, default=3, help="of each measurement  [3]")
    arguments = parser.parse_args()
    if min(arguments.sizes) < 10 or arguments.seconds < 0.1:
        parser.error("a size must be at least 10, and --seconds at least 0.1")
    runs = [
        Run(one, size, arguments.seconds) for one in arguments.stores for size in arguments.sizes
    ]
    columns = []
    for run in runs:
        columns.append(measure_delays(run))
        for state in PERIODS:
            columns[-1] |= measure_sources(run, state)
    rows = [[name, *(number(one[name]) for one in columns), goal] for name, goal in GOALS.items()]
    print(table(["", *(f"{run.store}, {run.size:,}" for run in runs), "goal"], rows))


if __name__ == "__main__":
    main()
