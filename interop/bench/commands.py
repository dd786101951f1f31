"""Measures the commands of ``send``: ``python -m interop.bench.commands``.

cpu       the CPU time of broker and program for a command with its outcome, beside a ``Commander``
finished  what finished commands add to memory and to a start, and how their deletion delays traffic

The goals of ``finished`` apply to 1,000,000 commands.
"""

import argparse
import asyncio
import logging
import os
import select
import statistics
import tempfile
import time
from collections.abc import Callable, Coroutine
from contextlib import ExitStack, suppress
from functools import partial
from itertools import batched
from pathlib import Path
from typing import Any, Final
from uuid import uuid4

from broker_ext import CommandState, DurableBroker
from broker_ext.client import Commander
from broker_ext.system.signals import run_loop
from broker_ext.wire import PUBACK_HEAD, Decoder, Publish, two_bytes
from interop.bench.brokers import STORES, free_port, rss_bytes
from interop.bench.client import HOST, Link, Lost
from interop.bench.packets import Shape
from interop.bench.processes import Process
from interop.bench.table import number, table

DEVICES: Final = [f"door-{n}" for n in range(50)]
WIDTHS: Final = {"alone": 1, "50 at a time": len(DEVICES)}
SENDERS: Final = ("embedded", "attached", "Commander")
FILL_WIDTH: Final = 1000
LIVE: Final = Shape(b"live", 1, 32)
PAUSE_S: Final = 0.005
"""Between two live messages."""
TIMEOUT_S: Final = 3600.0
GOALS: Final = {
    "cpu": {
        f"{width}: {figure}": goal
        for width in WIDTHS
        for figure, goal in (
            *((f"{sender}, CPU ms", "") for sender in SENDERS),
            *((f"{sender} / Commander", "≤ 0.5") for sender in SENDERS[:2]),
        )
    },
    "finished": {
        "finished: more MB after sending": "",
        "finished: more MB after a start": "≤ 20",
        "finished: longer start, s": "≤ 1",
        "finished: MB on disk": "",
        "deletion: s": "",
        "deletion: live delay p99, ms": "",
        "deletion: longest live delay, ms": "< 200",
    },
}

type Figures = dict[str, float]
type Go = Callable[[], None]
type Program[Result] = Callable[[DurableBroker, Go], Coroutine[Any, Any, Result]]


def _process[Result](program: Program[Result], data: str, **options: Any) -> Process[Result]:
    def work(go: Go) -> Result:
        results: list[Result] = []

        async def main() -> None:
            results.append(await program(DurableBroker(data, **options), go))

        run_loop(main())  # the event loop of `serve` and of `DurableBroker.run`
        return results[0]

    return Process(work, timeout_s=TIMEOUT_S)


def _release(process: Process[Any]) -> None:
    process.wait_ready()
    process.start()


# ------------------------------------------------------------------------------------------- CPU


def _acknowledge(port: int, go: Go) -> None:
    """Act as all devices, until the process is killed."""
    devices = {}
    for name in DEVICES:
        link = Link(port, name)
        link.subscribe(f"cmd/{name}", 1)
        devices[link.sock] = link, Decoder(server=False, version=4)
    go()
    while True:
        for readable in select.select(list(devices), [], [])[0]:
            link, decoder = devices[readable]
            for packet in decoder.feed(link.recv()):
                if isinstance(packet, Publish):
                    link.send(PUBACK_HEAD + two_bytes(packet.packet_id))


def _check(state: CommandState) -> None:
    if state is not CommandState.DELIVERED:
        raise ValueError(f"a command is {state}")


async def _serve(broker: DurableBroker, go: Go) -> float:
    """Return the CPU time between the second and the third ``go``."""
    async with broker:
        await asyncio.to_thread(go)
        await asyncio.to_thread(go)
        began_s = time.process_time()
        await asyncio.to_thread(go)
        return time.process_time() - began_s


