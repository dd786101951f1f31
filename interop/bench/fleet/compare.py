"""``python -m interop.bench fleet``: each shape on fresh brokers in turn, over TCP and TLS."""

import statistics
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from itertools import product
from typing import Final

from interop.bench.brokers import Broker, Kind, fresh
from interop.bench.client import Lost
from interop.bench.comparing import is_chosen, tell
from interop.bench.fleet import outage
from interop.bench.fleet.load import Fleet, raise_file_limit
from interop.bench.fleet.shapes import SHAPES
from interop.bench.table import median, number, table

type Figures = dict[str, float]

DEVICES: Final = 1000
SECONDS: Final = 3.0
_TITLES: Final = {
    "per_s": "deliveries a second",
    "cpu_us": "CPU a delivery, µs",
    "p50_ms": "median latency, ms",
    "p90_ms": "90th percentile, ms",
    "p99_ms": "99th percentile, ms",
    "late": f"live messages that took over {outage.LATE_S * 1e3:g} ms",
    "compacted_cpu_us": "CPU a delivery with the compaction afterwards, µs",
    "start_s": "start of the broker, s",
    "connected_s": "until all are connected, s",
    "drained_s": "until all are drained, s",
    "memory_mb": "memory afterwards, MB",
}
_SCENARIOS: Final = (
    *product((*SHAPES, "steady", "outage"), ["tcp"]),
    *product((*SHAPES, "steady"), ["tls"]),
    ("wake", "x25519"),
    ("wake", "resumed"),
)
"""Shapes and their transports. "tls" exchanges keys with P-256, "x25519" with that group; "resumed"
is "tls" with the session of the connection before."""


_UNABLE: Final = {("amqtt", "fanin"), ("amqtt", "outage"), ("nats", "fanin")}
"""These have no shared subscriptions, or no sessions after a restart."""


def _saturate(broker: Broker, fleet: Fleet, shape: str, devices: int, seconds: float) -> Figures:
    start = SHAPES[shape](fleet, devices)
    cpu_s, began_s = broker.cpu_s(), time.monotonic()
    start()
    while fleet.is_running and time.monotonic() < began_s + seconds:
        fleet.poll(0.05)
    fleet.drain()
    return {
        "per_s": fleet.delivered / (time.monotonic() - began_s),
        "cpu_us": (broker.cpu_s() - cpu_s) * 1e6 / fleet.delivered,
    }


def _steady(broker: Broker, fleet: Fleet, devices: int, seconds: float) -> Figures:
    """Each device reports once a second to one backend, whether or not the broker keeps up."""
    fleet.connect("backend", 1, "f/+/up")
    publishers = fleet.connect("device", devices)
    latencies_s: list[float] = []
    fleet.on_message = lambda _, sent_s: latencies_s.append(time.monotonic() - sent_s)
    cpu_s, began_s = broker.cpu_s(), time.monotonic()
    while (elapsed_s := time.monotonic() - began_s) < seconds:
        while fleet.published < elapsed_s * devices:
            device = fleet.published % devices
            publishers[device].publish(b"f/%d/up" % device)
        fleet.poll(0.001)
    fleet.drain()
    percentiles_s = statistics.quantiles(latencies_s, n=100, method="inclusive")
    return {
        "cpu_us": (broker.cpu_s() - cpu_s) * 1e6 / fleet.delivered,
        "p50_ms": percentiles_s[49] * 1e3,
        "p99_ms": percentiles_s[98] * 1e3,
    }


def put_under_load(
    broker: Broker, fleet: Fleet, shape: str, devices: int, seconds: float
) -> Figures:
    """Run any shape but "outage". Raises Lost, also if a message arrives twice."""
    if shape == "steady":
        figures = _steady(broker, fleet, devices, seconds)
    else:
        figures = _saturate(broker, fleet, shape, devices, seconds)
    if fleet.duplicates:
        raise Lost(f"{broker.kind.name}, {shape}: {fleet.duplicates} messages arrived twice")
    return figures


def _measure(
    kind: Kind, shape: str, transport: str, devices: int | None, seconds: float
) -> Figures:
    """Raises Lost if a message is missing or arrives twice, or a session is reset."""
    if shape == "outage":
        return outage.measure(kind, devices or outage.DEVICES)
    devices = devices or DEVICES
    if transport == "x25519":
        kind = replace(kind, tls_group="X25519")
    with (
        fresh(replace(kind, tls=transport != "tcp")) as broker,
        closing(Fleet(broker.port, broker.tls, resumes_tls=transport == "resumed")) as fleet,
    ):
        return put_under_load(broker, fleet, shape, devices, seconds)


def run(
    kinds: Sequence[Kind], chosen: Sequence[str], devices: int | None, seconds: float, repeat: int
) -> tuple[list[str], dict[str, dict[str, list[Figures]]]]:
    """Return tables of medians, and the figures by scenario and broker.

    devices: with None, each shape has its own default.
    """
    raise_file_limit()
    runs: dict[str, dict[str, list[Figures]]] = defaultdict(lambda: defaultdict(list))
    failures: dict[str, Exception] = {}
    for shape, transport in _SCENARIOS:
        scenario = f"{shape} {transport}"
        if not is_chosen(scenario, chosen):
            continue
        tell(scenario)
        for _, kind in product(range(repeat), kinds):
            if (kind.name, shape) in _UNABLE:
                continue
            try:
                figures = _measure(kind, shape, transport, devices, seconds)
            except (Lost, OSError) as error:
                if kind.store:
                    raise
                failures[f"{kind.name} has failed in {scenario}"] = error
                figures = {}
            runs[scenario][kind.name].append(figures)

    texts = [f"{devices or DEVICES:,} devices, {seconds:g} s a run, medians of {repeat}"]
    if "outage tcp" in runs:
        size = devices or outage.DEVICES
        texts.append(f"outage: {size:,} devices with {outage.QUEUED} queued messages each")
    for key, title in _TITLES.items():
        rows = []
        for scenario, by_broker in runs.items():
            by_kind = [by_broker.get(kind.name, ()) for kind in kinds]
            medians = [median(one.get(key) for one in found) for found in by_kind]
            if any(value is not None for value in medians):
                rows.append([scenario, *map(number, medians)])
        if rows:
            texts.append(table([title, *(kind.name for kind in kinds)], rows))
    texts.append("\n".join(f"{kind.name}: {kind.note}" for kind in kinds))
    texts += [f"{what}: {error}" for what, error in failures.items()]
    return texts, runs
