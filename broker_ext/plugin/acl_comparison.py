"""Compares what the ACL files allow a client now with what they allowed before recent edits."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from broker_ext.access.acl import READ, Acl, AclFile, Permissions
from broker_ext.access.acl_edits import AclEdit, AclEdits
from broker_ext.broker import Broker
from broker_ext.connections.connection import Connection
from broker_ext.history.kept_backlogs import KeptBacklog
from broker_ext.plugin.access import AccessControl
from broker_ext.plugin.file_plugins import permissions_of
from broker_ext.plugin.hooks import AmqttHooks
from broker_ext.plugin.views import SessionView
from broker_ext.sessions.groups.member import MemberIdentity

TAKEN_MAX: Final = 1000
"""How many results of ``taken`` are cached. A denied backlog asks once for each message."""

type Subject = SessionView | MemberIdentity
"""An online client, or the client of a stored session, whose listener is not known."""


class LostAccess(NamedTuple):
    """What an edit has taken from a subscription.

    former, present: the client's permissions for the subscription's filter.
    part: a topic or a filter that the client may no longer read.
    """

    edit: AclEdit
    former: Permissions
    present: Permissions
    part: bytes


def _user_names(client: Subject) -> set[bytes]:
    if isinstance(client, MemberIdentity):
        return {client.user, client.login}
    return {client.user, client.claimed_name.encode(), (client.username or "").encode()}


class AclComparison:
    """Implements ``broker_ext.history.kept_backlogs.EditedRules``.

    files: the ACL files, by the name under which their rules are stored. That is the path, but a
        broker's only file has no name, so that the file may move.
    """

    def __init__(self, broker: Broker, access: AccessControl, edits: AclEdits) -> None:
        self._broker = broker
        self._access = access
        self._edits = edits
        files = [file for file, listeners in access.acls.items() if listeners]
        self.files = {str(file.path) if len(files) > 1 else "": file for file in files}
        self.grace_ms = int(broker.settings.denial_grace_s * 1000)
        self.loaded_through = 0
        self._taken: dict[tuple[int, bytes], KeptBacklog | None] = {}
        """By the serial number of the CONNECT, and the filter."""

    def reloaded(self) -> None:
        """Note that the files have been read again."""
        self.loaded_through = self._broker.committer.last
        self._taken.clear()

    def lasts(self, since_ms: int) -> bool:
        """Whether the grace period of an edit is still running."""
        return self._broker.clock.now_ms() < since_ms + self.grace_ms

    def online(self, client_id: bytes) -> SessionView | None:
        """Return a connected client, or None if the client is offline or part of the broker."""
        session = self._broker.registry.owners.get(client_id)
        if session is None or not isinstance(session.peer, Connection):
            return None
        assert isinstance(session.peer.hooks, AmqttHooks)
        return session.peer.hooks.view

    # ------------------------------------------------------------------------- for sessions

    def taken(self, client_id: bytes, topic_filter: bytes, offset: int) -> KeptBacklog | None:
        recent = self._edits.recent
        if not recent or offset > recent[-1].through or (view := self.online(client_id)) is None:
            return None
        key = self._broker.registry.owners[client_id].arrival, topic_filter
        if key not in self._taken:
            if len(self._taken) >= TAKEN_MAX:
                self._taken.clear()
            self._taken[key] = next(self._wholly_taken(view, topic_filter), None)
        kept = self._taken[key]
        return kept if kept is not None and self.lasts(kept.since_ms) else None

    def _wholly_taken(self, client: Subject, topic_filter: bytes) -> Iterator[KeptBacklog]:
        for edit, former, present in self._comparisons(client, topic_filter):
            if former.reads_some(topic_filter) and not present.reads_some(topic_filter):
                rules = former.rule_sets()
                yield KeptBacklog(topic_filter, edit.file, edit.at_ms, edit.through, rules)

    def still_denies(self, client_id: bytes, kept: KeptBacklog) -> bool:
        view = self.online(client_id)
        return view is not None and self.denies(view, kept)

    def denies(self, client: Subject, kept: KeptBacklog) -> bool:
        """Whether the file of a record still denies a client all of the filter."""
        file = self.files.get(kept.file)
        if file is None or not self._applies(file, client):
            return False
        return not self._permissions(file, file.acl, client).reads_some(kept.filter)

    # ----------------------------------------------------------------------- for the report

    @property
    def has_edits(self) -> bool:
        return bool(self._edits.recent)

    def may_concern(self, client: Subject) -> bool:
        """Whether ``lost`` can find anything for a client. This check is quick."""
        return self._edits.may_concern(_user_names(client))

    def lost(self, client: Subject, topic_filter: bytes, subscribed_at: int) -> LostAccess | None:
        """Find the newest edit that has taken a part of a subscription."""
        for edit, former, present in self._comparisons(client, topic_filter):
            if edit.through >= subscribed_at and (
                part := former.lost_in(present, READ, [topic_filter])
            ):
                return LostAccess(edit, former, present, part)
        return None

    def _comparisons(
        self, client: Subject, topic_filter: bytes
    ) -> Iterator[tuple[AclEdit, Permissions, Permissions]]:
        """Yield the edits of each file, newest first, with the former and present permissions."""
        users = _user_names(client)
        for name, file in self.files.items():
            if not self._applies(file, client):
                continue
            for edit, former in self._edits.former(name, users, topic_filter):
                present = self._edits.present(name, users, topic_filter)
                before = self._permissions(file, former, client)
                yield edit, before, self._permissions(file, present, client)

    def _applies(self, file: AclFile, client: Subject) -> bool:
        return isinstance(client, MemberIdentity) or client.listener in self._access.acls[file]

    def _permissions(self, file: AclFile, acl: Acl, client: Subject) -> Permissions:
        if isinstance(client, MemberIdentity):
            return self._access.offline_permissions(file.with_rules(acl), client)
        return permissions_of(file.with_rules(acl), client)
