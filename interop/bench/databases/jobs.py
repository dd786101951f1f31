"""The load on an application, and what is measured. Each job returns figures by their headings."""

from __future__ import annotations

import random
import statistics
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from interop.bench.client import Lost
from interop.bench.databases.servers import Table
from interop.bench.fleet.load import TIMEOUT_S, Fleet

LEAD: Final = 3000
"""How many readings the devices may be ahead of the table."""
POLL_S: Final = 0.05
WARM_UP_S: Final = 1.5
QUIET_PER_S: Final = 20
RATE: Final = "rows per second"


class Devices:
    """Devices with one QoS 1 reading in flight each.

    bad_share: the share of payloads that cannot be parsed.
    good: how many of the published readings have to become rows.
    """

    def __init__(self, fleet: Fleet, count: int, bad_share: float) -> None:
        self.fleet = fleet
        self.good = 0
        self._bad_share = bad_share
        self._chance = random.Random(1)  # noqa: S311
        clients = fleet.connect("device", count)
        self._topics = {client: b"f/%d/up" % n for n, client in enumerate(clients)}
        self._idle = deque(clients)
        fleet.on_answered = self._idle.append

    def publish(self, good_max: int, seconds: float) -> None:
        """For this time, read the PUBACKs, and publish until ``good`` reaches ``good_max``."""
        end_s = time.monotonic() + seconds
        while (left_s := end_s - time.monotonic()) > 0:
            while self._idle and self.good < good_max:
                client, is_bad = self._idle.popleft(), self._chance.random() < self._bad_share
                # The first reading is retained, because `subscribe` may begin after the listener.
                client.publish(self._topics[client], is_bad, retain=not self.good)
                self.good += not is_bad
            self.fleet.poll(left_s)


@dataclass(frozen=True)
class Run:
    """A running application. cpu_s: returns the CPU time of the broker and the application."""

    devices: Devices
    table: Table
    cpu_s: Callable[[], float]
    seconds: float
    backlog: int

    def progress(self) -> tuple[int, float, float]:
        """Return the rows, the time and the CPU time so far."""
        return self.table.rows(), time.monotonic(), self.cpu_s()

    def rate_since(self, before: tuple[int, float, float]) -> dict[str, float]:
        """Return the figures since an earlier ``progress``. Raises Lost."""
        rows, seconds, cpu_s = (new - old for old, new in zip(before, self.progress(), strict=True))
        if not rows:
            raise Lost("the application has stored nothing")
        return {RATE: rows / seconds, "CPU µs per row": cpu_s * 1e6 / rows}

    def warm_up(self) -> None:
        """Wait until the application has stored a first reading. Raises Lost."""
        end_s = time.monotonic() + TIMEOUT_S
        while not self.table.rows():
            if time.monotonic() > end_s:
                raise Lost("the application does not store its first reading")
            self.devices.publish(1, POLL_S)


def rate(run: Run) -> dict[str, float]:
    def publish(seconds: float) -> None:
        end_s = time.monotonic() + seconds
        while time.monotonic() < end_s:
            run.devices.publish(run.table.rows() + LEAD, POLL_S)

    publish(min(WARM_UP_S, run.seconds))
    before = run.progress()
    publish(run.seconds)
    return run.rate_since(before)


def backlog(run: Run) -> dict[str, float]:
    """Measure until the backlog is stored, or for twice ``run.seconds`` at most."""
    total = run.devices.good + run.backlog
    with run.table.locked():
        while run.devices.good < total or run.devices.fleet.answers_due:
            run.devices.publish(total, POLL_S)
        before = run.progress()
    end_s = time.monotonic() + 2 * run.seconds
    while run.table.rows() < total and time.monotonic() < end_s:
        time.sleep(POLL_S)
    return run.rate_since(before)


def latency(run: Run) -> dict[str, float]:
    chance, before = random.Random(1), run.devices.good  # noqa: S311
    sent_s: list[float] = []
    delays_ms: list[float] = []
    due_s = time.monotonic()
    end_s = due_s + run.seconds
    while due_s < end_s or len(delays_ms) < len(sent_s):
        if time.monotonic() > end_s + TIMEOUT_S:
            raise Lost("rows are missing")
        if due_s < min(time.monotonic(), end_s):
            sent_s.append(time.monotonic())
            due_s += chance.expovariate(QUIET_PER_S)
        run.devices.publish(before + len(sent_s), 0.0005)
        if len(delays_ms) < len(sent_s):
            stored_s = sent_s[len(delays_ms) : run.table.rows() - before]
            delays_ms += [(time.monotonic() - began_s) * 1000 for began_s in stored_s]
    return {
        "median ms": statistics.median(delays_ms),
        "p95 ms": statistics.quantiles(delays_ms, n=20, method="inclusive")[-1],
    }


JOBS: Final = {"rate": rate, "backlog": backlog, "latency": latency}
