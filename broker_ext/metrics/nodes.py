"""The nodes of a cluster, as an operator sees them, and what changes among them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final, Literal, NamedTuple, Protocol

BEHIND_MAX: Final = 10_000
"""Records that a node may lack: a busy owner writes so many in some ten seconds."""


class NodeState(NamedTuple):
    """A node. role: an ``away`` one is silent. behind: records that it has not applied. address:
    where it takes the clients of other nodes. trouble: why it cannot take over or, as the owner,
    cannot write; "" = it can. forwarding_trouble: why a standby cannot forward its clients.
    differences: its options that are not those in force on the owner."""

    node: str
    role: Literal["owner", "standby", "away"]
    behind: int
    address: str
    trouble: str
    forwarding_trouble: str = ""
    differences: tuple[str, ...] = ()

    @property
    def may_take_over(self) -> bool:
        """Whether it can own the sessions at once if their owner dies."""
        return self.role == "standby" and not self.trouble and self.behind <= BEHIND_MAX


class ServerState(NamedTuple):
    """A NATS server that keeps the log. state: leader, current, behind or away."""

    name: str
    state: str


class Cluster(Protocol):
    """What a broker knows of its cluster. name: of this node."""

    name: str

    @property
    def trouble(self) -> str:
        """Why this node cannot serve clients, or could not take over; "" = it can."""
        ...

    def nodes(self) -> list[NodeState]:
        """This node and the others, by name."""
        ...

    async def servers(self) -> list[ServerState]:
        """The servers of the log. Raises StoreUnavailable."""
        ...

    async def move(self, node: str, *, apply_limits: bool = False) -> None:
        """Have another node own the sessions, perhaps with its stricter limits.

        Raises StoreUnavailable."""
        ...


def owner_of(nodes: Sequence[NodeState]) -> str:
    """The node that owns the sessions; "" = none does."""
    return next((one.node for one in nodes if one.role == "owner"), "")


def changes(
    before: Sequence[NodeState], now: Sequence[NodeState]
) -> Iterator[tuple[str, dict[str, Any]]]:
    """Kind and details of each event between two looks."""
    owner = owner_of(now)
    if owner and owner != owner_of(before):
        yield "owner", {"node": owner}
    were = {one.node: one for one in before if one.role != "away"}
    are = {one.node: one for one in now if one.role != "away"}
    for name in are.keys() - were.keys():
        yield "node_came", {"node": name}
    for name in were.keys() - are.keys():
        yield "node_left", {"node": name}
    for name, node in are.items():
        was = were.get(name)
        if node.trouble and (was is None or was.trouble != node.trouble):
            yield "node_unfit", {"node": name, "why": node.trouble}
        elif node.behind > BEHIND_MAX and (was is None or was.behind <= BEHIND_MAX):
            yield "node_unfit", {"node": name, "why": f"it is {node.behind} records behind"}
