"""No bad day of a login check becomes clearly worse. ``scenarios.py`` prints the figures."""

import pytest

from tests.broker_ext.access.scenarios import SCENARIOS
from tests.broker_ext.access.virtual_time import Figures, measure

pytestmark = pytest.mark.campaign

RECORDED = {
    # left_out, median_s, longest_s, calls, concurrent
    "quick check": Figures(0, 0.1, 0.1, 100, 11),
    "distant server": Figures(0, 1.5, 1.6, 100, 100),
    "distant server, def": Figures(0, 9.7, 30.4, 116, 10),
    "overload": Figures(0, 88.5, 127.3, 425, 197),
    "overload, def": Figures(0, 35.6, 70.6, 238, 8),
    "overload, 4 slow workers": Figures(0, 99.4, 142.7, 448, 200),
    "overload, uneven checks": Figures(0, 59.5, 86.7, 415, 198),
    "overload, check times out": Figures(0, 101.5, 148.2, 494, 197),
    "overload, 1,000 devices": Figures(0, 105.0, 151.0, 1999, 988),
    "overload, one user": Figures(0, 88.5, 127.3, 425, 197),
    "overload, one user, random ids": Figures(0, 88.5, 127.3, 425, 197),
    "overload, random users": Figures(0, 88.5, 127.3, 425, 197),
    "overload and a bad device": Figures(0, 89.4, 134.8, 423, 198),
    "bad device": Figures(0, 0.0, 0.1, 100, 3),
    "bad device, distant server": Figures(0, 1.5, 1.6, 100, 100),
    "bad device, uneven checks": Figures(0, 2.2, 4.0, 100, 97),
    "bad device, def": Figures(0, 0.0, 0.1, 100, 3),
    "bad device, one user": Figures(0, 1.5, 1.6, 100, 100),
    "3 bad devices, one user": Figures(0, 20.2, 51.4, 128, 51),
    "10 time out": Figures(0, 0.1, 0.1, 100, 31),
    "10 hang": Figures(0, 0.1, 0.1, 100, 251),
    "10 hang, def": Figures(0, 0.0, 0.5, 100, 242),
    "10 hang, def, first seconds": Figures(0, 0.3, 0.5, 10, 11),
    "10 hang, def, after a lull": Figures(0, 0.1, 0.1, 5, 38),
    "outage, quick errors": Figures(0, 1.1, 2.8, 3116, 6),
    "outage, timeouts": Figures(0, 1.5, 3.5, 211, 100),
    "outage, timeouts, def": Figures(0, 0.9, 3.2, 138, 16),
    "outage, distant server": Figures(0, 10.1, 11.7, 211, 100),
    "outage, uneven checks": Figures(0, 20.4, 26.2, 217, 100),
    "outage, calls hang": Figures(0, 1.9, 12.5, 635, 540),
    "outage, calls hang, def": Figures(0, 5.6, 11.5, 127, 35),
    "outage, then overload": Figures(0, 31.4, 69.2, 438, 200),
}
TOLERANCE = 1.2
SLACK = Figures(left_out=0, median_s=0.2, longest_s=0.2, calls=0, concurrent=0)


@pytest.mark.parametrize("name", SCENARIOS)
def test_no_figure_is_clearly_worse_than_recorded(name):
    columns = zip(Figures._fields, measure(SCENARIOS[name]), RECORDED[name], SLACK, strict=True)
    for column, measured, recorded, slack in columns:
        assert measured <= TOLERANCE * recorded + slack, column
