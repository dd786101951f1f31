"""The cluster's interface for the admin API, and the events that changes of nodes cause."""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any, Final, Literal, NamedTuple, Protocol

BEHIND_MAX: Final = 10_000
"""The most log records that a standby may lag and still count as ready to take over. A busy owner
writes this many records in about ten seconds.
"""

type Answerer = Callable[[bytes], Awaitable[bytes]]
"""Handles another node's request on the owner. Raises ConnectionError for a malformed request."""


class OwnerUnreachable(Exception):
    """The owner has not answered a request.

    was_asked: Whether the request may have reached the owner.
    """

    def __init__(self, *, was_asked: bool) -> None:
        super().__init__("the owner has not answered")
        self.was_asked = was_asked


class NodeState(NamedTuple):
    """A node of the cluster.

    role: A node is ``away`` (offline) while it sends no heartbeats.
    behind: The number of log records that the node has not applied.
    address: Where the node accepts clients that other nodes forward.
    trouble: Why the node cannot take over or, as the owner, cannot write; "" if it can.
    forwarding_trouble: Why a standby cannot forward its clients.
    differences: The node's options that differ from those in force on the owner.
    """

    node: str
    role: Literal["owner", "standby", "away"]
    behind: int
    address: str
    trouble: str
    forwarding_trouble: str = ""
    differences: tuple[str, ...] = ()

    @property
    def may_take_over(self) -> bool:
        """Whether the node can take over at once if the owner dies."""
        return self.role == "standby" and not self.trouble and self.behind <= BEHIND_MAX


class ServerState(NamedTuple):
    """A NATS server that stores the log.

    state: One of leader, current, behind and away (offline).
    """

    name: str
    state: str


class Cluster(Protocol):
    """What a broker knows of its cluster.

    name: The name of this node.
    answerer: Handles the requests of other nodes while this node is the owner. Set it before the
        node takes over.
    """

    name: str
    answerer: Answerer | None

    @property
    def trouble(self) -> str:
        """Why this node cannot serve clients or could not take over; "" if it can."""
        ...

    def nodes(self) -> list[NodeState]:
        """Return the states of all nodes, including this node, sorted by name."""
        ...

    async def servers(self) -> list[ServerState]:
        """Return the states of the NATS servers that store the log. Raises StoreUnavailable."""
        ...

    async def move(self, node: str, *, apply_limits: bool = False) -> None:
        """Move the sessions to another node.

        apply_limits: Whether the limits of that node apply even where they are stricter.
        Raises StoreUnavailable.
        """
        ...

    async def catch_up(self) -> int:
        """Wait until this node has stored the log up to its end, and return that record's number.

        The caller must set a timeout.
        """
        ...

    async def ask_owner(self, question: bytes) -> bytes:
        """Send a request to the owner, and return the response. Raises OwnerUnreachable."""
        ...


def owner_of(nodes: Sequence[NodeState]) -> str:
    """Return the node that owns the sessions, or "" if none does."""
    return next((one.node for one in nodes if one.role == "owner"), "")


def changes(
    before: Sequence[NodeState], now: Sequence[NodeState]
) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the kind and the details of each event between two states of the cluster."""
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
