"""Measures handlers: ``python -m interop.bench.handlers``.

``applications`` compares a whole application with Mosquitto and paho.

``subscribe`` compares a handler with a loop over ``subscribe``. Each run starts a program with an
embedded broker, whose code only counts the messages. The figures are the CPU time and the written
bytes of that process, from the first message to the last commit.
"""

import argparse
import asyncio
import re
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from broker_ext import DurableBroker, InlineMessage
from broker_ext.wire import publish_head
from interop.bench import applications
from interop.bench.brokers import free_port
from interop.bench.client import Link, publish
from interop.bench.packets import Shape
from interop.bench.processes import Process
from interop.bench.stacks import add_stack_arguments
from interop.bench.table import median, number, table

TOPIC: Final = b"sensors/1"
PAYLOAD_BYTES: Final = 32
TIMEOUT_S: Final = 120.0
SETTLE_S: Final = 0.3
"""The last acknowledgements are committed within this time."""
FORMS: Final = ("subscribe", "handler")


class Traffic(NamedTuple):
    """What one publisher sends. A rate of None means as fast as the broker acknowledges."""

    qos: int
    messages: int
    rate: float | None


TRAFFIC: Final = {
    "a burst of QoS 1": Traffic(1, 50_000, None),
    "200 QoS 1 a second": Traffic(1, 600, 200),
    "1,000 QoS 0 a second": Traffic(0, 3000, 1000),
}


def _written_bytes() -> int:
    found = re.search(r"wchar: (\d+)", Path("/proc/self/io").read_text(encoding="ascii"))
    assert found is not None
    return int(found[1])


async def _program(
    data: str, port: int, form: str, messages: int, go: Callable[[], None]
) -> tuple[float, int]:
    """Receive the messages. Returns the CPU seconds and the written bytes."""
    broker = DurableBroker(data, bind=f"127.0.0.1:{port}")
    has_all = asyncio.Event()

    async def count(_message: InlineMessage) -> None:
        nonlocal messages
        messages -= 1
        if not messages:
            has_all.set()

    async def loop() -> None:
        async with broker.subscribe("readings", "sensors/#") as subscription:
            async for message in subscription:
                await count(message)
                message.ack()

    if form == "handler":
        broker.handler("readings", "sensors/#")(count)
    async with asyncio.TaskGroup() as tasks, broker:
        if form == "subscribe":
            tasks.create_task(loop())
        await asyncio.sleep(SETTLE_S)
        go()
        cpu_s, written = time.process_time(), _written_bytes()
        await has_all.wait()
        await asyncio.sleep(SETTLE_S)
        return time.process_time() - cpu_s, _written_bytes() - written


def _work(
    data: str, port: int, form: str, messages: int, go: Callable[[], None]
) -> tuple[float, int]:
    return asyncio.run(_program(data, port, form, messages, go))


def _send(link: Link, traffic: Traffic) -> None:
    qos, messages, rate = traffic
    if qos:
        shapes = [Shape(TOPIC, qos, PAYLOAD_BYTES)]
        publish(link, shapes, count=messages, window=100, seconds=TIMEOUT_S, finish_s=10, rate=rate)
        return
    assert rate is not None
    for _ in range(messages):
        link.send(publish_head(0x30, TOPIC, PAYLOAD_BYTES) + bytes(PAYLOAD_BYTES))
        time.sleep(1 / rate)


def measure(form: str, traffic: Traffic) -> tuple[float, float]:
    """Return the microseconds of CPU time and the written bytes for each message."""
    port = free_port()
    with (
        tempfile.TemporaryDirectory(prefix="bench-") as data,
        Process(partial(_work, data, port, form, traffic.messages), timeout_s=TIMEOUT_S) as program,
    ):
        program.wait_ready()
        program.start()
        link = Link(port, "sensor", clean=True)
        _send(link, traffic)
        link.leave()
        cpu_s, written = program.result()
    return cpu_s * 1e6 / traffic.messages, written / traffic.messages


def _beside_subscribe(repeat: int) -> str:
    rows = []
    for name, traffic in TRAFFIC.items():
        turns = [[measure(form, traffic) for form in FORMS] for _ in range(repeat)]
        for index, figure in enumerate(("CPU µs", "bytes written")):
            loop, handler = (
                median(run[index] for run in runs) for runs in zip(*turns, strict=True)
            )
            ratio = handler / loop if loop and handler is not None else None
            rows.append([f"{name}: {figure}", number(loop), number(handler), number(ratio)])
    return table(["for each message", *FORMS, "ratio"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m interop.bench.handlers", description=__doc__)
    add = parser.add_argument
    add("--only", choices=("applications", "subscribe"), help="run one of the comparisons")
    add("--repeat", type=int, default=9, help="rounds  [9]")
    add("--devices", type=int, default=500, help="of an application  [500]")
    add("--seconds", type=float, default=1, help="of each turn of an application  [1]")
    names = applications.HANDLERS
    add("--handlers", nargs="+", choices=names, default=names, metavar="ROW", help="[all]")
    add_stack_arguments(parser)
    arguments = parser.parse_args()
    if arguments.only != "subscribe":
        sizes = {name: getattr(arguments, name) for name in ("devices", "seconds", "repeat")}
        stacks = applications.stacks_of(arguments)
        for job in applications.JOBS:
            print(applications.compare(job, stacks, **sizes), end="\n\n", flush=True)
    if arguments.only != "applications":
        print(_beside_subscribe(arguments.repeat))


if __name__ == "__main__":
    main()
