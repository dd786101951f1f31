"""The heartbeats by which cluster nodes find the owner and notice its failure.

Each node broadcasts its state a few times a second. Timeouts are counted in the heartbeats that a
node receives from itself. So a node that is cut off or paused does not blame the other nodes.
"""

import logging
from dataclasses import dataclass
from typing import Final

import msgspec

VERSION: Final = 2
"""The version of the cluster protocol: heartbeats, and direct connections between nodes."""

SILENT_HEARTBEATS: Final = 6
"""A standby takes over after this many heartbeats without a sign of life from the owner.

Heartbeats and records both count, and a broker writes every second. An owner that is still alive
then loses its leadership.
"""
GONE_HEARTBEATS: Final = 300
"""How long the other nodes still reckon with a silent node."""
MISSED_HEARTBEATS: Final = 432_000
"""How long operators are told of a node that has died. This is one day."""
NODES_MAX: Final = 100
NAMESAKE_HEARTBEATS: Final = 20

log = logging.getLogger("amqtt_durable.cluster")


type Value = bool | int | float | str | None
type Limits = dict[str, tuple[Value, str]]
"""For each option, the value in force and the node that configured the value."""


class Profile(msgspec.Struct, omit_defaults=True):
    """What the broker of a node adds to its heartbeats.

    certificate: the SHA-256 of the certificate of the node's peer listener.
    options: the options that are not at their defaults.
    limits: the limits in force, if the node is the owner.
    forwarding_trouble: why a standby cannot forward clients.
    """

    certificate: bytes = b""
    options: dict[str, Value] = {}
    listeners: tuple[str, ...] = ()
    limits: Limits = {}
    forwarding_trouble: str = ""


class _Envelope(msgspec.Struct, array_like=True, frozen=True):
    """The fields that every protocol version shares, so that all nodes can see each other.

    node: the name of the node. It is empty in an operator's request to move the sessions.
    mark: a random value that identifies this run of the node.
    applied: the number of the last record that the node's replica has.
    owns: the number of the record that made the node the owner, or 0 for a standby.
    leaves: the node is stopping, so other nodes need not wait for a timeout.
    address: the address of the node's peer listener.
    key: the secret that other nodes must send to that listener.
    heir: the next owner, as requested by an operator and repeated by the departing owner.
    trouble: why the node cannot take over.
    now_ms: the node's broker time.
    version: the protocol version of the remaining fields. Version 1 ended before this field.
    """

    node: str
    mark: bytes
    applied: int
    owns: int = 0
    leaves: bool = False
    address: tuple[str, int] = ("", 0)
    key: bytes = b""
    heir: str = ""
    trouble: str = ""
    now_ms: int = 0
    version: int = 1


class Heartbeat(_Envelope, frozen=True):
    """The state that a node broadcasts.

    serial: a counter that reveals duplicates, because a heartbeat is sent through every server.

    store: the id and generation of the node's replica; "" means that the replica is empty.
    store_format: the format of the replica.
    applies_limits: the operator wants the heir's own limits in force.
    """

    serial: int = 0
    store: str = ""
    store_format: int = 0
    applies_limits: bool = False
    profile: Profile = msgspec.field(default_factory=Profile)


_read_envelope: Final = msgspec.msgpack.Decoder(_Envelope).decode
_read_whole: Final = msgspec.msgpack.Decoder(Heartbeat).decode


def read_heartbeat(said: bytes) -> Heartbeat:
    """Decode a heartbeat, or only its envelope if the protocol version differs.

    Raises msgspec.DecodeError.
    """
    envelope = _read_envelope(said)
    if envelope.version == VERSION:
        return _read_whole(said)
    return Heartbeat(*msgspec.structs.astuple(envelope))


@dataclass(slots=True)
class Node:
    """A node's last heartbeat.

    silent: the age of that heartbeat, counted in the local node's heartbeats.
    """

    heartbeat: Heartbeat
    silent: int = 0


class PeerNodes:
    """The other nodes, as their heartbeats tell. Time is counted in this node's heartbeats.

    name: the name of this node.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._nodes: dict[str, Node] = {}
        self._serials: dict[bytes, int] = {}
        self._namesakes = 0
        """Counts heartbeats that have this node's name, but come from another process."""

    def is_new(self, heartbeat: Heartbeat) -> bool:
        """Whether a heartbeat is neither a repetition nor overtaken by a later one."""
        if not heartbeat.serial:
            return True
        last = self._serials.pop(heartbeat.mark, 0)
        self._serials[heartbeat.mark] = max(last, heartbeat.serial)
        if len(self._serials) > NODES_MAX:
            del self._serials[next(iter(self._serials))]
        return heartbeat.serial > last

    def age(self) -> None:
        """Advance the time by one heartbeat. Called when this node receives its own heartbeat."""
        for node in self._nodes.values():
            node.silent += 1

    def hear(self, heartbeat: Heartbeat) -> None:
        """Record a heartbeat from another node, or from another run of this node."""
        if heartbeat.node == self._name:
            self._namesakes += 1
            if self._namesakes == NAMESAKE_HEARTBEATS:
                log.error("another node is called %r, too: each needs its own name", self._name)
        if heartbeat.node in self._nodes or len(self._nodes) < NODES_MAX:
            self._nodes[heartbeat.node] = Node(heartbeat)

    def near(self) -> list[Node]:
        """Return the nodes with a recent heartbeat, except nodes that stopped without trouble."""
        return [
            node
            for name, node in self._nodes.items()
            if name != self._name
            and node.silent < GONE_HEARTBEATS
            and (node.heartbeat.trouble or not node.heartbeat.leaves)
        ]

    def missed(self) -> list[Node]:
        """Return the nodes that ended without a normal stop, and that ``near`` no longer lists."""
        return [
            node
            for name, node in self._nodes.items()
            if name != self._name
            and GONE_HEARTBEATS <= node.silent < MISSED_HEARTBEATS
            and not node.heartbeat.leaves
        ]

    def owner(self) -> Heartbeat | None:
        """Return the owner's last heartbeat, or None if no owner is sending heartbeats."""
        owners = [
            node.heartbeat
            for node in self._nodes.values()
            if node.heartbeat.owns and not node.heartbeat.leaves and node.silent < SILENT_HEARTBEATS
        ]
        return max(owners, key=lambda heartbeat: heartbeat.owns, default=None)