async def _send(width: int, count: int, broker: DurableBroker, go: Go) -> float:
    """Like ``_serve``, and send commands meanwhile. A warm-up precedes the third ``go``."""

    async def command(device: str) -> None:
        name = await broker.send(device, "open", expiry="1m", id=uuid4())
        _check((await broker.outcome(name)).state)

    async def commands(count: int) -> None:
        for _ in range(count // width):
            await asyncio.gather(*map(command, DEVICES[:width]))

    async with broker:
        await asyncio.to_thread(go)
        await asyncio.to_thread(go)  # the devices are ready
        await commands(len(DEVICES))
        await asyncio.to_thread(go)
        began_s = time.process_time()
        await commands(count)
        return time.process_time() - began_s


def _command(width: int, count: int, data: str, port: int, go: Go) -> float:
    """Like ``_send``, with a ``Commander``, whose commands have to be forgotten."""

    def commands(count: int) -> None:
        for _ in range(count // width):
            for one in [commander.send(name, "open", expiry="1m") for name in DEVICES[:width]]:
                _check(commander.outcome(one).state)
                commander.forget(one)

    with Commander(Path(data, "journal.db"), HOST, port) as commander:
        go()
        go()
        commands(len(DEVICES))
        go()
        began_s = time.process_time()
        commands(count)
        return time.process_time() - began_s


def _cpu_ms(store: str, sender: str, width: int, count: int) -> float:
    """Return the CPU time for one command, on a new store. Raises Failed unless it is delivered."""
    port, send = free_port(), partial(_send, width, count)
    options: dict[str, Any] = {"bind": f"{HOST}:{port}", "store": store}
    with ExitStack() as exits:
        data = exits.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))
        servers = []
        if sender != "embedded":
            receipts = ["cmd/#"] if sender == "Commander" else []
            servers.append(
                exits.enter_context(_process(_serve, data, receipts=receipts, **options))
            )
            _release(servers[0])
        if sender == "Commander":
            program = Process(partial(_command, width, count, data, port), timeout_s=TIMEOUT_S)
        else:
            program = _process(send, data, **({"attach": True} if servers else options))
        _release(exits.enter_context(program))
        _release(exits.enter_context(Process(partial(_acknowledge, port), timeout_s=TIMEOUT_S)))
        _release(program)
        program.wait_ready()
        for server in servers:
            _release(server)
        program.start()
        cpu_s = program.result()
        for server in servers:
            _release(server)
            cpu_s += server.result()
    return 1000 * cpu_s / (count // width * width)


def measure_cpu(store: str, count: int, rounds: int) -> Figures:
    """Return the medians of rounds in which the senders take turns."""
    figures = {}
    for name, width in WIDTHS.items():
        commands = count if width == 1 else 5 * count
        runs = [
            {one: _cpu_ms(store, one, width, commands) for one in SENDERS} for _ in range(rounds)
        ]
        for sender in SENDERS:
            ratios = (run[sender] / run["Commander"] for run in runs)
            figures[f"{name}: {sender}, CPU ms"] = statistics.median(run[sender] for run in runs)
            figures[f"{name}: {sender} / Commander"] = statistics.median(ratios)
    return figures


# ----------------------------------------------------------------------------- finished commands


def _megabytes() -> float:
    return rss_bytes(os.getpid())[1] / 1e6


async def _fill(count: int, broker: DurableBroker, _go: Go) -> float:
    """Return the growth of memory. A device without a subscription ends each command at once."""
    async with broker:
        link = await asyncio.to_thread(Link, broker.port, DEVICES[0])
        before_mb = _megabytes()
        for numbers in batched(range(count), FILL_WIDTH, strict=False):
            sends = (broker.send(DEVICES[0], "open", id=f"order-{n}", expiry=1) for n in numbers)
            await asyncio.gather(*sends)
            link.send(b"\xc0\x00")  # PINGREQ
        await broker.outcome(f"order-{count - 1}")
        return _megabytes() - before_mb


async def _start(broker: DurableBroker, _go: Go) -> tuple[float, float]:
    """Return the time of a start, and the memory after it."""
    began_s = time.monotonic()
    async with broker:
        return time.monotonic() - began_s, _megabytes()


async def _delete(count: int, broker: DurableBroker, go: Go) -> float:
    """Return the time between the deletions of the oldest and the newest command."""

    async def deleted(command_id: str) -> float:
        while True:
            try:
                await broker.status(command_id)
            except KeyError:
                return time.monotonic()
            await asyncio.sleep(0.2)

    async with broker:
        await asyncio.to_thread(go)
        await asyncio.to_thread(go)  # live traffic has begun
        ends = "order-0", f"order-{count - 1}"
        for one in ends:
            await broker.status(one)  # raises if the traffic has missed a part of the deletion
        first_s, last_s = sorted(await asyncio.gather(*map(deleted, ends)))
        return last_s - first_s


def _probe(port: int, go: Go) -> list[float]:
    """Send messages to this client, one at a time. Return their delays when the broker stops."""
    link, delays_s = Link(port, "probe"), []
    link.subscribe(LIVE.topic.decode(), 1)
    decoder = Decoder(server=False, version=4)
    go()
    with suppress(Lost):
        while True:
            began_s, packets = time.monotonic(), list[object]()
            link.send(LIVE.packet(len(delays_s)))
            while len(packets) < 2:  # the message and its PUBACK
                packets += decoder.feed(link.recv())
            delays_s.append(time.monotonic() - began_s)
            (message,) = (one for one in packets if isinstance(one, Publish))
            link.send(PUBACK_HEAD + two_bytes(message.packet_id))
            time.sleep(PAUSE_S)
    return sorted(delays_s)


def measure_finished(store: str, count: int, rounds: int) -> Figures:
    """Compare a store that has one finished command with one that has ``count``."""
    port = free_port()
    options = {"bind": f"{HOST}:{port}", "store": store, "max_command_bytes": 1000 * count}

    def run[Result](program: Program[Result]) -> Result:
        with _process(program, data, **options) as process:
            return process.result()

    def start() -> list[float]:
        starts = [run(_start) for _ in range(rounds)]
        return [statistics.median(figures) for figures in zip(*starts, strict=True)]

    with tempfile.TemporaryDirectory(prefix="bench-") as data:
        run(partial(_fill, 1))
        empty_s, empty_mb = start()
        grown_mb = run(partial(_fill, count))
        full_s, full_mb = start()
        disk_bytes = sum(512 * file.stat().st_blocks for file in Path(data).iterdir())
        with _process(partial(_delete, count), data, keep_commands_for=2, **options) as program:
            _release(program)
            with Process(partial(_probe, port), timeout_s=TIMEOUT_S) as probe:
                _release(probe)
                _release(program)
                deletion_s, delays_s = program.result(), probe.result()
    return {
        "finished: more MB after sending": grown_mb,
        "finished: more MB after a start": full_mb - empty_mb,
        "finished: longer start, s": full_s - empty_s,
        "finished: MB on disk": disk_bytes / 1e6,
        "deletion: s": deletion_s,
        "deletion: live delay p99, ms": 1000 * delays_s[(len(delays_s) - 1) * 99 // 100],
        "deletion: longest live delay, ms": 1000 * delays_s[-1],
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m interop.bench.commands",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--stores", nargs="+", choices=STORES, default=STORES, help="[both]")
    add("--parts", nargs="+", choices=GOALS, default=list(GOALS), help="[both]")
    add(
        "--commands",
        type=int,
        default=200,
        help="sent alone; in groups, 5 times that  [200]",
    )
    add("--finished", type=int, default=1_000_000, help="[1000000]")
    add("--rounds", type=int, default=3, help="of each CPU run and each start  [3]")
    given = parser.parse_args()
    if min(given.commands, given.finished) < 10 or given.rounds < 1:
        parser.error("--commands and --finished must be at least 10, and --rounds at least 1")
    logging.getLogger("amqtt_durable").setLevel(logging.ERROR)  # each new store has a warning
    columns: list[Figures] = [{} for _ in given.stores]
    for store, figures in zip(given.stores, columns, strict=True):
        if "cpu" in given.parts:
            figures.update(measure_cpu(store, given.commands, given.rounds))
        if "finished" in given.parts:
            figures.update(measure_finished(store, given.finished, given.rounds))
    rows = [
        [name, *(number(one[name]) for one in columns), goal]
        for part in given.parts
        for name, goal in GOALS[part].items()
    ]
    print(table(["", *given.stores, "goal"], rows))


if __name__ == "__main__":
    main()
