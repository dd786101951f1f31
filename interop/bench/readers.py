"""Measures live subscriptions of attached programs: ``python -m interop.bench.readers``.

One device publishes at a steady rate, and each reader of each worker process gets every message.
A delay runs from the device's send until a reader has the decoded value.
"""

import argparse
import asyncio
import time
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from pathlib import Path
from typing import Final

from broker_ext import DurableBroker, InlineSubscription
from broker_ext.wire import Publish, encode
from interop.bench.brokers import fresh, kind_of_store
from interop.bench.client import Link
from interop.bench.processes import Process
from interop.bench.table import table

PUBACK_BYTES: Final = 4
SPARE_S: Final = 60.0
"""How much longer than the traffic a run may take."""


def _worker(
    data: Path, readers: int, messages: int, go: Callable[[], None]
) -> tuple[list[float], float]:
    """Return the delay of each delivery, and the CPU seconds."""

    async def read(subscription: InlineSubscription[float]) -> list[float]:
        delays_s = []
        for _ in range(messages):
            message = await anext(subscription)
            delays_s.append(time.monotonic() - message.data)
        return delays_s

    async def main() -> tuple[list[float], float]:
        broker = DurableBroker(data, attach=True)
        async with AsyncExitStack() as stack:
            subscribe = partial(broker.subscribe, None, "rooms/{room}", payload=float)
            opened = [await stack.enter_async_context(subscribe()) for _ in range(readers)]
            go()
            began_s = time.process_time()
            lists = await asyncio.gather(*map(read, opened))
            return [one for delays_s in lists for one in delays_s], time.process_time() - began_s

    return asyncio.run(main())


def _publish(device: Link, qos: int, messages: int, rate: float) -> None:
    began_s = time.monotonic()
    for number in range(messages):
        time.sleep(max(0, began_s + number / rate - time.monotonic()))
        packet_id = number % 65535 + 1 if qos else 0
        payload = str(time.monotonic()).encode()
        device.send(encode(Publish(qos << 1, b"rooms/hall", packet_id, payload, None)))
    device.take(qos * messages * PUBACK_BYTES)


def measure(workers: int, qos: int, readers: int, rate: float, seconds: float) -> list[str]:
    """Return the cells of one row."""
    messages = round(rate * seconds)
    with fresh(kind_of_store("sqlite")) as broker, ExitStack() as stack:
        processes = []
        for index in range(workers):
            work = partial(_worker, broker.data, len(range(index, readers, workers)), messages)
            processes.append(stack.enter_context(Process(work, timeout_s=seconds + SPARE_S)))
        for process in processes:
            process.wait_ready()
        device, began_s = Link(broker.port, "device", clean=True), broker.cpu_s()
        stack.enter_context(device.sock)
        for process in processes:
            process.start()
        _publish(device, qos, messages, rate)
        results = [process.result() for process in processes]
        broker_s = broker.cpu_s() - began_s
    delays_s = sorted(one for of_worker, _ in results for one in of_worker)
    return [
        f"{workers}, QoS {qos}",
        f"{len(delays_s):,}",
        *(f"{1000 * delays_s[int(part * len(delays_s))]:.1f}" for part in (0.5, 0.99)),
        f"{broker_s / seconds:.2f}",
        f"{sum(cpu_s for _, cpu_s in results) / seconds:.2f}",
    ]


def main() -> None:
    """Print a row for each number of workers and each QoS."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--readers", type=int, default=100, help="in all workers together")
    parser.add_argument("--workers", type=int, nargs="+", default=[1, 4])
    parser.add_argument("--rate", type=float, default=100, help="messages a second")
    parser.add_argument("--seconds", type=float, default=8)
    given = parser.parse_args()
    rows = [
        measure(workers, qos, given.readers, given.rate, given.seconds)
        for workers in given.workers
        for qos in (0, 1)
    ]
    head = ["workers", "deliveries", "median ms", "p99 ms", "broker's cores", "workers' cores"]
    print(table(head, rows))


if __name__ == "__main__":
    main()
