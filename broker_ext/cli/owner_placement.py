"""Balances the ownership of shards among the hosts of a cluster.

After a failover, one host may own too many shards. Each supervisor therefore polls the cluster
state of its shards, and takes over a shard from a busier host when
``broker_ext.shards.hosting.owner_placement`` says so.
"""

import asyncio
import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from broker_ext.admin.client import call
from broker_ext.admin.errors import CannotOperate
from broker_ext.config.cluster import ClusterSettings
from broker_ext.metrics.nodes import NodeState
from broker_ext.shards.hosting.owner_placement import OwnerPlacement

POLL_S: Final = 2.0
"""The poll interval. It is longer than a move, so two equal results rule out a move in progress."""
ANSWER_S: Final = 2.0

log = logging.getLogger("amqtt_durable.supervisor")


async def spread_owners(cluster: ClusterSettings, directories: Sequence[Path]) -> None:
    """Poll the shards' owners and request moves to this host, until the task is cancelled.

    directories: The data directories of this host's shards.
    """
    placement = OwnerPlacement(cluster.name, cluster.spread_after)
    while True:
        await asyncio.sleep(POLL_S)
        shards = await asyncio.gather(*(asyncio.to_thread(_nodes, one) for one in directories))
        shard = placement.look(shards, asyncio.get_running_loop().time())
        if shard is None:
            continue
        log.info("this host asks for shard %d, to spread the owners", shard)
        try:
            await asyncio.to_thread(
                call, directories[shard], "cluster_move", timeout_s=ANSWER_S, node=cluster.name
            )
        except CannotOperate as error:
            log.warning("shard %d stays where it is: %s", shard, error)


def _nodes(directory: Path) -> list[NodeState]:
    try:
        found = call(directory, "cluster", timeout_s=ANSWER_S)
    except CannotOperate:
        return []
    return [
        NodeState(one["node"], one["role"], one["behind"], one["address"], one["trouble"])
        for one in found["nodes"]
    ]
