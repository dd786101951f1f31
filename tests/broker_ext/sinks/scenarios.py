"""Bad days of a sink. ``python -m tests.broker_ext.sinks.scenarios [WORD]`` prints their figures.

Each figure is the worst of three seeds. ``test_scenarios.py`` has the limits.
"""

import sys
from typing import NamedTuple

from broker_ext.sinks.sink import RETRIES_MAX
from tests.broker_ext.sinks.virtual_time import Figures, measure

MINUTE = 60
HOUR = 3600
FOREVER = 1000 * HOUR


class Device(NamedTuple):
    """Publishes ``burst`` messages at a random moment of each period.

    is_in_shifts: the device works for half an hour in every four hours, which shortens the run.
    """

    topic: str
    every_s: int
    burst: int = 1
    is_in_shifts: bool = False

    def times(self, end_s, chance):
        for start_s in range(0, end_s, self.every_s):
            if not self.is_in_shifts or (start_s - HOUR) % (4 * HOUR) < HOUR / 2:
                yield from [start_s + chance.uniform(0, self.every_s)] * self.burst


class Fault(NamedTuple):
    """After the first hour, the endpoint fails a share of the requests for one topic or for all."""

    status: int
    lasts_s: int = FOREVER
    topic: str = ""
    takes_s: float = 0.05
    share: float = 1
    every_s: int = 2 * FOREVER
    retry_after_s: int = 0

    def end_after(self, at_s):
        """Return the end of the latest occurrence that began before this time."""
        return at_s - (at_s - HOUR) % self.every_s + self.lasts_s


class Scenario(NamedTuple):
    """The faults, the traffic and the sink's options. An accepted request lasts ``takes_s``."""

    faults: list[Fault]
    devices: list[Device]
    hours: int = 24
    workers: int = 4
    retry: tuple[int, ...] = ()
    outstanding: int = 1000
    retries_max: int = RETRIES_MAX
    takes_s: float = 0.05
    is_bridge: bool = False

    def faults_at(self, topic, at_s):
        return [
            fault
            for fault in self.faults
            if fault.topic in {"", topic} and HOUR <= at_s < fault.end_after(at_s)
        ]


DOORS = [Device("door", 10 * MINUTE), Device("window", 10 * MINUTE)]
BUSY = [Device("door", 20, is_in_shifts=True), Device("window", 20, is_in_shifts=True)]
QUIET = [Device("door", 3 * HOUR)]
UPLOADS = Device("camera", 6 * HOUR, burst=20)
PICTURES = Device("camera", 3 * MINUTE)
SHORT = (1, 5, 30)

BAD_CAMERA = Fault(500, topic="camera")
SLOW_CAMERA = Fault(504, 12 * HOUR, "camera", takes_s=60)
RESTARTS = Fault(502, 5 * MINUTE, every_s=15 * MINUTE)
OUTAGES = Fault(502, 20 * MINUTE, every_s=2 * HOUR)
OVERLOAD = Fault(503, 25 * MINUTE, share=0.9, every_s=4 * HOUR)

