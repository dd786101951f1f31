"""Measures the commands of ``send``: ``python -m interop.bench.commands``.

cpu       the CPU time of broker and program for a command with its outcome, beside a ``Commander``
queued    how long a returning device takes for its queued commands, by its Receive Maximum
blocked   how long one publish to a topic with many waiting commands delays other clients
finished  what finished commands add to the disk, to memory and to a start
deletion  how their deletion delays traffic

The goals of ``finished`` and ``deletion`` apply to 1,000,000 commands.
"""

import argparse
import asyncio
import logging
import os
import select
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Coroutine
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from functools import partial
from itertools import batched, product
from pathlib import Path
from typing import Any, Final
from uuid import uuid4

from broker_ext import CommandState, DurableBroker, StoreFull
from broker_ext.client import Commander
from broker_ext.system.signals import run_loop
from broker_ext.wire import PUBACK_HEAD, Connect, Decoder, Properties, Publish, encode, two_bytes
from broker_ext.wire.properties import Property
from interop.bench.brokers import STORES, free_port, rss_bytes
from interop.bench.client import ANSWER_S, HOST, RECV_BYTES, USER, Link, Lost
from interop.bench.packets import Shape
from interop.bench.processes import Process
from interop.bench.table import number, table

ROOT: Final = Path(__file__).resolve().parents[2]
DEVICES: Final = [f"door-{n}" for n in range(50)]
WIDTHS: Final = {"alone": 1, "50 at a time": len(DEVICES)}
SENDERS: Final = ("embedded", "attached", "Commander")
FILL_WIDTH: Final = 1000
WINDOWS: Final = (1, 100)
OBSTACLES: Final = {"no subscriber": False, "offline": True}
"""Whether the device of the blocked commands has a session."""
LIVE: Final = Shape(b"live", 1, 32)
PAUSE_S: Final = 0.005
"""Between two live messages."""
SETTLE_S: Final = 0.2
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
    "queued": {f"queued: Receive Maximum {window}, s": "" for window in WINDOWS},
    "blocked": {
        f"blocked, {obstacle}: {figure}": goal
        for obstacle in OBSTACLES
        for figure, goal in (("commands", ""), ("longest live delay, ms", "< 500"))
    },
    "finished": {
        "finished: more MB after sending": "",
        "finished: more MB after a start": "≤ 20",
        "finished: longer start, s": "≤ 1",
        "finished: MB on disk": "",
    },
    "deletion": {
        "deletion: s": "",
        "deletion: live delay p99, ms": "",
        "deletion: longest live delay, ms": "< 200",
    },
}
CHECKOUT_GOALS: Final = {
    f"{width}: {sender} / checkout": "≤ 1.2" for width in WIDTHS for sender in SENDERS[:2]
}
_OTHER_VERSION: Final = """
import logging, sys
import interop.bench  # this benchmark, with the broker of the checkout
sys.path.insert(0, sys.argv[1])
from interop.bench.commands import cpu_ms
logging.getLogger("amqtt_durable").setLevel(logging.ERROR)
print(cpu_ms(*sys.argv[2:4], *map(int, sys.argv[4:])))
"""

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


def cpu_ms(store: str, sender: str, width: int, count: int) -> float:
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


def _cpu_ms_of(checkout: Path, *arguments: object) -> float:
    """Like ``cpu_ms``, for the broker of a checkout, in a new interpreter."""
    command = [sys.executable, "-c", _OTHER_VERSION, checkout.resolve(), *map(str, arguments)]
    return float(subprocess.check_output(command, cwd=ROOT))


def measure_cpu(store: str, count: int, rounds: int, checkout: Path | None) -> Figures:
    """Return the medians of rounds in which the senders, and the two versions, take turns."""
    runs: list[Figures] = [{} for _ in range(rounds)]
    for (name, width), run in product(WIDTHS.items(), runs):
        commands = count if width == 1 else 5 * count
        for sender in reversed(SENDERS):
            own = run[f"{name}: {sender}, CPU ms"] = _cpu_ms_of(
                ROOT, store, sender, width, commands
            )
            run[f"{name}: {sender} / Commander"] = own / run[f"{name}: Commander, CPU ms"]
            if checkout and sender != "Commander":
                other = _cpu_ms_of(checkout, store, sender, width, commands)
                run[f"{name}: {sender} / checkout"] = own / other
    return {name: statistics.median(run[name] for run in runs) for name in runs[0]}


