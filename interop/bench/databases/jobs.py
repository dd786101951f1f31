"""The load on an application, and what is measured. A job ends when each reading is a row."""

import math
import random
import statistics
import time
from collections import deque
from dataclasses import dataclass
from typing import Final

from interop.bench.client import Lost
from interop.bench.databases.servers import Table
from interop.bench.fleet.load import TIMEOUT_S, Fleet
from interop.bench.stacks import RunningStack
from interop.bench.turns import Figures

LEAD: Final = 3000
"""How many readings the devices may be ahead of the table."""
LEAD_S: Final = 1
BACKLOG_S: Final = 10
"""A slow application gets only the lead and the backlog that it stores in these times."""
POLL_S: Final = 0.05
LAST_ROWS_POLL_S: Final = 0.02
QUIET_PER_S: Final = 20
JSON_READING: Final = b'{"number": %d, "celsius": 21.5, "humidity": 48, "ok": true}'


class Devices:
    """Devices with one QoS 1 reading in flight each.

    bad_share: the share of payloads that cannot be parsed.
    sends_json: the payloads are JSON, instead of binary.
    good: how many of the published readings have to become rows.
    """

    def __init__(self, fleet: Fleet, count: int, bad_share: float, *, sends_json: bool) -> None:
        self.fleet = fleet
        self.good = 0
        self._bad_share = bad_share
        self._sends_json = sends_json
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
                topic, retain = self._topics[client], not self.good
                if self._sends_json:
                    payload = b"n/a" if is_bad else JSON_READING % self.good
                    client.publish_payload(topic, payload, retain=retain)
                else:
                    client.publish(topic, is_bad, retain=retain)
                self.good += not is_bad
            self.fleet.poll(left_s)


@dataclass
class Run:
    """A running application. rows_per_s: its rate in the last turn, and at first a low guess."""

    devices: Devices
    table: Table
    stack: RunningStack
    seconds: float
    backlog: int
    rows_per_s: float = 300

    def warm_up(self) -> None:
        """Wait until the application has stored a first reading. Raises Lost."""
        self._wait_for_rows(1, good_max=1)

    def begin_turn(self) -> int:
        """Empty the table, and return the number of earlier good readings."""
        self.table.clear()
        return self.devices.good

    def clocks(self) -> tuple[float, float]:
        """Return the time, and the CPU time so far."""
        return time.monotonic(), self.stack.cpu_s()

    def finish_turn(self, rows: int, began: tuple[float, float]) -> Figures:
        """Wait for the rows, and return the figures since an earlier ``clocks``. Raises Lost."""
        self._wait_for_rows(rows, good_max=0)
        seconds, cpu_s = (new - old for old, new in zip(began, self.clocks(), strict=True))
        self.rows_per_s = rows / seconds
        return {
            "rows per second": self.rows_per_s,
            "CPU µs per row": cpu_s * 1e6 / rows,
            "MB": self.stack.resident_mb(),
        }

    def _wait_for_rows(self, rows: int, good_max: int) -> None:
        end_s = time.monotonic() + TIMEOUT_S
        while self.table.rows() < rows:
            if time.monotonic() > end_s:
                raise Lost("rows are missing")
            self.devices.publish(good_max, LAST_ROWS_POLL_S)


def rate(run: Run) -> Figures:
    lead = min(LEAD, math.ceil(run.rows_per_s * LEAD_S))
    before, began = run.begin_turn(), run.clocks()
    end_s = time.monotonic() + run.seconds
    while time.monotonic() < end_s:
        run.devices.publish(before + run.table.rows() + lead, POLL_S)
    return run.finish_turn(run.devices.good - before, began)


def backlog(run: Run) -> Figures:
    rows = min(run.backlog, math.ceil(run.rows_per_s * BACKLOG_S))
    total = run.begin_turn() + rows
    with run.table.locked():
        while run.devices.good < total or run.devices.fleet.answers_due:
            run.devices.publish(total, POLL_S)
        began = run.clocks()
    return run.finish_turn(rows, began)


def latency(run: Run) -> Figures:
    chance, before = random.Random(1), run.begin_turn()  # noqa: S311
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
            stored_s = sent_s[len(delays_ms) : run.table.rows()]
            delays_ms += [(time.monotonic() - began_s) * 1000 for began_s in stored_s]
    return {
        "median ms": statistics.median(delays_ms),
        "p95 ms": statistics.quantiles(delays_ms, n=20, method="inclusive")[-1],
    }


JOBS: Final = {"rate": rate, "backlog": backlog, "latency": latency}
