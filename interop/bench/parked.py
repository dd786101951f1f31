"""Measures how a bridge parks a large backlog, and sends it after the pattern is corrected.

A gateway has a backlog for ``meter/#``. It is started with that pattern, with a slip, and with the
corrected pattern, and is killed after each of the first two starts. At the last start its hub is
reachable. Each start shows the time until the gateway answers a CONNECT, and the CPU time.
"""

import argparse
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from broker_ext.config.bridges import BRIDGE_PREFIX
from interop.bench.brokers import Broker, free_port, fresh, kind_of_store
from interop.bench.client import Link, receive
from interop.bench.filling import fill
from interop.bench.packets import Shape
from interop.bench.table import number, table

SLIPS = {"mistyped": "metre/#", "too narrow": "meter/2"}
SHAPE = Shape(b"meter/1", 1, 100)

DELAY_S_MAX = 2.0


class Start(NamedTuple):
    """How long a start has taken."""

    wall_s: float
    cpu_s: float

    def __str__(self) -> str:
        return f"{self.wall_s:.2f} ({self.cpu_s:.2f})"


def measure(store: str, slip: str, messages: int, pause_s: float) -> tuple[list[Start], float]:
    """Return the three starts, and the rate of the return. Raises SystemExit."""
    kind, starts = kind_of_store(store), []

    def started(pattern: str, port: int) -> Broker:
        bridge = {"addresses": [f"mqtt://127.0.0.1:{port}"], "topics": [{"pattern": pattern}]}
        broker = Broker(kind, Path(directory), {"bridges": {"hub": bridge}})
        starts.append(Start(broker.start_s, broker.cpu_s()))
        return broker

    with tempfile.TemporaryDirectory(prefix="bench-") as directory, fresh(kind) as hub:
        sessions = [(f"{BRIDGE_PREFIX.decode()}hub", "meter/#")]
        data = Path(directory, "data")
        fill(store, data, sessions=sessions, messages=messages, shape_of=lambda _: SHAPE)
        for pattern in ("meter/#", "meter/#", slip):  # the first start has a cold cache
            gateway = started(pattern, free_port())
            time.sleep(pause_s)  # for compaction, which must keep the messages
            gateway.kill()
        reader = Link(hub.port, "reader")
        reader.subscribe("meter/#", 1)
        gateway = started("meter/#", hub.port)
        try:
            got = receive(reader, SHAPE, expect=messages, seconds=3600, quiet_s=60, linger_s=1)
        finally:
            gateway.kill()
    if (missing := messages - len(got.sequences)) or got.again or got.disorder:
        raise SystemExit(f"{missing} missing, {got.again} twice, {got.disorder} out of order")
    return starts[1:], messages / max(got.last - got.first, 1e-3)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=1_000_000)
    parser.add_argument("--store", choices=("sqlite", "lmdb"), default="sqlite")
    parser.add_argument("--pause", type=float, default=10, help="seconds between two starts")
    options = parser.parse_args()
    results = {
        name: measure(options.store, slip, options.messages, options.pause)
        for name, slip in SLIPS.items()
    }
    starts = (f"{name} start, s (CPU)" for name in ("usual", "parking", "corrected"))
    rows = [[name, *map(str, three), number(rate)] for name, (three, rate) in results.items()]
    print(table(["slip", *starts, "in order, per s"], rows))
    if any(max(three).wall_s - three[0].wall_s >= DELAY_S_MAX for three, _ in results.values()):
        raise SystemExit(f"a start was delayed by {DELAY_S_MAX} s or more")


if __name__ == "__main__":
    main()