# ------------------------------------------------------------------------------ waiting commands


async def _queue(count: int, has_session: bool, broker: DurableBroker) -> list[str]:
    """Send to one offline device, until the broker refuses a command. Returns the ids."""

    def create_session() -> None:
        link = Link(broker.port, DEVICES[0])
        link.subscribe(f"cmd/{DEVICES[0]}", 1)
        link.leave()

    async def send() -> None:
        with suppress(StoreFull):
            ids.append(await broker.send(DEVICES[0], "open", expiry="1h"))

    ids: list[str] = []
    if has_session:
        await asyncio.to_thread(create_session)
    for numbers in batched(range(count), FILL_WIDTH, strict=False):
        await asyncio.gather(*(send() for _ in numbers))
        if len(ids) <= numbers[-1]:
            break
    return ids


def _fetch(port: int, window: int, go: Go) -> None:
    """Resume the device's session with MQTT 5, and acknowledge until the process is killed."""
    expiry = Property.SESSION_EXPIRY_INTERVAL, 3600
    properties = Properties((expiry, (Property.RECEIVE_MAXIMUM, window)))
    connect = Connect(5, DEVICES[0].encode(), False, 60, USER, USER, properties=properties)
    decoder = Decoder(server=False, version=5)
    go()
    with socket.create_connection((HOST, port), ANSWER_S) as device:
        device.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        device.sendall(encode(connect, 5))
        while data := device.recv(RECV_BYTES):
            commands = (one for one in decoder.feed(data) if isinstance(one, Publish))
            device.sendall(b"".join(PUBACK_HEAD + two_bytes(one.packet_id) for one in commands))


async def _drain(count: int, broker: DurableBroker, go: Go) -> float:
    """Return the time from ``go`` until the last of ``count`` queued commands is delivered."""
    async with broker:
        ids = await _queue(count, True, broker)
        if len(ids) < count:
            raise ValueError(f"the broker takes only {len(ids)} commands for one topic")
        await asyncio.to_thread(go)
        began_s = time.monotonic()
        await broker.outcome(ids[-1])
        drained_s = time.monotonic() - began_s
        for one in ids:
            _check((await broker.outcome(one)).state)
        return drained_s


def measure_queued(store: str, count: int, rounds: int) -> Figures:
    """Return the medians of the time from a device's CONNECT to the outcome of its last command."""

    def run(window: int) -> float:
        port = free_port()
        with (
            tempfile.TemporaryDirectory(prefix="bench-") as data,
            _process(partial(_drain, count), data, bind=f"{HOST}:{port}", store=store) as program,
            Process(partial(_fetch, port, window), timeout_s=TIMEOUT_S) as device,
        ):
            device.wait_ready()
            _release(program)
            device.start()
            return program.result()

    runs = [[run(window) for window in WINDOWS] for _ in range(rounds)]
    return dict(zip(GOALS["queued"], map(statistics.median, zip(*runs, strict=True)), strict=True))


async def _overtake(count: int, has_session: bool, broker: DurableBroker, go: Go) -> int:
    """Publish behind waiting commands, and stop when none waits. Returns their number."""
    async with broker:
        ids = await _queue(count, has_session, broker)
        await asyncio.to_thread(go)
        await asyncio.to_thread(go)  # live traffic has begun
        await asyncio.sleep(SETTLE_S)
        await broker.publish(f"cmd/{DEVICES[0]}", "close")
        while (last := await broker.status(ids[-1])).state == "pending" and not last.sent_at:  # noqa: ASYNC110
            await asyncio.sleep(SETTLE_S)
        await asyncio.sleep(SETTLE_S)
        return len(ids)


