"""Measures the production setup with a week of history: ``python -m interop.bench.week DIR``.

Each size of history gets a broker with the production page's configuration, an attached program,
and 1,000 devices that publish a reading per minute. ``retain_for`` is the history's length, so each
broker deletes as many readings as it stores. The sizes take turns at each step. Needs Linux.

The first run builds the stores in DIR, and later runs only add the readings since then. The brokers
run on copies. For 10 million readings, each store, copy and backup takes about 3 GB.
"""

import argparse
import asyncio
import re
import resource
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from math import ceil
from pathlib import Path
from typing import Final

from interop.bench.brokers import cpu_seconds, rss_bytes
from interop.bench.processes import Failed
from interop.bench.table import number, table
from interop.bench.week.deployment import Deployment
from interop.bench.week.devices import Devices
from interop.bench.week.history import INTERVAL_MS, bring_up_to_date, copy_store
from interop.bench.week.steps import START, STOP, BenchStep, Extent, all_steps
from storage.maintenance.files import KINDS, Kind

COLUMNS: Final = ("s", "broker CPU s", "command CPU s", "PUBACK p99 ms", "heap MB")


def _update(kind: Kind, data: Path, readings: int) -> None:
    asyncio.run(bring_up_to_date(kind, data, readings, int(time.time() * 1000)))


@contextmanager
def _deployed(directory: Path, kind: Kind, readings: int) -> Iterator[tuple[Deployment, Devices]]:
    built = directory / f"{kind}-{readings}"
    _update(kind, built, readings)
    with tempfile.TemporaryDirectory(prefix="run-", dir=directory) as folder:
        deployment = Deployment(Path(folder), store=kind, retain_for=readings * INTERVAL_MS // 1000)
        copy_store(kind, built, deployment.data)
        devices = Devices(deployment)
        try:
            yield deployment, devices
        finally:
            STOP.run(deployment, devices)


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _measure(step: BenchStep, deployment: Deployment, devices: Devices) -> list[float | None]:
    """Run a step, and return the figures of COLUMNS."""
    broker = deployment.processes.get("broker")
    broker_s = cpu_seconds(broker.pid) if broker else 0.0
    children_s, began_s = _children_cpu_s(), time.monotonic()
    step.run(deployment, devices)
    took_s, command_s = time.monotonic() - began_s, _children_cpu_s() - children_s
    if (broker := deployment.processes.get("broker")) is None:
        return [took_s, None, None if step is STOP else command_s, None, None]
    broker_s = cpu_seconds(broker.pid) - broker_s
    waits_s = devices.waits_s(began_s)
    p99_ms = 1000 * waits_s[ceil(len(waits_s) * 0.99) - 1] if waits_s else None
    return [took_s, broker_s, command_s or None, p99_ms, rss_bytes(broker.pid)[1] / 1e6]


def _compare(directory: Path, kind: Kind, sizes: Sequence[int], steps: list[BenchStep]) -> bool:
    """Print a table for a kind of store, and return whether all steps have succeeded."""
    rows = []
    with ExitStack() as stack:
        setups = [stack.enter_context(_deployed(directory, kind, size)) for size in sizes]
        for size, (deployment, _) in zip(sizes, setups, strict=True):
            _update(kind, deployment.data, size)  # building the other stores may have taken minutes
        for step in steps:
            print(f"{kind}: {step.name}", file=sys.stderr)
            try:
                columns = zip(*[_measure(step, *setup) for setup in setups], strict=True)
                rows.append([step.name, *(" / ".join(map(number, one)) for one in columns)])
            except Failed as failure:
                print(f"failed: {failure}", file=sys.stderr)
    title = f"{kind}, {' / '.join(map(number, sizes))} readings"
    print(table([title, *COLUMNS], rows), end="\n\n", flush=True)
    return len(rows) == len(steps)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m interop.bench.week", description=__doc__)
    parser.add_argument("directory", type=Path, metavar="DIR")
    parser.add_argument("--stores", nargs="+", choices=KINDS, default=["sqlite", "lmdb"])
    parser.add_argument("--readings", nargs="+", type=int, default=[1_000_000, 10_000_000])
    parser.add_argument(
        "--steps",
        choices=[one.name.lower() for one in Extent],
        default="online",
        help="'all' adds the checked backup, and the commands for a stopped broker",
    )
    parser.add_argument("--only", default="", metavar="REGEX", help="run only the matching steps")
    given = parser.parse_args()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    for kind in given.stores:
        steps = [one for one in all_steps(kind) if one.extent <= Extent[given.steps.upper()]]
        steps = [one for one in steps if one in {*START, STOP} or re.search(given.only, one.name)]
        if not _compare(given.directory.absolute(), kind, given.readings, steps):
            sys.exit("a step has failed")


if __name__ == "__main__":
    main()
