"""Operations on the cluster: its nodes, its NATS servers, and the owner of the sessions.

Every node answers these operations itself, even a standby.
"""

import asyncio
from contextlib import suppress
from typing import Literal, NotRequired, TypedDict, cast

from broker_ext.admin.errors import OperationRefused
from broker_ext.admin.responses import Partial
from broker_ext.admin.shards import CATCH_UP_S
from broker_ext.broker import Broker
from broker_ext.metrics.nodes import Cluster, ServerState, owner_of
from storage.api.errors import StoreUnavailable


class NodeRow(TypedDict):
    """A node of the cluster.

    behind: The number of log records that the node has not applied.
    trouble: Why the node cannot take over or, as the owner, cannot write.
    forwarding_trouble: Why the node cannot forward clients to the owner.
    differences: The node's options that differ from those in force.
    shard: The shard that the row describes. With shards, a node has one row per shard.
    """

    node: str
    role: Literal["owner", "standby", "away"]
    behind: int
    address: str
    trouble: str
    forwarding_trouble: str
    differences: tuple[str, ...]
    shard: NotRequired[int]


class ServerRow(TypedDict):
    """A NATS server.

    state: One of leader, current, behind and away (offline).
    """

    name: str
    state: str


class ClusterStatus(Partial):
    """The state of the cluster.

    node: The node that answers.
    owner: The node that owns the sessions, or "" if none does. With shards it lists the owners,
        and is "" if a shard has none.
    servers: The NATS servers. The list is empty if NATS does not answer.
    """

    node: str
    owner: str
    nodes: list[NodeRow]
    servers: list[ServerRow]


class Moved(TypedDict):
    """A move was requested.

    owner: The node that owned the sessions at the time of the request.
    """

    owner: str


async def cluster(broker: Broker) -> ClusterStatus:
    """List the nodes of the cluster, and the NATS servers that keep its log."""
    known = _cluster_of(broker)
    nodes = known.nodes()
    return {
        "node": known.name,
        "owner": owner_of(nodes),
        "nodes": [cast("NodeRow", one._asdict()) for one in nodes],
        "servers": [ServerRow(name=name, state=state) for name, state in await servers_of(known)],
    }


async def cluster_move(broker: Broker, *, node: str, apply_limits: bool = False) -> Moved:
    """Move the sessions to another node.

    The owner closes its connections gracefully and restarts as a standby.

    apply_limits: Put the limits of the new owner in force even where they are stricter. This may
        delete messages.
    """
    known = _cluster_of(broker)
    nodes = known.nodes()
    chosen = next((one for one in nodes if one.node == node), None)
    if chosen is None:
        names = ", ".join(one.node for one in nodes)
        raise OperationRefused(404, f"there is no node {node[:100]!r}; there are {names}")
    if chosen.role != "owner":
        if not chosen.may_take_over:
            why = chosen.trouble or f"it is {chosen.role}, and {chosen.behind} records behind"
            raise OperationRefused(409, f"node {node} cannot take over now: {why}")
        await known.move(node, apply_limits=apply_limits)
    elif apply_limits:
        raise OperationRefused(
            409, f"node {node} is the owner, and limits change only at a takeover"
        )
    return {"owner": owner_of(nodes)}


async def cluster_catch_up(broker: Broker) -> int:
    """Wait until this node has stored everything that was acknowledged, as a backup needs.

    Returns the number of the log record that a complete copy of the store contains.
    """
    known = _cluster_of(broker)
    try:
        async with asyncio.timeout(CATCH_UP_S):
            return await known.catch_up()
    except TimeoutError:
        reason = f"this node has not caught up with the log within {CATCH_UP_S:g} s"
        if known.trouble:
            reason += f" ({known.trouble})"
        raise OperationRefused(503, reason) from None


async def servers_of(known: Cluster) -> list[ServerState]:
    """Return the NATS servers of the log, or [] if they do not answer."""
    with suppress(StoreUnavailable):
        return await known.servers()
    return []


def _cluster_of(broker: Broker) -> Cluster:
    if broker.cluster is None:
        raise OperationRefused(409, "the broker is not part of a cluster")
    return broker.cluster
