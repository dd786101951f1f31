"""The oracle finds a webhook's lost messages, and its repeated QoS 0 messages. No broker runs."""

import pytest

from broker_ext.wire import Connack, Connect, Pingreq, Pingresp, Puback, Publish
from tests.simulation.facts import Ended, Facts, Got, Posted, Sent, Up
from tests.simulation.oracle import find_violations

LINK = 0


def broken_rules(options, post_s):
    """Ten messages are acknowledged together, and the endpoint never gets the last one."""
    now = 0.0
    facts = Facts(lambda: now)
    facts.add(Up, {"sinks": {"hook": {"filters": ["t"]}}, **options})
    facts.add(Sent, LINK, Connect(4, b"publisher", True))
    facts.add(Got, LINK, Connack(False, 0))
    for number in range(1, 11):
        facts.add(Sent, LINK, Publish(2, b"t", number, b"m%d" % number))
        facts.add(Got, LINK, Puback(number))
    for number in range(1, 10):
        now += post_s
        facts.add(Posted, b"m%d" % number, "accepted")
    now += 30
    facts.add(Ended)
    return [finding.rule for finding in find_violations(facts)]


@pytest.mark.parametrize(
    ("options", "post_s", "rules"),
    [({"max_age": 5}, 1, []), ({"max_age": 5}, 0.1, ["lost"]), ({}, 1, ["lost"])],
)
def test_a_missing_message_is_lost_unless_the_backlog_outlasts_max_age(options, post_s, rules):
    assert broken_rules(options, post_s) == rules


@pytest.mark.parametrize(
    ("options", "posts", "rules"),
    [
        ({}, 1, []),
        ({}, 0, ["lost"]),
        ({}, 2, ["duplicate"]),
        ({"qos0": True}, 2, []),
        ({"qos0": False}, 0, []),
        ({"qos0": False}, 1, ["duplicate"]),
    ],
)
def test_qos_0_is_posted_once_by_default(options, posts, rules):
    now = 0.0
    facts = Facts(lambda: now)
    facts.add(Up, {"sinks": {"hook": {"filters": ["t"], **options}}})
    now = 30.0
    facts.add(Sent, LINK, Connect(4, b"publisher", True))
    facts.add(Got, LINK, Connack(False, 0))
    facts.add(Sent, LINK, Publish(0, b"t", 0, b"m1"))
    facts.add(Sent, LINK, Pingreq())
    facts.add(Got, LINK, Pingresp())
    for _ in range(posts):
        facts.add(Posted, b"m1", "accepted")
    now += 30
    facts.add(Ended)
    assert [finding.rule for finding in find_violations(facts)] == rules


@pytest.mark.parametrize(
    ("posts", "rules"),
    [
        ([b"m1", b"m2"], []),
        ([b"m2", b"m1", b"m2"], []),
        ([b"m2", b"m1"], ["out-of-order"]),
        ([b"m1", b"m2", b"m2"], ["duplicate"]),
    ],
)
def test_the_newest_state_is_repeated_after_an_older_one_and_only_then(posts, rules):
    now = 0.0
    facts = Facts(lambda: now)
    facts.add(Up, {"sinks": {"hook": {"filters": ["t"]}}})
    now = 30.0
    facts.add(Sent, LINK, Connect(4, b"publisher", True))
    facts.add(Got, LINK, Connack(False, 0))
    facts.add(Sent, LINK, Publish(3, b"t", 1, b"m1"))
    facts.add(Got, LINK, Puback(1))
    now += 0.1
    facts.add(Sent, LINK, Publish(1, b"t", 0, b"m2"))
    facts.add(Sent, LINK, Pingreq())
    facts.add(Got, LINK, Pingresp())
    for key in posts:
        now += 0.1
        facts.add(Posted, key, "accepted")
    now += 30
    facts.add(Ended)
    assert [finding.rule for finding in find_violations(facts)] == rules


@pytest.mark.parametrize(
    ("retain", "first", "rules"),
    [(1, "failed", []), (1, "rejected", ["duplicate"]), (0, "failed", ["duplicate"])],
)
def test_only_retained_qos_0_is_retried_after_a_failure(retain, first, rules):
    now = 0.0
    facts = Facts(lambda: now)
    facts.add(Up, {"sinks": {"hook": {"filters": ["t"]}}})
    now = 30.0
    facts.add(Sent, LINK, Connect(4, b"publisher", True))
    facts.add(Got, LINK, Connack(False, 0))
    facts.add(Sent, LINK, Publish(retain, b"t", 0, b"m1"))
    for outcome in first, "accepted":
        now += 5
        facts.add(Posted, b"m1", outcome)
    now += 30
    facts.add(Ended)
    assert [finding.rule for finding in find_violations(facts)] == rules
