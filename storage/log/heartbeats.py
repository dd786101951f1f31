"""What the nodes of a cluster say to each other, a few times a second."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import Final, TypeAlias

import msgspec

VERSION: Final = 2
"""Of heartbeats, and of everything that nodes send to each other directly."""

SILENT_HEARTBEATS: Final = 6
"""An owner that was not heard for so long, and wrote nothing, is taken to be gone. If it is not, it
has lost its leadership. A broker writes something every second."""
GONE_HEARTBEATS: Final = 300
"""How long a node that is silent is remembered."""
RESTART_HEARTBEATS: Final = 50
"""How long a node may be silent while its supervisor restarts it after a crash."""
NODES_MAX: Final = 100
NAMESAKE_HEARTBEATS: Final = 20

log = logging.getLogger("amqtt_durable.cluster")


Value: TypeAlias = bool | int | float | str | None
Limits: TypeAlias = dict[str, tuple[Value, str]]
"""Option -> the value in force, and the node whose configuration it comes from."""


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
    """The part of a heartbeat that never changes, so that nodes of any versions see each other.

    node: the name of the node; "" means an operator.
    mark: a random value for this run of the node.
    applied: the number of the last record that the node's replica has.
    owns: the number of the record that made the node the owner; 0 means that it is a standby.
    leaves: the node stops, so nobody needs to wait for its silence.
    address: the address of the node's peer listener.
    key: what other nodes have to show at that listener.
    heir: the next owner. An operator names it first, and then the owner that leaves.
    trouble: why the node cannot take over.
    now_ms: the node's broker time.
    version: the version of what follows. Version 1 ended before this field.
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
    """What a node says of itself, a few times a second.

    serial: counts the heartbeats of a run, since each arrives through every server.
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
    """Read a heartbeat; of another version, only its envelope. Raises msgspec.DecodeError."""
    envelope = _read_envelope(said)
    if envelope.version == VERSION:
        return _read_whole(said)
    return Heartbeat(*msgspec.structs.astuple(envelope))


@dataclass(slots=True)
class Node:
    """A node as it was heard last.

    silent: how many heartbeats this node has sent since then.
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
        """Heartbeats of other runs of this node, or of another node with its name."""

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
        """This node has heard itself."""
        for node in self._nodes.values():
            node.silent += 1

    def hear(self, heartbeat: Heartbeat) -> None:
        """Another node, or another run of this one, says something."""
        if heartbeat.node == self._name:
            self._namesakes += 1
            if self._namesakes == NAMESAKE_HEARTBEATS:
                log.error("another node is called %r, too: each needs its own name", self._name)
        if heartbeat.node in self._nodes or len(self._nodes) < NODES_MAX:
            self._nodes[heartbeat.node] = Node(heartbeat)

    def near(self) -> list[Node]:
        """Those that are there, were a moment ago, or have left in trouble."""
        return [
            node
            for name, node in self._nodes.items()
            if name != self._name
            and node.silent < GONE_HEARTBEATS
            and (node.heartbeat.trouble or not node.heartbeat.leaves)
        ]

    def older_than(self, store_format: int) -> list[str]:
        """Return the names of the running or restarting nodes that have an older store format."""
        return sorted(
            node.heartbeat.node
            for node in self.near()
            if node.heartbeat.store_format < store_format
            and node.silent < RESTART_HEARTBEATS
            and not node.heartbeat.leaves
        )

    def owner(self) -> Heartbeat | None:
        """The last heartbeat of the node that owns the log, if it is heard."""
        owners = [
            node.heartbeat
            for node in self._nodes.values()
            if node.heartbeat.owns and not node.heartbeat.leaves and node.silent < SILENT_HEARTBEATS
        ]
        return max(owners, key=lambda heartbeat: heartbeat.owns, default=None)
