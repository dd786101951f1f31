"""The cluster that a broker belongs to: its nodes, the servers of its log, and who owns the
sessions. Every node answers, also one that owns nothing."""

from __future__ import annotations

from contextlib import suppress
from typing import Literal, TypedDict, cast

from broker_ext.admin.errors import OperationRefused
from broker_ext.broker import Broker
from broker_ext.metrics.nodes import Cluster, ServerState, owner_of
from storage.api.errors import StoreUnavailable


class NodeRow(TypedDict):
    """A node. behind: log records that it has not applied. trouble: why it cannot take over or, as
    the owner, write. forwarding_trouble: why it cannot forward clients to the owner. differences:
    its options that are not those in force."""

    node: str
    role: Literal["owner", "standby", "away"]
    behind: int
    address: str
    trouble: str
    forwarding_trouble: str
    differences: tuple[str, ...]


class ServerRow(TypedDict):
    """A NATS server. state: leader, current, behind or away."""

    name: str
    state: str


class ClusterStatus(TypedDict):
    """node: the one that answers. owner: the one that has the sessions, "" = none. servers: empty
    if NATS does not answer."""

    node: str
    owner: str
    nodes: list[NodeRow]
    servers: list[ServerRow]


class Moved(TypedDict):
    """owner: the node that had the sessions when the move was requested."""

    owner: str


async def cluster(broker: Broker) -> ClusterStatus:
    """The nodes of the cluster, and the NATS servers that keep its log."""
    known = _cluster_of(broker)
    nodes = known.nodes()
    return {
        "node": known.name,
        "owner": owner_of(nodes),
        "nodes": [cast("NodeRow", one._asdict()) for one in nodes],
        "servers": [ServerRow(name=name, state=state) for name, state in await servers_of(known)],
    }


async def cluster_move(broker: Broker, *, node: str, apply_limits: bool = False) -> Moved:
    """Have another node own the sessions.

    The owner closes its connections gracefully and restarts as a standby. apply_limits: put the
    limits of that node in force even where they are stricter, which may delete messages.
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


async def servers_of(known: Cluster) -> list[ServerState]:
    """The servers of the log; [] = they do not answer."""
    with suppress(StoreUnavailable):
        return await known.servers()
    return []


def _cluster_of(broker: Broker) -> Cluster:
    if broker.cluster is None:
        raise OperationRefused(409, "the broker belongs to no cluster")
    return broker.cluster
