"""Prefixes, as mosquitto.conf(5) describes them."""

import pytest

from broker_ext.bridges.topics import TopicMap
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


def test_the_first_pattern_of_the_direction_maps():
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
