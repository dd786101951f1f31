"""Independent devices that publish at random times, and what that traffic costs the broker."""

from __future__ import annotations

import os
import random
import select
import statistics
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final, Literal

from interop.bench.brokers import Broker
from interop.bench.fleet.load import Client, Fleet
from interop.bench.scenarios import Figures

SECTOR_BYTES: Final = 512
DAY_S: Final = 86_400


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

    Linux overstates the writes of a process that maps its file, as LMDB does. The device's counter
    is exact, but includes all other processes.
    """
    process = Path(f"/proc/{broker.pid}")
    cpu_ns = sum(int(one.read_text().split()[0]) for one in process.glob("task/*/schedstat"))
    written = int((process / "io").read_text().partition("write_bytes:")[2].split()[0])
    usage = {"% of a core": cpu_ns / 1e7, "GB a day": written * DAY_S / 1e9}
    device = broker.data.parent.stat().st_dev
    counters = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    if counters.exists():
        sectors = int(counters.read_text(encoding="ascii").split()[6])
        usage["GB a day, whole device"] = sectors * SECTOR_BYTES * DAY_S / 1e9
    return usage


def measure(
    kind: Literal["retained", "queued", "qos1"],
    rate: int,
    broker: Broker,
    devices: int,
    seconds: float,
) -> Figures:
    """Measure one kind of traffic. Raises Lost.

    kind: retained QoS 0 without a subscriber, QoS 0 for an offline backend, or QoS 1 for an online
        backend. The latency ends when the backend has the message.
    """
    qos = 1 if kind == "qos1" else 0
    latencies_s: list[float] = []
    with closing(Fleet(broker.port)) as fleet:
        fleet.on_message = lambda _, sent_s: latencies_s.append(time.monotonic() - sent_s)
        (backend,) = fleet.connect("backend", 1, "" if kind == "retained" else "f/+/up")
        if not qos:
            backend.leave()
        publishers = fleet.connect("device", devices, "f/{n}/down")
        time.sleep(min(seconds, 0.5))
        before, began_s = _usage(broker), time.monotonic()
        publish_randomly(fleet, publishers, rate, seconds, qos=qos, retain=kind == "retained")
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
