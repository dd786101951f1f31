"""A bridge maps topic prefixes as mosquitto.conf(5) describes, and merges overlapping filters."""

from itertools import combinations, product

import pytest

from broker_ext.bridges.topics import TopicMap, covering
from storage.topics.filters import matches
from tests.broker_ext.bridges.steps import bridged


def topic_map(*patterns):
    keys = "pattern", "direction", "local_prefix", "remote_prefix"
    return TopicMap(bridged(1, *(dict(zip(keys, one, strict=True)) for one in patterns))[0])


@pytest.mark.parametrize(
    ("pattern", "local_prefix", "remote_prefix", "local", "remote"),
    [
        ("a/#", "", "", b"a/b", b"a/b"),
        ("#", "L/", "R/", b"L/a", b"R/a"),
        ("+/x", "L/", "", b"L/a/x", b"a/x"),
        ("#", "", "$aws/things/7/", b"shadow/get", b"$aws/things/7/shadow/get"),
        ("", "here", "there/too", b"here", b"there/too"),
        ("ic/+", "top", "mag", b"topic/1", b"magic/1"),
        ("#", "L/", "R/", b"L", b"R"),
    ],
)
def test_a_topic_is_mapped_there_and_back(pattern, local_prefix, remote_prefix, local, remote):
    topics = topic_map((pattern, "both", local_prefix, remote_prefix))
    assert topics.to_remote(local) == remote
    assert topics.to_local(remote) == local


def test_the_first_matching_pattern_of_the_direction_applies():
    topics = topic_map(("a", "in", "", "0/"), ("a", "out", "", "1/"), ("#", "out", "", "2/"))
    assert [topics.to_remote(name) for name in (b"a", b"b")] == [b"1/a", b"2/b"]
    assert topics.to_local(b"1/a") is None


@pytest.mark.parametrize("remote", [b"R/$SYS/broker/uptime", b"R/", b"R"])
def test_removing_a_prefix_makes_no_reserved_or_empty_topic(remote):
    assert topic_map(("#", "in", "", "R/")).to_local(remote) is None


def test_only_bridged_reserved_topics_are_open_to_clients():
    topics = topic_map(("$aws/+", "out", "", ""), ("$SYS/#", "out", "", ""), ("$in", "in", "", ""))
    names = b"$aws/a", b"$aws/a/b", b"$SYS/broker/uptime", b"$in"
    assert [topics.opens(name) for name in names] == [True, False, False, False]


def test_covering_filters_match_each_topic_of_qos_2_once():
    def names(*levels):
        return [b"/".join(one) for depth in (1, 2) for one in product(levels, repeat=depth)]

    filters = [b"#", *names(b"a", b"$b", b"+"), b"a/#", b"+/#", b"+/a/#"]
    topics = [*names(b"a", b"$b", b"c"), b"a/a/a", b"c/a/c"]
    for own in combinations(filters, 3):
        merged = covering(dict.fromkeys(own, 2))
        for topic in topics:
            if any(matches(name, topic) for name in own):
                assert sum(matches(name, topic) for name in merged) == 1, (own, topic)


def test_below_qos_2_merging_widens_no_filter_and_raises_no_qos():
    own = {b"#": 0, b"a/#": 1, b"+/b": 1}
    assert covering(own | {b"a/c": 0}) == own
