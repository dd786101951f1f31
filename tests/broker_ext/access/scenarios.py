"""Bad days of a login check. ``python -m tests.broker_ext.access.scenarios [WORD]`` prints them.

Each figure is the worst of three seeds. ``test_scenarios.py`` has the limits.
"""

import sys
from math import inf
from typing import NamedTuple

from broker_ext.plugin.login_function import PLAIN_CALLS_MAX
from tests.broker_ext.access.virtual_time import Figures, measure

DAY = 86_400


class Scenario(NamedTuple):
    """A fleet that logs in, and its check. A device reconnects 1 to 3 s after a failure.

    check_s: the shortest and the longest time that a worker of the server needs for a login.
    timeout_s: the check gives up on the server after this time.
    calls_max: the check's own limit on concurrent calls. A plugin has no limit.
    begins_s, spread_s: each healthy device begins at a random moment of this period.
    patience_s: a device gives up on its connection after this time.
    client_id, user: the patterns of a device's names.
    bad_devices: further devices, whose calls always fail. They begin at time 0.
    outage_s: all calls fail for this time after ``begins_s``.
    fails_after_s: how long a failing call takes.
    """

    check_s: tuple[float, float]
    workers: int = 10_000
    timeout_s: float = inf
    calls_max: float = inf
    devices: int = 100
    begins_s: float = 0
    spread_s: float = 1
    patience_s: float = 10
    client_id: str = "{name}"
    user: str = "{name}"
    bad_devices: int = 0
    outage_s: float = 0
    fails_after_s: float = 5


QUICK = Scenario((0.04, 0.06))
DISTANT = Scenario((1.4, 1.6))
OVERLOAD = Scenario((0.25, 0.35), workers=1, devices=200, patience_s=5)
TIMEOUTS = {"bad_devices": 1, "begins_s": 60}
HANGS = {"bad_devices": 10, "fails_after_s": DAY}
PLAIN = {"calls_max": PLAIN_CALLS_MAX}

SCENARIOS = {
    "quick check": QUICK,
    "distant server": DISTANT,
    "distant server, def": DISTANT._replace(**PLAIN),
    "overload": OVERLOAD,
    "overload, def": OVERLOAD._replace(**PLAIN),
    "overload, 4 slow workers": OVERLOAD._replace(check_s=(1.1, 1.3), workers=4),
    "overload, uneven checks": OVERLOAD._replace(check_s=(0.1, 3), workers=8),
    "overload, check times out": OVERLOAD._replace(timeout_s=3, patience_s=60),
    "overload, 1,000 devices": OVERLOAD._replace(devices=1000, workers=4, patience_s=10),
    "overload, one user": OVERLOAD._replace(user="fleet"),
    "overload, one user, random ids": OVERLOAD._replace(user="fleet", client_id="{random}"),
    "overload, random users": OVERLOAD._replace(user="{random}"),
    "overload and a bad device": OVERLOAD._replace(**TIMEOUTS),
    "bad device": QUICK._replace(**TIMEOUTS, spread_s=300),
    "bad device, distant server": DISTANT._replace(**TIMEOUTS),
    "bad device, uneven checks": DISTANT._replace(**TIMEOUTS, check_s=(0.5, 4)),
    "bad device, def": QUICK._replace(**TIMEOUTS, **PLAIN, spread_s=300),
    "bad device, one user": DISTANT._replace(**TIMEOUTS, user="fleet"),
    "3 bad devices, one user": DISTANT._replace(bad_devices=3, begins_s=60, user="fleet"),
    "10 time out": QUICK._replace(bad_devices=10, fails_after_s=30, begins_s=60, spread_s=300),
    "10 hang": QUICK._replace(**HANGS, spread_s=300),
    "10 hang, def": QUICK._replace(**HANGS, **PLAIN, spread_s=300),
    "10 hang, def, first seconds": QUICK._replace(**HANGS, **PLAIN, devices=10, spread_s=4),
    "10 hang, def, after a lull": QUICK._replace(**HANGS, **PLAIN, devices=5, begins_s=120),
    "outage, quick errors": QUICK._replace(outage_s=60, fails_after_s=0.01),
    "outage, timeouts": QUICK._replace(outage_s=60),
    "outage, timeouts, def": QUICK._replace(outage_s=60, **PLAIN),
    "outage, distant server": DISTANT._replace(outage_s=60),
    "outage, uneven checks": DISTANT._replace(outage_s=60, check_s=(0.5, 4)),
    "outage, calls hang": QUICK._replace(outage_s=60, fails_after_s=DAY),
    "outage, calls hang, def": QUICK._replace(outage_s=60, fails_after_s=DAY, **PLAIN),
    "outage, then overload": OVERLOAD._replace(outage_s=60),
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
