"""Connects this shard's shared subscriptions with the same groups on other shards.

The shard announces its members in the log, so that all shards can assign messages
(``group_assignment``). If the local members leave or stop receiving, their backlog would be
stranded here. So once the table of these announcements (*memberships*) assigns a group's messages
only to other shards, this shard *hands back* the backlog: it appends the messages to the log for
reassignment.

Messages from the history are first claimed as deliveries without a member. These deliveries are
settled in the commit that stores the position of the hand-back record, so a crash neither loses nor
duplicates a message.
"""

import asyncio
import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final

from broker_ext.delivery.ledger import InFlightMessage
from broker_ext.history.record import FETCH_MAX
from broker_ext.metrics.counters import DropReason
from broker_ext.sessions.groups import Group, Groups
from broker_ext.sessions.groups.member import GroupDelivery
from broker_ext.shards.log.dates import logged
from broker_ext.shards.log.records import QOS_BITS, GroupMembership, LoggedMessage, RecordContents
from broker_ext.shards.log.writer import PendingRecord, SharedLogWriter
from broker_ext.shards.messages.group_assignment import LEFT, NO_MEMBERSHIP, MembershipTable
from broker_ext.shards.messages.outgoing import OutgoingRow, OutgoingRows
from storage.api import Entry
from storage.api.errors import StoreError
from storage.system.tasks import Tasks

STUCK_S: Final = 5.0
READ_AGAIN_S: Final = 0.01

log = logging.getLogger("amqtt_durable.shards")


