"""Balances the owners of the shards across the hosts of a cluster. Uses no clock or I/O.

The fastest standby takes over a shard, and a host that returns owns nothing, so the load becomes
uneven. Every supervisor therefore watches all shards, and computes the same next move. Only the
host that would receive the shard requests the move.
"""

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from broker_ext.metrics.nodes import NodeState, owner_of


class ShardMove(NamedTuple):
    """A shard, and the node that should own it."""

    shard: int
    node: str


def next_move(shards: Sequence[Sequence[NodeState]]) -> ShardMove | None:
    """Return the next move from the busiest host to the least busy host, or None.

    A move disconnects the shard's clients, so the hosts must differ by at least two shards. Nothing
    moves while a shard has no owner. Shard 0 moves last, because it has the sinks and bridges.

    shards: the nodes of each shard.
    """
    owners = [owner_of(nodes) for nodes in shards]
    if not all(owners):
        return None
    load = Counter(owners)
    moves = [
        ShardMove(shard, one.node)
        for shard, nodes in enumerate(shards)
        for one in nodes
        if one.may_take_over and load[owners[shard]] - load[one.node] >= 2
    ]

    def rank(move: ShardMove) -> tuple[int, int, str, int]:
        return load[move.node], -load[owners[move.shard]], move.node, -move.shard

    return min(moves, key=rank, default=None)


class OwnerPlacement:
    """Decides which shard one host requests.

    node: the host's name in the cluster.
    after_s: how long the host must have been able to take over a shard (``spread_after``). An
        unstable host therefore gets no shards.
    """

    def __init__(self, node: str, after_s: float) -> None:
        self._node = node
        self._after_s = after_s
        self._fit_since_s: dict[int, float] = {}
        self._last: ShardMove | None = None

    def look(self, shards: Sequence[Sequence[NodeState]], now_s: float) -> int | None:
        """Return the shard to request now, or None. Two calls in a row must find the same move.

        shards: the nodes of each shard. A list is empty if the local process does not answer.
        """
        self._fit_since_s = {
            shard: self._fit_since_s.get(shard, now_s)
            for shard, nodes in enumerate(shards)
            if any(one.node == self._node and one.may_take_over for one in nodes)
        }
        move = next_move(shards)
        last, self._last = self._last, move
        if move is None or move != last or move.node != self._node:
            return None
        if now_s - self._fit_since_s[move.shard] < self._after_s:
            return None
        self._last = None
        return move.shard
