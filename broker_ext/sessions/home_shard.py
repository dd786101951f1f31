"""The interfaces through which sessions, wills and groups use ``broker_ext.shards``.

That package is in a higher layer, so sessions cannot import it.
"""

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
        """Return whether a client may be a follower on this shard."""
        ...

    async def admit(self, connection: Peer, connect: Connect, user: bytes) -> None:
        """Check a CONNECT that holds its client id's lock. Raises StoreUnavailable to refuse."""
        ...

    def publisher(self, client: Client, snapshot: Snapshot) -> Publisher:
        """Create the part of a session that handles the client's PUBLISH packets."""
        ...

    async def barrier(self, client_id: bytes) -> None:
        """Wait until this shard has routed all acknowledged messages, and all of this client's.

        A shard that cannot read the log returns without waiting. Refusing the SUBSCRIBE instead
        would leave the client connected, but without any messages.
        """
        ...

    async def save_packet_ids(self, client_id: bytes) -> None:
        """Wait until the QoS 2 packet ids of a client's earlier connections are submitted.

        Raises StoreUnavailable.
        """
        ...

    @property
    def is_behind(self) -> bool:
        """Whether the log may have retained messages that this shard has not read."""
        ...

    def publish_will(self, will: Will, message: Entry) -> Awaitable[None]:
        """Publish a will. ``Wills.published`` is called when the log has it, even after a crash.

        The result is ready at that point, or when the log is stalled, so that the will does not
        block the client's next CONNECT.
        """
        ...


class OtherShards(Protocol):
    """The other shards, as a group sees them."""

    def changed(self, group: Group) -> None:
        """Note that the members of a group have changed."""
        ...

    def keeps(self, group: Group) -> bool:
        """Return whether a group without local members must be kept.

        Messages may still be assigned to the group, or members on other shards may need its
        backlog.
        """
        ...

    async def announce(self, filters: Iterable[bytes]) -> None:
        """Wait until all shards know this shard's members of these shared subscriptions."""
        ...