def measure_blocked(store: str, count: int) -> Figures:
    """Return the longest delay of live traffic, for at most ``count`` blocked commands."""
    figures: Figures = {}
    for obstacle, has_session in OBSTACLES.items():
        port, overtake = free_port(), partial(_overtake, count, has_session)
        with (
            tempfile.TemporaryDirectory(prefix="bench-") as data,
            _process(overtake, data, bind=f"{HOST}:{port}", store=store) as program,
        ):
            figures[f"blocked, {obstacle}: commands"], delays_s = _beside_live_traffic(
                program, port
            )
        figures[f"blocked, {obstacle}: longest live delay, ms"] = 1000 * delays_s[-1]
    return figures


# ----------------------------------------------------------------------------- finished commands


def _megabytes() -> float:
    return rss_bytes(os.getpid())[1] / 1e6


async def _fill(count: int, broker: DurableBroker, _go: Go) -> float:
    """Return the growth of memory. Each command ends at once, because its deadline has passed."""
    async with broker:
        before_mb = _megabytes()
        for numbers in batched(range(count), FILL_WIDTH, strict=False):
            now = datetime.now(UTC)
            sends = (
                broker.send(f"door-{n % FILL_WIDTH}", "open", id=f"order-{n}", expiry=now)
                for n in numbers
            )
            await asyncio.gather(*sends)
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


def _beside_live_traffic[Result](program: Process[Result], port: int) -> tuple[Result, list[float]]:
    """Start ``_probe`` between two ``go`` of a program. Returns the results of both."""
    _release(program)
    with Process(partial(_probe, port), timeout_s=TIMEOUT_S) as probe:
        _release(probe)
        _release(program)
        return program.result(), probe.result()


def measure_finished(store: str, count: int, rounds: int, *, deletes: bool) -> Figures:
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
        figures = {
            "finished: more MB after sending": grown_mb,
            "finished: more MB after a start": full_mb - empty_mb,
            "finished: longer start, s": full_s - empty_s,
            "finished: MB on disk": disk_bytes / 1e6,
        }
        if not deletes:
            return figures
        with _process(partial(_delete, count), data, keep_commands_for=2, **options) as program:
            deletion_s, delays_s = _beside_live_traffic(program, port)
    return figures | {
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
    add("--parts", nargs="+", choices=GOALS, default=list(GOALS), help="[all]")
    add(
        "--commands",
        type=int,
        default=200,
        help="sent alone; in groups, 5 times that  [200]",
    )
    add("--checkout", type=Path, metavar="FOLDER", help="compare the CPU time with another version")
    add("--queued", type=int, default=1000, help="[1000]")
    add("--blocked", type=int, default=50_000, help="at most; a topic has a limit  [50000]")
    add("--finished", type=int, default=1_000_000, help="[1000000]")
    add("--rounds", type=int, default=3, help="of cpu, of queued and of each start  [3]")
    given = parser.parse_args()
    if min(given.commands, given.queued, given.blocked, given.finished) < 10 or given.rounds < 1:
        parser.error("each number of commands must be at least 10, and --rounds at least 1")
    logging.getLogger("amqtt_durable").setLevel(logging.ERROR)  # each new store has a warning
    columns: list[Figures] = [{} for _ in given.stores]
    for store, figures in zip(given.stores, columns, strict=True):
        if "cpu" in given.parts:
            figures.update(measure_cpu(store, given.commands, given.rounds, given.checkout))
        if "queued" in given.parts:
            figures.update(measure_queued(store, given.queued, given.rounds))
        if "blocked" in given.parts:
            figures.update(measure_blocked(store, given.blocked))
        if (deletes := "deletion" in given.parts) or "finished" in given.parts:
            figures.update(measure_finished(store, given.finished, given.rounds, deletes=deletes))
    rows = [
        [name, *(number(one[name]) for one in columns), goal]
        for goals in (CHECKOUT_GOALS, *GOALS.values())
        for name, goal in goals.items()
        if name in columns[0]
    ]
    print(table(["", *given.stores, "goal"], rows))


if __name__ == "__main__":
    main()
