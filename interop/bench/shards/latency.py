"""Measures the latency from PUBLISH to delivery, under light load and without CPU limits."""

import random
import statistics
import time
from typing import Final

from interop.bench.fleet.compare import Figures
from interop.bench.fleet.load import Fleet

RATE: Final = 500
"""Messages a second. They come at random times, as those of independent devices do."""


def measure(fleet: Fleet, devices: int, seconds: float) -> Figures:
    """Each device publishes to a subscriber of its own. Raises Lost."""
    fleet.connect("reader", devices, "f/{n}/+")
    publishers = fleet.connect("device", devices)
    latencies_s: list[float] = []
    fleet.on_message = lambda _, sent_s: latencies_s.append(time.monotonic() - sent_s)
    chance = random.Random(0)  # noqa: S311 - every broker gets the same load
    due_s = time.monotonic()
    for _ in range(max(int(RATE * seconds), 2)):
        due_s += chance.expovariate(RATE)
        while (left_s := due_s - time.monotonic()) > 0:
            fleet.poll(left_s)
        device = chance.randrange(devices)
        publishers[device].publish(b"f/%d/up" % device)
    fleet.drain()
    percentiles_s = statistics.quantiles(latencies_s, n=100, method="inclusive")
    return {"p50_ms": percentiles_s[49] * 1e3, "p99_ms": percentiles_s[98] * 1e3}