class ShardGroups:
    """Implements ``sessions.home_shard.OtherShards``. Nothing is announced before ``start``.

    index: the number of this shard.
    is_stalled: the shard does not read the log.
    """

    def __init__(
        self,
        groups: Groups,
        table: MembershipTable,
        writer: SharedLogWriter,
        outgoing: OutgoingRows,
        index: int,
    ) -> None:
        self.is_stalled = False
        self._outgoing = outgoing
        self._groups = groups
        self._committer = groups.committer
        self._table = table
        self._writer = writer
        self._index = index
        self._loop = asyncio.get_running_loop()
        self._is_running = False
        self._announced: dict[bytes, GroupMembership] = {}
        """This shard's memberships, including changes that are not in the log yet."""
        self._announcing: PendingRecord | None = None
        self._changed: set[bytes] = set()
        self._blocked_since: dict[bytes, tuple[tuple[int, int], float]] = {}
        """For each blocked group, a summary of its in-flight messages and its last change time."""
        self._busy: set[bytes] = set()
        """Groups whose record is being made, or whose backlog is being handed back."""
        self._leaving: dict[tuple[bytes, int], GroupDelivery] = {}
        self._tasks = Tasks()

    def start(self, first: RecordContents) -> None:
        """Announce all memberships in the start record of this process."""
        memberships = (
            (name, self._membership(group)) for name, group in self._groups.groups.items()
        )
        self._announced = {
            name: membership for name, membership in memberships if membership != NO_MEMBERSHIP
        }
        first.memberships.extend(self._announced.items())

    def run(self) -> None:
        """Start announcing changes and handing back messages, now that the shard serves clients."""
        self._is_running = True
        self.look()

    async def stop(self) -> None:
        """Stop, and hand back messages that are only in memory. The members have disconnected."""
        self._is_running = False
        await self._tasks.cancel()
        if self._pass_on_from_memory(list(self._groups.groups.values())):
            with suppress(StoreError):  # the messages are then lost, as in a crash
                await self._committer.barrier(fails_if_full=True)

    # ------------------------------------------------------------------------ announcing

    def _membership(self, group: Group | None) -> GroupMembership:
        if group is None or not (group.members or group.wanted):
            return NO_MEMBERSHIP
        active_members = 0 if self.is_stalled or self._is_stuck(group) else len(group.members)
        # A durable member counts only once the group stores its messages on this shard.
        has_durable = bool(group.wanted) and group.durable
        return GroupMembership(active_members, True, has_durable, group.durable, self.is_stalled)

    def _is_stuck(self, group: Group) -> bool:
        blocked = self._blocked_since.get(group.name)
        return blocked is not None and self._loop.time() - blocked[1] > STUCK_S

    def _note_progress(self, group: Group) -> None:
        """Track how long a group's members have had no send quota and made no progress.

        After STUCK_S, the members no longer count as active until they make progress again.
        """
        if not group.members or group.balancer.has_quota:
            self._blocked_since.pop(group.name, None)
            return
        # new deliveries have higher offsets, so any progress changes the sum
        offsets = [
            f.offset for member in group.members for f in member.inflights if f.group is group
        ]
        place = len(offsets), sum(offsets)
        if self._blocked_since.get(group.name, (None, 0))[0] != place:
            self._blocked_since[group.name] = place, self._loop.time()

    def changed(self, group: Group) -> None:
        if self._is_running:
            if not self._changed:
                self._loop.call_soon(self._update_changed)
            self._changed.add(group.name)

    def _update_changed(self) -> None:
        names, self._changed = self._changed, set()
        self.update(names)

    async def announce(self, filters: Iterable[bytes]) -> None:
        names = list(filters)
        for name in names:
            if self._needs_record(name):
                # ``look`` retries; until then other shards get the messages
                with suppress(StoreError):
                    await self._groups.prepare([name])
        self.update(names)
        if names and self._announcing is not None and not self._announcing.is_read_back:
            await self._announcing.read_back()

    def look(self) -> None:
        """Bring all groups up to date (periodic)."""
        groups = self._groups.groups
        for group in groups.values():
            self._note_progress(group)
        for name in self._blocked_since.keys() - groups.keys():
            del self._blocked_since[name]
        self.update(groups.keys() | self._announced.keys())

    def presumed_down(self) -> None:
        """Announce all memberships again, after another shard has declared this shard down."""
        table = self._table
        self._announced = {name: table.membership(name, self._index) for name in self._announced}
        self.update(list(self._announced))

    def update(self, names: Iterable[bytes]) -> None:
        """Announce changes of these groups, and store, hand back or end each group as needed.

        A group must exist while the table has its membership, because messages may be assigned to
        this shard up to the record that removes the membership.
        """
        if not self._is_running or self._groups.stopping:
            return
        for name in names:
            group = self._groups.groups.get(name)
            self._announce(name, self._membership(group))
            if group is None or name in self._busy:
                continue
            if self._needs_record(name) or self._has_backlog_for_others(group):
                self._busy.add(name)
                self._tasks.spawn(self._work(group))
            elif not (group.members or group.wanted or self._is_kept(group)):
                group.end_if_unused()

    def _announce(self, name: bytes, membership: GroupMembership) -> None:
        if membership == NO_MEMBERSHIP and self.is_stalled and name in self._announced:
            membership = LEFT
        if membership == self._announced.get(name, NO_MEMBERSHIP):
            return
        self._announced[name] = membership
        if membership == NO_MEMBERSHIP:
            del self._announced[name]
        self._announcing = self._writer.next()
        memberships = self._announcing.contents.memberships
        # Keep only the latest change, so that a flapping member cannot grow the record.
        memberships[:] = [*(one for one in memberships if one[0] != name), (name, membership)]

    def keeps(self, group: Group) -> bool:
        if group.has_ended:
            # A former member has returned deliveries, which other shards may be able to deliver.
            self._pass_on_from_memory([group])
            return False
        is_kept = self._is_kept(group)
        if is_kept:
            self.changed(group)
        return is_kept

    def _is_kept(self, group: Group) -> bool:
        name = group.name
        if not self._is_running or name in self._announced or name in self._busy:
            return True
        has_membership = self._table.membership(name, self._index) != NO_MEMBERSHIP
        is_announcing = self._announcing is not None and not self._announcing.is_read_back
        return has_membership or is_announcing or self._has_backlog_for_others(group)

    def _needs_record(self, name: bytes) -> bool:
        group = self._groups.groups.get(name)
        is_from_memory = group is not None and bool(group.members) and not group.durable
        return is_from_memory and self._table.is_durable(name)

    # ---------------------------------------------------------------------- handing back

    def _is_for_others(self, group: Group) -> bool:
        assignment = self._table.assignment(group.name)
        if assignment is None or self._index in assignment.slots or group.is_abandoned:
            return False
        if self.is_stalled and (group.members or group.wanted):
            # Local members may fetch the backlog sooner than another shard's offline members.
            return bool(self._table.membership(group.name, assignment.slots[0]).active_members)
        return not self._membership(group).active_members

    def _has_backlog_for_others(self, group: Group) -> bool:
        return self._is_for_others(group) and (bool(group.unassigned) or group.is_behind)

    async def _work(self, group: Group) -> None:
        try:
            if self._needs_record(group.name):
                await self._groups.prepare([group.name])
            while self._has_backlog_for_others(group) and not self._groups.stopping:
                await self._hand_back_some(group)
        except StoreError as error:
            log.debug("group %r waits for the store: %s", group.name, error)
        else:
            self.changed(group)
        finally:
            self._busy.discard(group.name)

    async def _hand_back_some(self, group: Group) -> None:
        if not group.unassigned:
            await _claim_next(group)
        some = group.unassigned.inflights[:FETCH_MAX]
        if unread := [inflight for inflight in some if inflight.entry is None]:
            group.read(unread)
        await self._committer.barrier(fails_if_full=True)
        unwritten = None
        for inflight in some if self._is_for_others(group) else ():
            # Skip a delivery that a member took and returned during the commit. The store still
            # lists that delivery under the member.
            if inflight.is_unassigned and inflight.is_due and inflight.entry is not None:
                unwritten = self._hand_back(
                    group, inflight, logged(inflight.entry, self._committer)
                )
        await (asyncio.sleep(READ_AGAIN_S) if unwritten is None else unwritten.read_back())

    def _hand_back(
        self, group: Group, inflight: GroupDelivery, message: LoggedMessage
    ) -> PendingRecord:
        self._announce(group.name, self._membership(group))
        unwritten = self._writer.newest(len(group.name) + len(message[0]) + len(message[1]))
        unwritten.contents.handed_back.append((group.name, message))
        if inflight.is_in_memory_only:
            group.settle(inflight)
            return unwritten
        group.unassigned.remove(inflight)
        if inflight.kept_for:
            self._groups.reassigned(inflight)
        self._leaving[group.name, inflight.offset] = inflight
        unwritten.contents.settled.append((group.name, inflight.offset))
        return unwritten

    def pass_on(self, unwanted: Sequence[tuple[bytes, LoggedMessage]]) -> None:
        """Hand back (group, message) pairs, after announcing this shard's current memberships."""
        for name in {name for name, _ in unwanted}:
            self._announce(name, self._membership(self._groups.groups.get(name)))
        self._outgoing.add(OutgoingRow(handed_back=list(unwanted)))

    def _pass_on_from_memory(self, groups: Iterable[Group]) -> bool:
        """Hand back unassigned messages that are not stored. Returns whether there were any."""
        unwanted = []
        for group in groups:
            for inflight in group.unassigned.inflights[:]:
                if inflight.is_in_memory_only and inflight.entry is not None:
                    unwanted.append((group.name, logged(inflight.entry, self._committer)))
                    group.settle(inflight)
        if unwanted:
            self.pass_on(unwanted)
        return bool(unwanted)

    def has_ended(self, name: bytes, message: LoggedMessage) -> None:
        """Drop a handed-back message, because its group has no members left on any shard."""
        topic, _, flags, origin, _, properties = message
        entry = Entry(0, topic, b"", flags & QOS_BITS, 0, origin, 0, properties)
        returned = InFlightMessage(None, 0, entry, entry.qos, was_returned=True)
        self._groups.outcomes.dropped(name, returned, DropReason.SESSION_ENDED)

    def settle(self, handed_back: Iterable[tuple[bytes, int]]) -> None:
        """Settle handed-back deliveries that are now in the log, even from an earlier process."""
        stored: dict[bytes, set[int]] = {}
        for name, offset in handed_back:
            inflight = self._leaving.pop((name, offset), None)
            if inflight is None or inflight.group.is_abandoned:
                stored.setdefault(name, set()).add(offset)
            else:
                inflight.group.settle(inflight)
        for name, offsets in stored.items():
            if (group := self._groups.groups.get(name)) is not None:
                for inflight in [f for f in group.unassigned.inflights if f.offset in offsets]:
                    group.settle(inflight)


async def _claim_next(group: Group) -> None:
    """Turn the next messages of a group's backlog into deliveries without a member."""
    group.hand_back_quota = FETCH_MAX
    try:
        group.cursor.pump()
        while group.cursor.reading is not None:
            await asyncio.wait([group.cursor.reading])
    finally:
        group.hand_back_quota = 0
