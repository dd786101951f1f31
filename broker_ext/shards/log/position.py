"""Stores how far a shard has read the shared log, so that a restart continues from there.

The *position* is the number of the last log record that the shard has applied. The commit that
stores the effects of a log record also writes the position, and the table of group memberships if
that has changed. The store therefore contains exactly the effects of the records up to the
position.

The position also decides which records the log may delete (*trim*). A shard at record 20 (``at``)
normally needs the records from 20 on. If a large message began in record 18 and is still
incomplete, a restart must read from 18 (``read_from``), so the shard needs the records from 18 on.
"""

from collections.abc import Awaitable, Callable
from functools import partial

from broker_ext.shards.log.states import MEMBERS, POSITION, LogPosition
from broker_ext.shards.messages.group_assignment import Memberships, MembershipTable
from storage.api import Outcome, StateKind, Store
from storage.api.errors import StoreUnusable
from storage.commit.committer import Committer
from storage.commit.policy import Wait


async def read_position(store: Store, keys: set[bytes]) -> tuple[LogPosition | None, Memberships]:
    """Return the stored position, or None, and the group memberships. Raises StoreError.

    keys: the keys of all states that the store had when it was opened.
    """
    position = await _read(store, POSITION) if POSITION.among(keys) else None
    memberships = await _read(store, MEMBERS) if MEMBERS.among(keys) else {}
    return position, memberships


async def _read[T](store: Store, kind: StateKind[T]) -> T:
    stored = await kind.read(store)
    if stored is None:
        reason = "its position in the shared log is damaged; restore a backup of it"
        raise StoreUnusable("this shard", reason)
    return stored


class PositionKeeper:
    """Saves one shard's position, and tracks which records the shard still needs.

    current: returns the current position.
    sync: flushes all commits to the disk. It is None if every commit is already synced.
    needs: the first record that the log must keep for this shard. With 0, all records are kept.
    needs_own: like ``needs``, for the records that this shard has appended. They are kept even if
        the shard is given up, because they tell the shard which wills and events it has published.
        A stalled shard reads these records ahead of its position, up to ``own_through``.
    has_new_memberships: the membership table has changed since it was last saved.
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
        """Save the position with the next commit, without causing a commit."""
        self._has_moved = True
        self._committer.accompany(self)

    def forget(self) -> None:
        """Reset ``needs`` to 0, so that the log keeps all records until a new position is saved."""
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
            # The log must keep the record at the position, because a start verifies its header.
            needs = min(position.at, position.read_from)
            self._committed_needs = needs, max(needs, position.own_through)

    def save(self) -> None:
        """Request a commit if the position has moved. Called periodically."""
        if self._has_moved:
            self._committer.join(self, Wait.BRIEFLY)

    async def update_needs(self) -> None:
        """Sync the store, and advance ``needs`` and ``needs_own``. Raises StoreUnavailable.

        A commit alone must not permit trimming, because a power cut can undo an unsynced commit.
        """
        committed = self._committed_needs
        if committed != (self.needs, self.needs_own) and self._sync is not None:
            await self._sync()
        self.needs, self.needs_own = committed
