"""Decides whether an offline member may be allowed a message that the online members are denied.

A group keeps such a message, so that a client with few rights cannot drop another member's backlog.
But a group must not keep messages that no member will ever read, because they would stop the group.

ACL files can be evaluated for an offline client. Topic plugins cannot be asked, because they may
need the client's credentials. A plugin probably gives all clients of a user the same rights, but
may also decide by client id. So a group relies on equal user names only when the group would
otherwise stop, and then makes the message a dead letter.
"""

from collections.abc import Callable, Hashable, Sequence
from typing import TYPE_CHECKING

from broker_ext.history.followers import records_of
from broker_ext.sessions.groups.member import Member, MemberIdentity
from storage.api import is_client_or_handler
from storage.api.errors import RecordDamaged, StoreError

if TYPE_CHECKING:
    from broker_ext.sessions.groups.group import Group

type ReadingLogins = Callable[[MemberIdentity, bytes], set[Hashable]]
"""Returns the ways to log in, such as listeners, with which ACL files let a client read a topic."""


class OfflineMembers:
    """The offline members of one group.

    Offline sessions are not in memory. The durable members are therefore looked up in the store,
    but only when a message is denied, and again only after the group has gained or lost a member.
    """

    def __init__(self, group: Group) -> None:
        self._group = group
        self._durable: set[MemberIdentity] = set()
        self._loaded_count: int | None = None
        """The number of durable members at the last lookup, or None if a new lookup is needed."""
        self.is_loading = False

    def joined(self, member: Member) -> None:
        """Note that a durable member with QoS 1 or 2 is online. The member may be new."""
        if member.identity not in self._durable:
            self._loaded_count = None

    def may_read(self, topic: bytes, denied: Sequence[Member] = ()) -> bool:
        """Return whether an offline member may be allowed a topic.

        denied: ignore the offline members that have the same user and logins as these members.
        """
        group = self._group
        if self._loaded_count != group.wanted and not self.is_loading:
            self._loaded_count, self.is_loading = group.wanted, True
            group.groups.lookups.spawn(self._load())
        if self.is_loading or len(self._durable) < group.wanted:
            return True
        reading_logins = group.groups.reading_logins
        lacking = [
            (one.user, one.login, reading_logins(one, topic))
            for one in (member.identity for member in denied)
            if one.user or one.login
        ]
        for one in self._durable - {member.identity for member in group.members}:
            logins = reading_logins(one, topic)
            if logins and (one.user, one.login, logins) not in lacking:
                return True
        return False

    async def _load(self) -> None:
        group = self._group
        try:
            self._durable = {
                MemberIdentity(one.client_id, one.user, one.login)
                async for one in records_of(group.committer.store, b"")
                if is_client_or_handler(one.client_id) and await self._is_member(one.client_id)
            }
        except StoreError as error:
            group.failed(error)
            self._loaded_count = None
            return
        finally:
            self.is_loading = False
        if not group.is_abandoned:
            group.unassigned.restore_withheld()
            group.use_quota()

    async def _is_member(self, client_id: bytes) -> bool:
        try:
            snapshot = await self._group.committer.store.snapshot(client_id)
        except RecordDamaged:  # ``may_read`` notices if a member is missing
            return False
        subscriptions = snapshot.subscriptions if snapshot else ()
        return any(one.qos and one.filter == self._group.name for one in subscriptions)
