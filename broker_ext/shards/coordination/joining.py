"""Finds the position at which a starting shard continues in the shared log.

Normally that is the stored position. If the log does not contain that position, the shard may have
missed messages:

- A restored shard, whose store has a new generation, adopts the position of another shard.
- A shard that was *given up* does the same, and resets its sessions (410). An operator, or another
  shard that found the log full, has allowed the deletion of its unread records (``giving_up``).
- Any other shard refuses to start.

For example, a shard stopped at record 100 and was given up, and the log now begins at record 500.
The shard is *lost* until another shard, the *donor*, sends its retained messages and its position,
say 800. The shard records that it has skipped messages, and continues with record 801.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress

from broker_ext.history.resume import Finding, Verdict
from broker_ext.shards.coordination.heartbeats import HEARTBEAT_S
from broker_ext.shards.coordination.member import LogMember
from broker_ext.shards.coordination.skipped_records import (
    record_own_losses,
    tell_receipts_missing,
)
from broker_ext.shards.log.look_ahead import LookAhead
from broker_ext.shards.log.reader import LogGap
from broker_ext.shards.log.records import HEADER_BYTES
from broker_ext.shards.log.states import LogPosition
from broker_ext.shards.log.stream import RESTORE_IT
from broker_ext.shards.messages.group_assignment import Memberships
from storage.api import LossReason, is_client_or_handler
from storage.api.errors import ResumeHistoryUnavailable, StoreUnavailable

log = logging.getLogger("amqtt_durable.shards")


async def until_answered[T](ask: Callable[[], Awaitable[T]]) -> T:
    """Repeat a request to NATS until it is answered."""
    while True:
        with suppress(StoreUnavailable):
            return await ask()
        await asyncio.sleep(HEARTBEAT_S)


class LogJoining:
    """Call ``resume`` and then ``read_to_end``. If either raises LogGap, call ``rejoin``."""

    def __init__(self, member: LogMember, send_heartbeat: Callable[[], Awaitable[None]]) -> None:
        self._member = member
        self._send_heartbeat = send_heartbeat

    async def resume(self) -> None:
        """Seek to the stored position. Raises LogGap if this log does not contain the position.

        The text of the LogGap becomes part of a message about the log, so "it" means the log.
        """
        member = self._member
        stored = member.stored
        if stored is None and member.is_restored and not member.log.last:
            raise LogGap("it is new, and other shards may have newer retained messages")
        is_empty = stored is None and not member.is_restored
        if (is_empty and await self.last_own()) or (stored is not None and not stored.log_id):
            raise LogGap("it is older than this shard's store")
        if stored is not None:
            if stored.log_id != member.log.id:
                raise LogGap("it is not the log that this shard has read")
            record = (
                await until_answered(lambda: member.connected.record(stored.at))
                if stored.at
                else b""
            )
            if record is None:
                raise LogGap(f"it does not have record {stored.at}")
            if record[:HEADER_BYTES] != stored.digest:
                raise LogGap(f"its record {stored.at} is not the one that this shard has read")
            # Keep the old generation until the log is read to its end. If this start fails, a
            # restored store must still be allowed to adopt another position.
            member.generation = stored.generation
            self._seek(stored)
            member.effects.own_through = stored.own_through
        member.phase = "starting"

    async def last_own(self) -> int:
        """Return the number of this shard's last record in the log, or 0."""
        return await until_answered(lambda: self._member.connected.last_of(self._member.index))

    def _seek(self, position: LogPosition) -> None:
        member = self._member
        member.reader.seek(position.at, position.digest, position.read_from)
        member.effects.joined = position.joined
        member.effects.limit_retained(position.retained_limits)

    async def read_to_end(self) -> None:
        """Read the log to its end.

        A shard with a nearly full disk cannot store messages. It then reads only the records that
        it has appended itself, to learn which of its writes reached the log (``log.look_ahead``).
        """
        member = self._member
        reader, last = member.reader, (await until_answered(member.connected.state)).last
        await reader.read_until(lambda: 0 if reader.lacks_space else last)
        while reader.at < last and await until_answered(member.ahead.take_own):
            pass

    async def rejoin(self, gap: LogGap) -> None:
        """Adopt another shard's position, if this shard was restored or given up.

        Raises StoreUnusable for any other shard, and StoreError if the store fails.
        """
        member = self._member
        member.phase = "lost"
        member.keeper.forget()
        member.reader.may_use_reserve = True
        state = await until_answered(member.connected.state)
        is_given_up = member.was_given_up = member.index in state.given_up
        if not (member.is_restored or is_given_up):
            # A restore is detected by the generation in the stored position. So store a position
            # now, in case the operator responds by backing up and restoring this store.
            if member.stored is None:
                member.keeper.moved()
                await member.broker.committer.barrier()
            await self._send_heartbeat()  # lets an operator give up this shard immediately
            raise member.connected.unusable(
                f"{gap}, so shard {member.index} may have missed messages: put its own directory"
                f" and log back; or {RESTORE_IT}; or run `shards --give-up {member.index}` while"
                " the other shards serve"
            )
        log.warning("the shared log cannot update this shard (%s): it joins at the end", gap)
        must_reset = not member.is_restored  # restored sessions resume unchecked
        if must_reset:  # the store may be empty, or rolled back
            member.broker.losses.missing_sessions.begin()
        while True:
            try:
                position, memberships = await self._fetch_state()
                # Reset only now, so that wills are checked against the fetched retained messages.
                if must_reset:
                    await self._take_last_own()
                    await self._reset_sessions()
                    must_reset = False
                await self._take_position(position, memberships)
                await self.read_to_end()
            except (StoreUnavailable, LogGap) as error:
                member.phase, member.has_donor = "lost", False
                log.warning("this shard has not joined yet: %s", error)
                await asyncio.sleep(HEARTBEAT_S)
            else:
                return

    async def _take_last_own(self) -> None:
        """Read back this shard's last records, so that it does not repeat wills and events.

        Raises StoreUnavailable.
        """
        member = self._member
        stored, effects = member.stored, member.effects
        if stored is not None and stored.log_id == member.log.id:
            # skip the own records that the store has already applied
            effects.own_through = max(effects.own_through, stored.own_through, stored.read_from - 1)
            ahead = LookAhead(member.connected, member.reader, effects)
            while await ahead.take_own():
                pass

    async def _reset_sessions(self) -> None:
        broker = self._member.broker
        at = self._member.reader.at
        finding = Finding(
            Verdict.RESET, LossReason.SHARD_GIVEN_UP, ResumeHistoryUnavailable(at, at + 1)
        )
        after = None
        while page := await broker.store.consumers(after):
            after = page[-1].client_id
            clients = (one.client_id for one in page if is_client_or_handler(one.client_id))
            await asyncio.gather(*(broker.registry.reset(one, finding) for one in clients))

    async def _fetch_state(self) -> tuple[LogPosition, Memberships]:
        """Copy another shard's retained messages, and return its position and memberships.

        Raises StoreUnavailable.
        """
        member = self._member
        await member.wait_for_shards("to provide a starting position", self._awaited_for_position)
        if donors := self._donors():
            return await member.exchange.take_from(donors[0], self._found_donor)
        # all shards were restored, so none has served on this log since
        last = (await member.connected.state()).last
        digest = (last and await member.connected.record(last)) or b""
        return LogPosition(0, 0, "", "", last, digest[:HEADER_BYTES], last + 1), {}

    async def _found_donor(self) -> None:
        self._member.has_donor = True
        await self._send_heartbeat()

    async def _take_position(self, position: LogPosition, memberships: Memberships) -> None:
        """Continue from a fetched position, and record the skipped messages as lost.

        Raises StoreError.
        """
        member = self._member
        table = member.effects.table
        table.replace(memberships)
        reason = LossReason.SHARD_GIVEN_UP if member.was_given_up else LossReason.SHARD_RESTORED
        # ``joined`` has a bit for each shard that has written to this log. The bits start over when
        # all other shards are restored, so a given-up shard cannot rely on its bit.
        if member.was_given_up or position.joined >> member.index & 1:
            await record_own_losses(member.broker, table.groups_of(member.index), reason)
        else:  # the shard never joined this log, but may have missed part of an earlier log
            tell_receipts_missing(member.broker, member.index, reason)
        self._seek(position)
        member.effects.own_through = 0
        # other shards must not wait to hear whether the skipped messages had subscribers here
        member.effects.polls.passed_over(position.at)
        member.keeper.has_new_memberships = True
        member.phase = "starting"

    def _donors(self) -> list[int]:
        phases = "up", "starting", "stalled"  # stalled shards have the oldest positions
        return [
            n
            for phase in phases
            for n in self._member.others()
            if self._member.watch.phase(n) == phase
        ]

    def _awaited_for_position(self) -> list[int]:
        """Return the shards to wait for before fetching a position.

        If no shard has a position, the shard with the newest retained messages starts first.
        """
        member = self._member
        if self._donors():
            return []
        others = [shard for shard in member.others() if shard not in member.watch.given_up]
        unknown = [shard for shard in others if member.watch.phase(shard) != "lost"]
        return unknown or member.watch.fresher_than(member.index, member.freshness)
