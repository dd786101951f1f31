"""A stand-in for the cluster that the admin API reports on."""

from broker_ext.metrics.nodes import NodeState, ServerState

OWNER = NodeState("site-1", "owner", 0, "10.0.0.1:7000", "")
STANDBY = NodeState("site-2", "standby", 7, "10.0.0.2:7000", "")


class FakeCluster:
    """A fake of broker_ext.metrics.nodes.Cluster. By default, this node is the owner."""

    def __init__(self, *nodes: NodeState) -> None:
        self.name = "site-1"
        self.known = list(nodes or (OWNER, STANDBY))
        self.moved = ""
        self.trouble = ""

    def nodes(self) -> list[NodeState]:
        return self.known

    async def servers(self) -> list[ServerState]:
        return [ServerState("nats-0", "leader"), ServerState("nats-2", "away")]

    async def move(self, node: str, *, apply_limits: bool = False) -> None:
        self.moved, self.applies_limits = node, apply_limits
