"""How the owners of shards are balanced over the hosts of a cluster.

With several hosts, each shard is a cluster of its own: one host runs the shard's owner, and the
other hosts run standbys. A move hands one shard's sessions to another host.
"""

from collections import Counter
from itertools import product

import pytest

from broker_ext.metrics.nodes import NodeState
from broker_ext.shards.hosting.owner_placement import OwnerPlacement, ShardMove, next_move

pytestmark = pytest.mark.thorough


def cluster(owners, hosts="abc", troubled=""):
    """Return the nodes of each shard. ``owners`` has one letter per shard: the owner's host."""
    return [
        [
            NodeState(
                host,
                "owner" if host == owner else "standby",
                0,
                "",
                "its disk is full" if host in troubled else "",
            )
            for host in hosts
        ]
        for owner in owners
    ]


def test_every_distribution_is_evened_out_with_the_fewest_moves():
    for first in product("abc", repeat=6):
        owners, moves = list(first), 0
        while move := next_move(cluster(owners)):
            owners[move.shard] = move.node
            moves += 1
        assert Counter(owners) == {"a": 2, "b": 2, "c": 2}
        assert moves == sum(max(first.count(host) - 2, 0) for host in "abc")
        assert owners[0] == first[0]


def test_a_difference_of_one_shard_moves_nothing():
    assert next_move(cluster("aabc")) is None


def test_a_host_that_cannot_take_over_gets_nothing():
    assert next_move(cluster("aaaa", troubled="b")) == ShardMove(3, "c")
    assert next_move(cluster("aacc", troubled="b")) is None


def test_nothing_moves_while_a_shard_has_no_owner():
    assert next_move(cluster("aaa-")) is None
    assert next_move([*cluster("aaa"), []]) is None


def test_only_the_receiving_host_requests_a_move_after_staying_healthy_for_the_delay():
    b, c = OwnerPlacement("b", 30), OwnerPlacement("c", 30)
    fit, unfit = cluster("aaa"), cluster("aaa", troubled="bc")
    looks = [(0, fit), (20, unfit), (22, fit), (40, fit), (52, fit), (53, fit)]
    assert [b.look(seen, now_s) for now_s, seen in looks] == [None, None, None, None, 2, None]
    assert [c.look(seen, now_s) for now_s, seen in looks] == [None] * 6
    assert [c.look(cluster("aab"), now_s) for now_s in (54, 56)] == [None, 1]
