"""Independent devices that publish at random times, and what that traffic costs the broker."""

import os
import random
import select
import statistics
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final, Literal

from interop.bench.brokers import Broker
from interop.bench.fleet.load import Client, Fleet
from interop.bench.scenarios import Figures
from storage.engine.reads.block_ranges import RUN_BLOCKS

SECTOR_BYTES: Final = 512
DAY_S: Final = 86_400
WRITTEN_SECTORS_FIELD: Final = 6
FLUSHES_FIELD: Final = 15
"""Positions in a block device's file ``stat``. Linux has counted flushes since version 5.5."""
WARM_UP_S: Final = 2.0

type TrafficKind = Literal["retained", "queued", "qos1"]


def publish_randomly(
    fleet: Fleet,
    devices: Sequence[Client],
    rate: int,
    seconds: float,
    *,
    qos: int = 1,
    retain: bool = False,
) -> None:
    """Publish ``rate`` messages a second on average, without waiting for answers."""
    chance, due_s = random.Random(1), time.monotonic()  # noqa: S311 - a repeatable load
    end_s = due_s + seconds
    while (now_s := time.monotonic()) < end_s:
        while due_s <= now_s:
            number = chance.randrange(len(devices))
            devices[number].publish(b"f/%d/up" % number, qos=qos, retain=retain)
            due_s += chance.expovariate(rate)
        select.select([fleet.selector], [], [], due_s - now_s)  # epoll rounds up to milliseconds
        fleet.poll(0)


def _usage(broker: Broker) -> Figures:
    """Return counters that give each figure when they are divided by the elapsed seconds.

    The device's counters show what wears a flash card. They include the file system's journal, and
    all other processes that use the device. The counter of the process lacks the journal, and
    overstates the writes of a process that maps its file, as LMDB does.
    """
    process = Path(f"/proc/{broker.pid}")
    cpu_ns = sum(int(one.read_text().split()[0]) for one in process.glob("task/*/schedstat"))
    written = int((process / "io").read_text().partition("write_bytes:")[2].split()[0])
    usage = {"% of a core": cpu_ns / 1e7, "GB a day, process": written * DAY_S / 1e9}
    device = broker.data.parent.stat().st_dev
    counters = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    if counters.exists():
        fields = [int(one) for one in counters.read_text(encoding="ascii").split()]
        usage["GB a day, device"] = fields[WRITTEN_SECTORS_FIELD] * SECTOR_BYTES * DAY_S / 1e9
        # Linux counts flushes only for a whole disk, and not for its partitions
        if (counters.parent / "partition").exists():
            whole = counters.resolve().parents[1] / "stat"
            fields = [int(one) for one in whole.read_text(encoding="ascii").split()]
        if len(fields) > FLUSHES_FIELD:
            usage["flushes a second, device"] = fields[FLUSHES_FIELD]
    return usage


def _warm_up(fleet: Fleet, publishers: Sequence[Client], kind: TrafficKind) -> None:
    """Bring the store into the state that it has after some minutes of this traffic."""
    for number, device in enumerate(publishers):  # every topic exists
        device.publish(b"f/%d/up" % number, qos=int(kind == "qos1"), retain=kind == "retained")
    fleet.until(lambda: not fleet.answers_due)
    if kind == "queued":  # the index begins only after this many commits
        for _ in range(RUN_BLOCKS):
            publishers[0].publish(b"f/0/up")
            fleet.until(lambda: not fleet.answers_due)


def measure(
    kind: TrafficKind,
    rate: int,
    broker: Broker,
    devices: int,
    seconds: float,
) -> Figures:
    """Measure one kind of traffic. Raises Lost.

    kind: retained QoS 0 without a subscriber, QoS 0 for an offline backend, or QoS 1 for an online
        backend. The latency ends when the backend has the message.
    """
    qos, retain = int(kind == "qos1"), kind == "retained"
    latencies_s: list[float] = []
    with closing(Fleet(broker.port)) as fleet:
        fleet.on_message = lambda _, sent_s: latencies_s.append(time.monotonic() - sent_s)
        (backend,) = fleet.connect("backend", 1, "" if retain else "f/+/up")
        if not qos:
            backend.leave()
        publishers = fleet.connect("device", devices, "f/{n}/down")
        publish = partial(publish_randomly, fleet, publishers, rate, qos=qos, retain=retain)
        _warm_up(fleet, publishers, kind)
        # otherwise the device would count what the start and the previous run have written
        subprocess.run(["sync", "--file-system", broker.data.parent], check=True)
        publish(min(seconds, WARM_UP_S))
        latencies_s.clear()
        before, began_s = _usage(broker), time.monotonic()
        publish(seconds)
        after, took_s = _usage(broker), time.monotonic() - began_s
        if qos:
            fleet.drain()
    figures = {name: (after[name] - before[name]) / took_s for name in after}
    if len(latencies_s) > 1:
        percentiles = statistics.quantiles(latencies_s, n=100, method="inclusive")
        figures |= {"p50 ms": percentiles[49] * 1e3, "p99 ms": percentiles[98] * 1e3}
    return figures


SCENARIOS: Final[dict[str, Callable[[Broker, int, float], Figures]]] = {
    "20 retained QoS 0": partial(measure, "retained", 20),
    "200 queued QoS 0": partial(measure, "queued", 200),
    "20 QoS 1": partial(measure, "qos1", 20),
    "200 QoS 1": partial(measure, "qos1", 200),
    "1000 QoS 1": partial(measure, "qos1", 1000),
}