SCENARIOS = {
    "outage, 404": Scenario([Fault(404, 6 * HOUR)], DOORS),
    "outage, 502 for 30 h": Scenario([Fault(502, 30 * HOUR)], DOORS, hours=33),
    "outage, timeouts": Scenario([Fault(504, 6 * HOUR, takes_s=10)], DOORS),
    "outage, quiet webhook": Scenario([Fault(502, 30 * HOUR)], QUIET, hours=33),
    "outage, Retry-After": Scenario([Fault(503, 6 * HOUR, retry_after_s=300)], DOORS),
    "outage, backlog rejected": Scenario([Fault(404, 29 * MINUTE), Fault(400, 30 * MINUTE)], BUSY),
    "short outages": Scenario([RESTARTS], BUSY),
    "short outages, 1 worker": Scenario([RESTARTS._replace(takes_s=10)], BUSY, workers=1),
    "partial outage": Scenario([Fault(500, 10 * HOUR, "window")], DOORS),
    "partial outage, most traffic": Scenario(
        [Fault(500, 4 * HOUR, "camera")], [Device("door", 30 * MINUTE), PICTURES]
    ),
    "bad device": Scenario([BAD_CAMERA], [*DOORS, Device("camera", HOUR)], hours=30),
    "bad device, bursts": Scenario([BAD_CAMERA], [*DOORS, UPLOADS], hours=33),
    "bad device, bursts, 1 worker": Scenario([BAD_CAMERA], [*DOORS, UPLOADS], workers=1),
    "bad device, quiet webhook": Scenario([BAD_CAMERA], [*QUIET, Device("camera", HOUR)], hours=36),
    "bad device, large backlog": Scenario(
        [Fault(404, 29 * MINUTE), BAD_CAMERA._replace(lasts_s=HOUR, takes_s=1)],
        [Device("door", MINUTE, is_in_shifts=True), Device("camera", 6, is_in_shifts=True)],
    ),
    "bad device and outages": Scenario([OUTAGES, BAD_CAMERA], [*DOORS, UPLOADS]),
    "bad device and rare errors": Scenario(
        [BAD_CAMERA, Fault(500, topic="window", share=0.1)],
        [
            Device("door", 4, is_in_shifts=True),
            Device("window", 20, is_in_shifts=True),
            Device("camera", 30 * MINUTE, burst=20, is_in_shifts=True),
        ],
    ),
    "bad device, retries full": Scenario(
        [BAD_CAMERA], [*QUIET, Device("camera", 2 * HOUR)], hours=60, outstanding=4, retries_max=10
    ),
    "slow failures, 3 a minute": Scenario(
        [SLOW_CAMERA._replace(takes_s=10)], [Device("door", MINUTE), Device("camera", 20)]
    ),
    "slow failures, 1 worker": Scenario(
        [SLOW_CAMERA._replace(lasts_s=22 * HOUR)],
        [*DOORS, Device("camera", 15 * MINUTE)],
        hours=26,
        workers=1,
    ),
    "slow failures, bursts": Scenario([SLOW_CAMERA._replace(takes_s=10)], [*DOORS, UPLOADS]),
    "slow failures, large burst": Scenario(
        [SLOW_CAMERA._replace(takes_s=10)],
        [Device("door", MINUTE), Device("camera", 12 * HOUR, burst=60)],
    ),
    "slow failures, slow endpoint": Scenario([SLOW_CAMERA], [*DOORS, PICTURES], takes_s=20),
    "slow failures, long retry": Scenario([SLOW_CAMERA], [*DOORS, PICTURES], retry=(600,) * 100),
    "slow failures and outages": Scenario(
        [OUTAGES._replace(status=404), SLOW_CAMERA], [*DOORS, PICTURES]
    ),
    "slow failures, large backlog": Scenario(
        [SLOW_CAMERA], [*DOORS, Device("meter", 4 * HOUR, burst=200), PICTURES], takes_s=10
    ),
    "slow failures, quiet webhook": Scenario([SLOW_CAMERA], [*QUIET, PICTURES]),
    "slow failures, partial outage": Scenario(
        [SLOW_CAMERA._replace(lasts_s=FOREVER), Fault(500, 12 * HOUR, "window")],
        [*DOORS, Device("camera", 6 * MINUTE)],
    ),
    "slow failures, retries full": Scenario(
        [SLOW_CAMERA._replace(lasts_s=FOREVER)],
        [*DOORS, Device("camera", HOUR)],
        hours=72,
        workers=1,
        outstanding=10,
        retries_max=28,
    ),
    "overload, 90 % fail": Scenario([OVERLOAD], BUSY),
    "overload, 30 % time out": Scenario([OVERLOAD._replace(share=0.3, takes_s=10)], BUSY),
    "overload, 429": Scenario([OVERLOAD._replace(status=429, share=0.5)], BUSY),
    "short retry, outages": Scenario([RESTARTS], BUSY, retry=SHORT),
    "short retry, overload": Scenario([OVERLOAD], BUSY, retry=SHORT),
    "short retry, bad device": Scenario([BAD_CAMERA], [*DOORS, UPLOADS], retry=SHORT),
    "bridge sink, over quota": Scenario([Fault(429, 2 * HOUR)], DOORS, workers=100, is_bridge=True),
    "bridge sink, bad device": Scenario(
        [BAD_CAMERA], [*DOORS, UPLOADS], workers=100, is_bridge=True
    ),
}


def table(word=""):
    yield "scenario", *Figures._fields
    yield ["---"] * (1 + len(Figures._fields))
    for name, scenario in SCENARIOS.items():
        if word in name:
            yield name, *map(max, *(measure(scenario, seed) for seed in (1, 2, 3)), strict=True)


if __name__ == "__main__":
    for row in table(*sys.argv[1:]):
        sys.stdout.write(f"| {' | '.join(map(str, row))} |\n")
