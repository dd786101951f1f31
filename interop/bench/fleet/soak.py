"""``python -m interop.bench soak``: memory and disk over a long run of a fleet.

A third of the devices is offline at any time, in turns. The others report to a backend, and
commands go to all of them. The run fails if a session is reset or a message is missing at the end.
"""

import time
from collections import deque
from collections.abc import Sequence
from contextlib import closing
from typing import Final

from interop.bench.brokers import Broker, fresh, kind_of_store
from interop.bench.comparing import tell
from interop.bench.fleet.load import CONNECTING_MAX, Client, Fleet, raise_file_limit
from interop.bench.table import number, table

DEVICES: Final = 9000
SECONDS: Final = 1200.0
SAMPLES: Final = 10
OFFLINE_S: Final = 60.0
REPORT_EVERY_S: Final = 2.0
COMMAND_EVERY_S: Final = 30.0
_FILTER: Final = "f/{n}/cmd/#"


class _Traffic:
    """The devices, and the backend that talks to them."""

    def __init__(self, fleet: Fleet, devices: int) -> None:
        self._fleet = fleet
        self._devices = devices
        (self._backend,) = fleet.connect("backend", 1, "f/+/up")
        self._online = dict(enumerate(fleet.connect("device", devices, _FILTER)))
        self._offline: deque[int] = deque()
        self._reports = self._commands = self.returns = 0
        for _ in range(devices // 3):
            self._leave()

    def catch_up(self, elapsed_s: float) -> None:
        """Do everything that is due by now."""
        while self._reports < elapsed_s * self._devices / REPORT_EVERY_S:
            device = self._reports % self._devices
            self._reports += 1
            if device in self._online:
                self._online[device].publish(b"f/%d/up" % device)
        while self._commands < elapsed_s * self._devices / COMMAND_EVERY_S:
            self._backend.publish(b"f/%d/cmd/set" % (self._commands % self._devices))
            self._commands += 1
        while self.returns < elapsed_s * len(self._offline) / OFFLINE_S:
            self._leave()
            self._return()

    def finish(self) -> None:
        """Bring every device back, and wait for what was queued."""
        while self._offline:
            self._return()
            self._fleet.until(lambda: self._fleet.answers_due < CONNECTING_MAX)
        self._fleet.drain()

    def _leave(self) -> None:
        device = next(iter(self._online))
        client = self._online.pop(device)
        self._fleet.until(lambda: not client.answers_due)
        client.leave()
        self._offline.append(device)

    def _return(self) -> None:
        device = self._offline.popleft()
        self._online[device] = Client(self._fleet, f"device{device}", _FILTER.format(n=device))
        self.returns += 1


def _soak(broker: Broker, fleet: Fleet, devices: int, seconds: float) -> list[dict[str, float]]:
    traffic = _Traffic(fleet, devices)
    samples: list[dict[str, float]] = []
    began_s = time.monotonic()
    for step in range(1, SAMPLES + 1):
        while (elapsed_s := time.monotonic() - began_s) < seconds * step / SAMPLES:
            traffic.catch_up(elapsed_s)
            fleet.poll(0.01)
        samples.append(
            {
                "seconds": round(elapsed_s),
                "delivered": fleet.delivered,
                "queued": len(fleet.undelivered),
                "returns": traffic.returns,
                "memory MB": broker.rss()[1] / 1e6,
                "disk MB": broker.disk_bytes() / 1e6,
            }
        )
        tell(", ".join(f"{name} {number(value)}" for name, value in samples[-1].items()))
    traffic.finish()
    return samples


def run(
    stores: Sequence[str], devices: int, seconds: float
) -> tuple[list[str], dict[str, list[dict[str, float]]]]:
    """Return a table and the samples of each store. Raises Lost."""
    raise_file_limit()
    texts, figures = [], {}
    for store in stores:
        with fresh(kind_of_store(store)) as broker, closing(Fleet(broker.port)) as fleet:
            samples = figures[store] = _soak(broker, fleet, devices, seconds)
        texts.append(
            f"{store}, {devices:,} devices: {fleet.delivered:,} of {fleet.published:,} messages "
            f"delivered, {fleet.duplicates:,} of them twice"
        )
        texts.append(table(list(samples[0]), [list(map(number, s.values())) for s in samples]))
    return texts, figures
