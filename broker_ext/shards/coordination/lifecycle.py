"""Starts a shard, runs its periodic work, and stops the shard.

A starting shard reads the shared log from its stored position to the end. It then appends a start
record and reads that record back, which *fences* the shard's previous process: each append must
name the shard's last record, so the log refuses that process's writes.

A shard must also start when its disk or the log is full, because only its sessions can free space.
So on a nearly full disk, the shard reads only the records that it has appended itself
(``log.look_ahead``). If the log accepts no records, the shard does not wait for its start record.
But a given-up shard must read the whole log. It refuses to start on a nearly full disk, where it
would prevent trimming again.

On a new log, no shard serves clients until every shard has announced its groups.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import msgspec

from broker_ext.shards.coordination.disk_share import fit_limit, history_bytes
from broker_ext.shards.coordination.disk_watch import DiskWatch
from broker_ext.shards.coordination.heartbeats import HEARTBEAT_S, SILENT_S, ShardHeartbeat
from broker_ext.shards.coordination.joining import LogJoining, until_answered
from broker_ext.shards.coordination.log_monitor import LogMonitor
from broker_ext.shards.coordination.member import LogMember
from broker_ext.shards.coordination.skipped_records import tell_receipts_missing
from broker_ext.shards.coordination.trimming import LogTrimmer
from broker_ext.shards.log.reader import LogGap
from broker_ext.shards.maintenance.scrubbing import scrub
from broker_ext.shards.messages.bypass import Bypass
from broker_ext.shards.messages.effects import RecordEffects
from storage.api import LossReason
from storage.api.errors import StoreUnavailable
from storage.system.tasks import Tasks, spawn

TICK_S: Final = 0.25
SAVE_S: Final = 1.0
TRIM_S: Final = 2.0
FLUSH_S: Final = 3.0


class ShardLifecycle:
    """Starts, runs and stops one process of a shard. ``LogMember`` explains the arguments."""

    def __init__(
        self,
        effects: RecordEffects,
        bypass: Bypass,
        keys: set[bytes],
        sync: Callable[[], Awaitable[None]] | None,
        disk: DiskWatch,
        give_way: Callable[[], None],
    ) -> None:
        self.member = LogMember(effects, bypass, keys, sync, give_way)
        self.monitor = LogMonitor(self.member)
        self._trimmer = LogTrimmer(self.member, self.monitor)
        self._joining = LogJoining(self.member, self._send_heartbeat)
        self._disk = disk
        self._tasks = Tasks(give_way)
        self._used = time.process_time(), asyncio.get_running_loop().time()

    # ------------------------------------------------------------------------------ start

    async def load(self) -> None:
        """Read the shard's rows, and connect to the log. Raises StoreError."""
        await self.member.load(self._trimmer.log_max_bytes)

    async def catch_up(self) -> None:
        """Read the log to its end, and fence the shard's last process. Raises StoreError."""
        member = self.member
        stream, effects = member.connected, member.effects
        await effects.polls.load(member.keys)
        member.freshness = member.stored.at if member.stored else 0, len(member.broker.retained)
        self._every(TICK_S, self._tick)
        self._every(SAVE_S, self._save)
        self._every(TRIM_S, self._trimmer.trim)
        try:
            try:
                await self._joining.resume()
            # Send heartbeats only now. If all shards reported "lost" before checking their
            # positions, a lost shard could wrongly conclude that there is no state to copy.
            finally:
                self._every(HEARTBEAT_S, self._send_heartbeat)
            # A restored, given-up or new shard must read to the end even on a nearly full disk, to
            # learn whether it can serve from its position.
            is_new = bool(self._not_joined())
            member.reader.may_use_reserve = member.is_restored or member.was_given_up or is_new
            await self._joining.read_to_end()
        except LogGap as gap:
            await self._joining.rejoin(gap)
        else:
            if member.is_restored:  # subscriptions made after the backup are missing
                tell_receipts_missing(member.broker, member.index, LossReason.SHARD_RESTORED)
        member.generation = member.broker.opened.log.generation
        member.reader.may_use_reserve = bool(self._not_joined())
        self._tasks.spawn(self._read())
        self._tasks.spawn(member.ahead.run())
        effects.groups.is_stalled = member.reader.is_stalled
        if member.stored is None:  # store a position before writing the first record
            member.keeper.moved()
            await member.broker.committer.barrier()
        first = member.writer.start(stream, await self._joining.last_own())
        first.contents.starts = True
        first.contents.retained_limits = effects.own_limits
        effects.groups.start(first.contents)
        await member.writer.wait_for(first)
        await member.wait_for_shards("to start on the new log", self._not_joined)
        member.reader.may_use_reserve = False
        member.keeper.moved()
        await member.broker.committer.barrier()
        await effects.outgoing.send_left()
        self._every(TICK_S, effects.outgoing.send_left)
        if member.was_given_up:
            # Sync first: the next start needs either the new position or the given-up mark.
            await member.keeper.update_needs()
            await until_answered(lambda: stream.clear_given_up(member.index))
        member.phase = "up"
        effects.groups.run()
        self._tasks.spawn(member.receipt_quota.answer())
        await self._send_heartbeat()

    def _not_joined(self) -> list[int]:
        member = self.member
        joined, given_up = member.effects.joined, member.watch.given_up
        return [n for n in member.others() if not (joined >> n & 1 or n in given_up)]

    async def _read(self) -> None:
        try:
            await self.member.reader.run()
        except LogGap as gap:
            self.member.end(f"the shared log cannot update it: {gap}")

    # --------------------------------------------------------------------------- periodic

    def _every(self, seconds: float, call: Callable[[], Awaitable[None]]) -> None:
        async def run() -> None:
            while True:
                with suppress(StoreUnavailable):  # the monitor or the committer reports this
                    await call()
                await asyncio.sleep(seconds)

        self._tasks.spawn(run())

    async def _tick(self) -> None:
        member = self.member
        self._disk.look(TICK_S)
        member.reader.is_disk_late = self._disk.is_late
        if self._disk.has_hung and not member.reader.is_halted:
            member.end("its disk hangs")
        await member.connected.follow()
        member.writer.send_again_if_due()
        member.reader.look_again_if_idle()
        member.ahead.look_again()

    async def _send_heartbeat(self) -> None:
        member = self.member
        stream, watch, reader = member.connected, member.watch, member.reader
        used = time.process_time(), asyncio.get_running_loop().time()
        load = (used[0] - self._used[0]) / max(used[1] - self._used[1], HEARTBEAT_S)
        self._used = used
        is_stalled = (member.phase in {"starting", "up"} and reader.is_stalled) or (
            member.phase == "up" and self.monitor.trouble
        )
        phase = "stalled" if is_stalled else member.phase
        at = 0 if phase == "lost" else reader.at
        connections = len(member.broker.registry.owners)
        own = ShardHeartbeat(
            member.index,
            phase,
            at,
            member.keeper.needs,
            connections,
            round(load, 2),
            history_bytes(member.broker),
            member.freshness,
            member.keeper.needs_own,
            member.has_donor,
        )
        fit_limit(member.broker, member.options.count, watch.history_bytes(member.others()))
        watch.note_own(own, reader.known, hears=stream.is_connected)
        stream.tell(stream.subjects.heartbeat, msgspec.msgpack.encode(own))
        reader.note_stored(watch.last)
        member.writer.is_slowed = watch.has_laggard
        if member.phase == "up":
            member.effects.groups.is_stalled = reader.is_stalled
            member.effects.groups.look()
            member.effects.polls.give_up(filter(watch.is_left_behind, watch.given_up))
            member.absent.remove_from_groups()
            self.monitor.report_trouble()

    async def _save(self) -> None:
        member = self.member
        member.keeper.save()
        with self._disk.waiting():
            await member.broker.committer.barrier()
            await member.keeper.update_needs()

    # ------------------------------------------------------------------------------- stop

    async def flush(self) -> None:
        """Wait up to FLUSH_S for all pending records to be read back."""
        member = self.member
        if member.phase == "up":
            member.phase = "stopping"
            await self._send_heartbeat()
        with suppress(TimeoutError):
            async with asyncio.timeout(FLUSH_S):
                while self._is_writing and (tail := member.writer.tail) is not None:
                    await tail.read_back()

    @property
    def _is_writing(self) -> bool:
        return self.member.phase == "stopping" and not self.member.writer.is_stuck

    async def close(self) -> None:
        """Flush, read the last records of other stopping shards, and disconnect. Idempotent."""
        member = self.member
        await member.effects.groups.stop()
        await self.flush()
        has_served, is_orderly = member.phase == "stopping", self._is_writing
        member.writer.stop()
        member.phase = "stopped"
        if is_orderly:
            await self._send_heartbeat()
            # A split requires that all shards have stopped at the same position.
            await self._wait_for_stops()
            with suppress(TimeoutError, StoreUnavailable, LogGap):
                async with asyncio.timeout(FLUSH_S):
                    await member.wait_for_shards("to stop", self._stopping)
                    last = (await member.connected.state()).last
                    await member.reader.read_until(lambda: 0 if member.reader.is_stalled else last)
        await self._tasks.cancel()
        if member.stream is not None:
            member.reader.halt()
            await member.stream.close()
        if has_served:
            member.has_stopped = True
            member.keeper.moved()

    async def _wait_for_stops(self) -> None:
        """Wait briefly for the other shards to announce that they are stopping too.

        A cluster node skips this wait, which would delay its successor.
        """
        member = self.member

        def serving() -> list[int]:
            return [shard for shard in member.others() if member.watch.phase(shard) == "up"]

        if member.broker.settings.cluster is None:
            with suppress(TimeoutError):
                async with asyncio.timeout(2 * HEARTBEAT_S):
                    await member.wait_for_shards("to begin stopping", serving)

    def _stopping(self) -> list[int]:
        return [
            shard for shard in self.member.others() if self.member.watch.phase(shard) == "stopping"
        ]

    # --------------------------------------------------------------------- for an operator

    async def scrub_log(self, note_wait: Callable[[str], None]) -> None:
        """Erase all earlier records from the log's files, and report delays to ``note_wait``."""
        member = self.member
        if member.phase != "up":
            return
        scrubbing = spawn(scrub(member.writer, lambda: member.log, member.options.count))
        try:
            while not scrubbing.done():
                kept = self.monitor.kept_for()
                note_wait(self.monitor.trouble or (kept and f"the shared log {kept}"))
                await asyncio.wait([scrubbing], timeout=TICK_S)
            scrubbing.result()
        finally:
            scrubbing.cancel()

    def _unheard(self, shard: int) -> list[int]:
        return [] if self.member.watch.phase(shard) or self.member.watch.is_down(shard) else [shard]

    async def give_up(self, shard: int) -> None:
        """Give up a failed shard at an operator's request.

        Raises ValueError if the shard is healthy or does not exist, and StoreUnavailable.
        """
        member = self.member
        if not 0 <= shard < member.options.count:
            raise ValueError(f"there is no shard {shard}")
        with suppress(TimeoutError):  # after its own start, this shard has to listen for a while
            async with asyncio.timeout(SILENT_S + HEARTBEAT_S):
                await member.wait_for_shards("to send a heartbeat", lambda: self._unheard(shard))
        if not member.watch.is_sick(shard):
            raise ValueError(f"shard {shard} is not down")
        await member.absent.give_up(shard)
