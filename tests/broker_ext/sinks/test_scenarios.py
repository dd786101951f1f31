"""No bad day of a sink becomes clearly worse. ``scenarios.py`` prints the current figures."""

import pytest

from tests.broker_ext.sinks.scenarios import SCENARIOS
from tests.broker_ext.sinks.virtual_time import Figures, measure

pytestmark = [pytest.mark.campaign, pytest.mark.promise("P17")]

RECORDED = {
    # dead, wait_s, recovery_s, requests, overtaken, reports
    "outage, 404": Figures(0, 0, 24, 647, 0, 1),
    "outage, 502 for 30 h": Figures(0, 0, 63, 2884, 0, 1),
    "outage, timeouts": Figures(0, 0, 1540, 723, 0, 1),
    "outage, quiet webhook": Figures(0, 0, 2051, 1522, 0, 1),
    "outage, Retry-After": Figures(0, 11, 157, 360, 0, 1),
    "outage, backlog rejected": Figures(115, 0, 2, 1114, 0, 2),
    "short outages": Figures(0, 1, 103, 1870, 0, 12),
    "short outages, 1 worker": Figures(0, 9, 124, 1414, 0, 12),
    "partial outage": Figures(0, 1, 3824, 940, 0, 2),
    "partial outage, most traffic": Figures(0, 1, 3700, 1271, 0, 3),
    "bad device": Figures(6, 0, 0, 912, 0, 1),
    "bad device, bursts": Figures(40, 1, 0, 2860, 0, 2),
    "bad device, bursts, 1 worker": Figures(0, 1, 0, 1615, 0, 2),
    "bad device, quiet webhook": Figures(0, 1, 0, 1603, 0, 2),
    "bad device, large backlog": Figures(0, 106, 1140, 3516, 0, 2),
    "bad device and outages": Figures(0, 67, 1801, 1896, 0, 6),
    "bad device and rare errors": Figures(1, 281, 0, 5504, 0, 4),
    "bad device, retries full": Figures(18, 32585, 0, 1058, 0, 2),
    "slow failures, 3 a minute": Figures(0, 56, 3916, 20315, 0, 13),
    "slow failures, 1 worker": Figures(0, 174, 3841, 1093, 0, 1),
    "slow failures, bursts": Figures(0, 36, 3679, 795, 0, 2),
    "slow failures, large burst": Figures(0, 141, 3929, 2211, 0, 2),
    "slow failures, slow endpoint": Figures(0, 244, 3958, 2782, 0, 3),
    "slow failures, long retry": Figures(0, 216, 679, 3008, 0, 10),
    "slow failures and outages": Figures(0, 455, 3954, 2881, 0, 11),
    "slow failures, large backlog": Figures(0, 770, 4004, 3953, 0, 3),
    "slow failures, quiet webhook": Figures(0, 1071, 2155, 1642, 0, 3),
    "slow failures, partial outage": Figures(0, 121, 3822, 4470, 0, 4),
    "slow failures, retries full": Figures(42, 350, 0, 2572, 0, 1),
    "overload, 90 % fail": Figures(0, 57, 1907, 2543, 21, 71),
    "overload, 30 % time out": Figures(0, 0, 1587, 1455, 0, 22),
    "overload, 429": Figures(0, 4, 1941, 1995, 0, 413),
    "short retry, outages": Figures(21, 1, 18, 1954, 0, 12),
    "short retry, overload": Figures(95, 50, 58, 2385, 7, 73),
    "short retry, bad device": Figures(80, 1, 0, 692, 0, 8),
    "bridge sink, over quota": Figures(12, 0, 1732, 390, 0, 1),
    "bridge sink, bad device": Figures(80, 1294, 0, 768, 0, 24),
}
TOLERANCE = 1.2
SLACK = Figures(dead=0, wait_s=5, recovery_s=60, requests=0, overtaken=0, reports=1)
COSTLY = {"slow failures, 3 a minute", "outage, 502 for 30 h", "slow failures, large backlog"}


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.nightly] if name in COSTLY else [])
        for name in SCENARIOS
    ],
)
def test_no_figure_is_clearly_worse_than_recorded(name):
    columns = zip(Figures._fields, measure(SCENARIOS[name]), RECORDED[name], SLACK, strict=True)
    for column, measured, recorded, slack in columns:
        assert measured <= TOLERANCE * recorded + slack, column
