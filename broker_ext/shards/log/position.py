"""A shard's position in the shared log, in its store.

Rule 1. The position goes with every commit that follows a record, so the store has exactly the
        effects of the records up to it. The table of memberships goes along when it has changed.
Rule 2. A position alone causes a commit only by the clock, and only if it has moved.
Rule 3. The log is kept from the position that is on the disk, not from the one that is committed.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

from broker_ext.shards.log.states import MEMBERS, POSITION, LogPosition
from broker_ext.shards.messages.group_assignment import Memberships, MembershipTable
from storage.api import Outcome, StateKind, Store
from storage.api.errors import StoreUnusable
from storage.commit.committer import Committer
from storage.commit.policy import Wait

T = TypeVar("T")


async def read_position(store: Store, keys: set[bytes]) -> tuple[LogPosition | None, Memberships]:
    """Return the stored position (None = there is none) and the memberships. Raises StoreError.

    keys: those of the states that the store had when it was opened.
    """
    position = await _read(store, POSITION) if POSITION.among(keys) else None
    memberships = await _read(store, MEMBERS) if MEMBERS.among(keys) else {}
    return position, memberships


async def _read(store: Store, kind: StateKind[T]) -> T:
    stored = await kind.read(store)
    if stored is None:
        reason = "its place in the shared log is damaged; restore a backup of it"
        raise StoreUnusable("this shard", reason)
    return stored


class PositionKeeper:
    """Writes the position of one shard.

    current: returns the position now.
    sync: puts all commits on the disk. None = each commit does.
    needs: the first record that has to stay for this shard, 0 = all.
    needs_own: likewise among its own records, for what only their writer does
        (``messages.effects``).
    has_new_memberships: the table has changed since it was last written.
    """

    def __init__(
        self,
        committer: Committer,
        table: MembershipTable,
        current: Callable[[], LogPosition],
        sync: Callable[[], Awaitable[None]] | None,
    ) -> None:
        self.needs = self.needs_own = 0
        self.has_new_memberships = False
        self._committer = committer
        self._table = table
        self._current = current
        self._sync = sync
        self._has_moved = False
        self._committed_needs = 0, 0

    def moved(self) -> None:
        """Have the position written with the next commit."""
        self._has_moved = True
        self._committer.accompany(self)

    def forget(self) -> None:
        """Keep the whole log, because the shard will take another position."""
        self.needs, self.needs_own = self._committed_needs = 0, 0

    def collect(self) -> None:
        """Add the position to the batch that is being closed (the committer calls this)."""
        position = self._current()
        self._has_moved = False
        if self.has_new_memberships:
            self.has_new_memberships = False
            self._committer.submit(MEMBERS.put(self._table.memberships))
        self._committer.submit(POSITION.put(position), partial(self._saved, position))

    def _saved(self, position: LogPosition, outcome: Outcome) -> None:
        if not isinstance(outcome, BaseException):
            # the record at the position stays, so that a start can compare it
            needs = min(position.at, position.read_from)
            self._committed_needs = needs, max(needs, position.own_through)

    def save(self) -> None:
        """Commit the position, if it has moved."""
        if self._has_moved:
            self._committer.join(self, Wait.BRIEFLY)

    async def update_needs(self) -> None:
        """Release the records whose effects are on the disk. Raises StoreUnavailable."""
        committed = self._committed_needs
        if committed != (self.needs, self.needs_own) and self._sync is not None:
            await self._sync()
        self.needs, self.needs_own = committed
