"""Records the backlogs that are kept after an edit of an ACL file, because the edit may be a typo.

If an edit denies all of a persistent subscription, the first queued message that the former rules
allowed pauses the subscription (``sessions.denials``). The pause ends when the ACL allows a part of
the filter again. After ``denial_grace``, or at a limit, the backlog is dropped instead.

A typo looks like an intended revocation. So a subscription that resumes must *skip* what the client
would have been denied without the pause: the messages that the former rules denied too, and those
that the session's cursor passed between the edit and its correction. Later messages are an ordinary
backlog, as for a device that has slept through both edits. A record stays until the session has
passed all messages that it must skip.

After a crash, the client counts as offline since its cursor was last stored.
"""

from collections.abc import Iterable, Mapping
from functools import cached_property
from hashlib import blake2b
from itertools import batched
from typing import Final, Protocol

from msgspec import Struct
from msgspec.structs import replace

from broker_ext.access.acl import Permissions, RuleSets
from storage.api import DropState, StateKind, Subscription
from storage.api.states import STATES_PAGE
from storage.commit.committer import Committer
from storage.topics.filters import matches


class KeptBacklog(Struct, frozen=True, dict=True):
    """What an edit has taken from one subscription.

    file: the ACL file, as in ``AclEdit``.
    since_ms: the time of the edit, which is also the ``denied_ms`` of the paused subscription.
    through: the newest offset of the history at that time.
    former: the client's former rules for the filter.
    skips_through: the messages after ``through`` are skipped up to this offset.
    is_paused: False once the pause has ended.
    """

    filter: bytes
    file: str
    since_ms: int
    through: int
    former: RuleSets
    skips_through: int = 0
    is_paused: bool = True

    @cached_property
    def _permissions(self) -> Permissions:
        return Permissions.of_rule_sets(self.former)

    def keeps(self, offset: int, topic: bytes) -> bool:
        """Whether a message of the filter was queued and allowed before the edit."""
        return offset <= self.through and self._permissions.may_receive(topic)

    def skips(self, offset: int, topic: bytes) -> bool:
        """Whether a message must not be delivered, whatever the ACL says now."""
        is_passed = offset <= max(self.through, self.skips_through)
        return is_passed and matches(self.filter, topic) and not self.keeps(offset, topic)

    def pauses(self, subscriptions: Mapping[bytes, Subscription]) -> bool:
        """Whether the subscription is still paused. It may have been removed or replaced."""
        subscription = subscriptions.get(self.filter)
        return self.is_paused and bool(subscription and subscription.denied_ms == self.since_ms)


class EditedRules(Protocol):
    """Compares the present and the former rules of a client (``plugin.acl_changes``).

    loaded_through: the newest offset of the history when the present rules took effect.
    """

    loaded_through: int

    def taken(self, client_id: bytes, topic_filter: bytes, offset: int) -> KeptBacklog | None:
        """Return what an online client may keep of a filter, if a recent edit denies all of it.

        offset: that of the denied message. Nothing is kept unless the message precedes an edit.
        """
        ...

    def still_denies(self, client_id: bytes, kept: KeptBacklog) -> bool:
        """Whether the file still denies an online client all of a filter."""
        ...


type _Row = tuple[bytes, tuple[KeptBacklog, ...]]
KEPT_BACKLOGS: Final = StateKind[_Row](b"\x00acl-kept\x00", _Row)
"""A client id, and the records of its session."""


class KeptBacklogs:
    """The records of all sessions. Each change is stored with the open batch.

    of: the records by client id.
    rules: None if the broker runs without amqtt, and so without ACL files.
    """

    def __init__(self, committer: Committer) -> None:
        self._committer = committer
        self.of: dict[bytes, tuple[KeptBacklog, ...]] = {}
        self.rules: EditedRules | None = None

    async def load(self, states: Iterable[bytes]) -> None:
        """Read the records among the keys of all stored states. Raises StoreError."""
        for keys in batched(KEPT_BACKLOGS.among(states), STATES_PAGE, strict=False):
            for key, packed in zip(keys, await self._committer.store.states_of(keys), strict=True):
                if (row := KEPT_BACKLOGS.decode(packed)) is None:
                    self._committer.submit(DropState(key))
                else:
                    self.of[row[0]] = row[1]

    def paused(self, client_id: bytes) -> list[KeptBacklog]:
        """Return the records of a session whose pause has not been ended."""
        return [one for one in self.of.get(client_id, ()) if one.is_paused]

    def skips(self, client_id: bytes, offset: int, topic: bytes) -> bool:
        """Whether a session must skip a message of the history."""
        return any(one.skips(offset, topic) for one in self.of.get(client_id, ()))

    def denied_through(self, client_id: bytes, kept: KeptBacklog, cursor: int) -> int:
        """Return up to which offset a pause has been a denial, for a session with this cursor."""
        if self.rules is None or self.rules.still_denies(client_id, kept):
            return cursor
        return min(cursor, self.rules.loaded_through)

    def begin(self, client_id: bytes, backlogs: Iterable[KeptBacklog]) -> None:
        """Record pauses. A SUBSCRIBE interrupts a pause, which then continues in its record."""
        records = {(one.filter, one.since_ms): one for one in self.of.get(client_id, ())}
        for one in backlogs:
            key = one.filter, one.since_ms
            records[key] = replace(records.get(key, one), is_paused=True)
        self.save(client_id, records.values())

    def end(self, client_id: bytes, ended: Mapping[KeptBacklog, int]) -> None:
        """Record the end of pauses. Call this before the subscriptions are stored as resumed.

        ended: the records, each with the offset up to which the session skips messages.
        """
        if any(one in ended for one in self.paused(client_id)):
            records = (
                replace(one, is_paused=False, skips_through=max(one.skips_through, ended[one]))
                if one in ended
                else one
                for one in self.of[client_id]
            )
            self.save(client_id, records)

    def save(self, client_id: bytes, records: Iterable[KeptBacklog]) -> None:
        """Replace the records of a session."""
        key = KEPT_BACKLOGS.prefix + blake2b(client_id, digest_size=16).digest()
        if row := tuple(records):
            self.of[client_id] = row
            self._committer.submit(KEPT_BACKLOGS.put((client_id, row), key))
        else:
            del self.of[client_id]
            self._committer.submit(DropState(key))
