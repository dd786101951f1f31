"""What sessions, wills and groups need of the shard that they live on (``broker_ext.shards``)."""

from __future__ import annotations

from collections.abc import Awaitable, Iterable
from typing import TYPE_CHECKING, Protocol

from broker_ext.sessions.peer import Peer
from broker_ext.wire import Connect
from storage.api import Entry, Snapshot, Will

if TYPE_CHECKING:
    from broker_ext.sessions.client import Client
    from broker_ext.sessions.groups.group import Group
    from broker_ext.sessions.publisher import Publisher


class HomeShard(Protocol):
    """The shard of a broker's sessions."""

    def is_home(self, client_id: bytes) -> bool:
        """Return whether the session of a client id belongs to this shard."""
        ...

    def has_history_for(self, client_id: bytes) -> bool:
        """Return whether a client may read the history from a position of its own."""
        ...

    async def admit(self, connection: Peer, connect: Connect, user: bytes) -> None:
        """Check a CONNECT in its turn. Raises StoreUnavailable if it must not be served."""
        ...

    def publisher(self, client: Client, snapshot: Snapshot) -> Publisher:
        """Make the part of a session that takes its client's messages."""
        ...

    async def barrier(self, client_id: bytes) -> None:
        """Wait until this shard has routed all that any shard has acknowledged, and all that this
        client has published. A shard that cannot read the log does not wait: a client whose
        SUBSCRIBE is refused stays connected, and never hears anything."""
        ...

    async def save_packet_ids(self, client_id: bytes) -> None:
        """Wait until the store has been given the QoS 2 packet ids of a client's earlier
        connections. Raises StoreUnavailable."""
        ...

    @property
    def is_behind(self) -> bool:
        """Whether the log may have retained messages that this shard has not read."""
        ...

    def publish_will(self, will: Will, message: Entry) -> Awaitable[None]:
        """Publish a will. ``Wills.published`` is called when the log has it, even after a crash.

        The result is ready then, or when the log is stuck: the client may have to return first.
        """
        ...


class OtherShards(Protocol):
    """The other shards, as a group sees them."""

    def changed(self, group: Group) -> None:
        """Note that the members of a group have changed."""
        ...

    def keeps(self, group: Group) -> bool:
        """Return whether a group without members has to stay: messages may still be assigned to it,
        or its backlog is for members elsewhere."""
        ...

    async def announce(self, filters: Iterable[bytes]) -> None:
        """Wait until all shards count the members that these subscriptions have here."""
        ...
