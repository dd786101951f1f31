"""The oracle accepts what a follower may see, and reports each kind of violation.

No broker runs. In each scenario, a follower has started at position 0, and the messages a, b and c
were then acknowledged. Each further step names a method of ``Scenario`` and its arguments.
"""

import pytest

from broker_ext.wire import (
    Connack,
    Connect,
    Properties,
    Property,
    Puback,
    Publish,
    Suback,
    Subscribe,
    SubscribeFilter,
)
from tests.simulation.facts import Denied, Facts, Got, Noted, Restored, Sent, Up
from tests.simulation.oracle import find_violations

PUBLISHER = 0


def properties(told):
    pairs = [(Property.USER_PROPERTY, (name.encode(), told[name].encode())) for name in told]
    return Properties(((Property.SUBSCRIPTION_IDENTIFIER, 1), *pairs))


class Scenario:
    def __init__(self):
        self.now, self.link = 1.0, PUBLISHER
        self.facts = Facts(lambda: self.now)
        self.facts.add(Up, {"history_filters": ["t"], "retain_for": 60})
        self._connect(b"publisher")
        self.start("0")
        self.grant("0")
        for key in (b"a", b"b", b"c"):
            self.facts.add(Sent, PUBLISHER, Publish(2, b"t", 1, key, None))
            self.facts.add(Got, PUBLISHER, Puback(1))

    def _connect(self, client):
        self.facts.add(Sent, self.link, Connect(5, client, True))
        self.facts.add(Got, self.link, Connack(False, 0))

    def _subscribe(self, start):
        self.link += 1
        self._connect(b"follower")
        filters = (SubscribeFilter(b"t", 1),)
        self.facts.add(Sent, self.link, Subscribe(1, filters, properties(start)))

    def start(self, previous):
        self._subscribe({"previous-count": previous})

    def resume(self, offset):
        self._subscribe({"resume-generation": "g", "resume-position": offset})

    def grant(self, offset):
        told = properties({"generation": "g", "position": offset})
        self.facts.add(Got, self.link, Suback(1, b"\x01", told))

    def refuse(self, code, reason, floor="0"):
        told = properties({"resume": f"{code} {reason}", "floor": floor})
        self.facts.add(Got, self.link, Suback(1, b"\x83", told))

    def get(self, *deliveries):
        for key, offset in deliveries:
            told = properties({"generation": "g", "position": offset})
            self.facts.add(Got, self.link, Publish(2, b"t", 1, key.encode(), told))
            self.facts.add(Sent, self.link, Puback(1))

    def wait(self, seconds):
        self.now += float(seconds)
        self.facts.add(Noted, "time has passed")

    def deny(self):
        self.facts.add(Denied, (("follower", "t"),))

    def restore(self):
        self.facts.add(Restored, 0.0)


@pytest.mark.parametrize(
    ("steps", "rules"),
    [
        ("get a1 b2 c3; wait 5", ""),
        ("get a1 b2; resume 1; grant 1; get b2 c3", ""),
        ("get a1 c3", "skipped"),
        ("get a1 b2; wait 5", "skipped"),
        ("get a1; deny; wait 5", ""),
        ("get a1; resume 1; grant 2; get c3", "skipped"),
        ("start 2; grant 1; get b2 c3", ""),
        ("start 2; grant 2; get c3", "skipped"),
        ("get a1 b2 c3; wait 60; start 3; grant 0; get a1 c3", ""),
        ("get a1 b2 c3; wait 60; resume 0; grant 0; get a1 c3", "skipped"),
        ("start 1; grant 1; get b2 c3", "false-position"),
        ("get a1 a1", "false-position"),
        ("get a1 a2", "twice"),
        ("get b1 a2", "out-of-order"),
        ("restore; resume 0; refuse 409 generation-changed", ""),
        ("restore; resume 0; grant 0", "untold"),
        ("resume 0; refuse 409 generation-changed", "false-409"),
        ("get a1; resume 1; refuse 409 position-ahead", "false-409"),
        ("get a1 b2 c3; wait 60; resume 1; refuse 410 history-pruned 3", ""),
        ("get a1 b2 c3; wait 50; resume 1; refuse 410 history-pruned 3", "false-410"),
        ("get a1 b2 c3; wait 60; resume 3; refuse 410 history-pruned 4", "false-410"),
    ],
)
def test_the_oracle_reports_a_gap_or_a_false_answer_to_a_follower(steps, rules):
    scenario = Scenario()
    for verb, *arguments in map(str.split, steps.split(";")):
        getattr(scenario, verb)(*arguments)
    assert {one.rule for one in find_violations(scenario.facts)} == set(rules.split())
