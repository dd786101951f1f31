"""A shard's life in the shared log: its start, its periodic work and its stop.

A start reads the log from the stored position to its end. Then it appends a record and reads up to
that, which fences the shard's last process. Sessions have to be served on bad days too, because
they free the disk and the log. So a start on a nearly full disk reads only its own records
(``log.look_ahead``), and one on a stuck log does not wait for its record.

If the log does not have the position:

| the store | what happens |
|---|---|
| has another generation than its position (restored) | it takes the position of another shard |
| belongs to a shard that is given up (``giving_up``) | likewise, and its sessions are reset (410) |
| any other | the shard refuses to start |

A shard that is given up serves only after a start that has read the log to its end. On a
nearly full disk it refuses to start, because it would pin the log again.
On a new log no shard serves before all have written to it: each announces its groups first.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, TypeVar

import msgspec

from broker_ext.cluster.node import login_of
from broker_ext.config.settings import Settings
from broker_ext.history.resume import Finding, Verdict
from broker_ext.metrics.shards import SharedLogState
from broker_ext.shards.coordination.disk_share import (
    fit_limit,
    history_bytes,
    log_directory,
    log_limit,
)
from broker_ext.shards.coordination.disk_watch import DiskWatch
from broker_ext.shards.coordination.giving_up import AbsentShards
from broker_ext.shards.coordination.heartbeats import (
    HEARTBEAT_S,
    SILENT_S,
    Phase,
    ShardHeartbeat,
    ShardWatch,
)
from broker_ext.shards.coordination.rejoin import StateExchange
from broker_ext.shards.coordination.skipped_records import (
    GIVEN_UP,
    RESTORED,
    record_own_losses,
    tell_receipts_missing,
)
from broker_ext.shards.log.log_disk import LogDisk
from broker_ext.shards.log.look_ahead import LookAhead
from broker_ext.shards.log.pacing import CatchUpPace
from broker_ext.shards.log.position import PositionKeeper, read_position
from broker_ext.shards.log.reader import LogGap, SharedLogReader
from broker_ext.shards.log.records import HEADER_BYTES
from broker_ext.shards.log.states import LogPosition
from broker_ext.shards.log.stream import RESTORE_IT, SharedStream, SharedStreamState
from broker_ext.shards.log.subjects import SharedSubjects
from broker_ext.shards.log.writer import STUCK_S
from broker_ext.shards.maintenance.scrubbing import scrub
from broker_ext.shards.messages.bypass import Bypass
from broker_ext.shards.messages.effects import RecordEffects
from broker_ext.shards.messages.group_assignment import Memberships
from broker_ext.shards.messages.receipt_quota import ReceiptQuota
from storage.api import CREATED, is_client
from storage.api.errors import ResumeHistoryUnavailable, StoreUnavailable, StoreUnusable
from storage.log.login import Login
from storage.system.tasks import Tasks, spawn

TICK_S: Final = 0.25
WAIT_AGAIN_S: Final = 0.02
SAVE_S: Final = 1.0
TRIM_S: Final = 2.0
WAIT_TOLD_S: Final = 5.0
"""How long a start waits for other shards before the log says so."""
FLUSH_S: Final = 3.0
RENEW_RECORDS: Final = 4
"""An idle shard writes a new fence when it is so many records for each shard behind. NATS keeps
emptied files for minutes if an older one still has a record."""
UNANSWERED_MAX: Final = 2
"""A log that has not answered so many questions in a row counts as unavailable."""

T = TypeVar("T")

log = logging.getLogger("amqtt_durable.shards")


def _connect(settings: Settings, index: int) -> SharedStream:
    """Raises StoreUnusable."""
    assert settings.shards is not None
    disk = LogDisk(log_directory(settings), settings.shards.count)
    if (cluster := settings.cluster) is not None:
        name = cluster.log_name.rpartition("-")[0] or cluster.log_name
        return SharedStream(cluster.servers, login_of(cluster), SharedSubjects(name), index, disk)
    if not settings.shards.servers:
        raise StoreUnusable(f"shard {index}", "it has no NATS server; `serve` gives it one")
    return SharedStream(settings.shards.servers, Login(), SharedSubjects("0"), index, disk)


async def until_answered(ask: Callable[[], Awaitable[T]]) -> T:
    """Repeat a request to NATS until it is answered."""
    while True:
        with suppress(StoreUnavailable):
            return await ask()
        await asyncio.sleep(HEARTBEAT_S)


class ShardLifecycle:
    """One process of a shard, as a reader and writer of the log.

    keys: those of the states that the store had when it was opened.
    sync: see ``PositionKeeper``.
    give_way: ends the process or restarts the broker, because the shard cannot go on.
    """

    def __init__(
        self,
        effects: RecordEffects,
        bypass: Bypass,
        keys: set[bytes],
        sync: Callable[[], Awaitable[None]] | None,
        disk: DiskWatch,
        give_way: Callable[[], None],
    ) -> None:
        broker = self._broker = effects.broker
        assert broker.settings.shards is not None
        self._options = broker.settings.shards
        self._index = effects.codec.shard
        self._effects = effects
        self._writer = effects.writer
        self._bypass = bypass
        self._keys = keys
        self._disk = disk
        self._give_way = give_way
        self.watch = ShardWatch(self._options.count)
        self._writer.woke_s = lambda: self.watch.woke_s
        self._keeper = PositionKeeper(broker.committer, effects.table, self._position, sync)
        self._tasks = Tasks(give_way)
        self._phase: Phase = "lost"
        self._stream: SharedStream | None = None
        self._log = SharedStreamState("", 0, 0, self._options.log_max_bytes, frozenset())
        self._stored: LogPosition | None = None
        self._generation = broker.opened.log.generation
        """The generation that the position is written with."""
        self._has_stopped = self._was_given_up = self._has_donor = False
        self._freshness = 0, 0
        """See ``ShardHeartbeat``."""
        self._trimmed_below = 0
        self._log_max_bytes = log_limit(broker.settings)
        self._is_resized = False
        self._looked_s = 0.0
        """When the last question about the log was asked that has got an answer."""
        self._unanswered = 0
        self._reported_trouble = ""
        self._used = time.process_time(), asyncio.get_running_loop().time()
        effects.on_moved, effects.on_fatal = self._moved, self._end
        fit_limit(broker, self._options.count, others_bytes=0)

    # ------------------------------------------------------------------------------ start

    async def load(self) -> None:
        """Read the shard's rows, and connect to the log. Raises StoreError."""
        broker, effects, options = self._broker, self._effects, self._options
        stored, memberships = await read_position(broker.store, self._keys)
        if stored is not None and (stored.index, stored.count) != (self._index, options.count):
            raise StoreUnusable(
                f"shard {self._index} of {options.count}",
                f"its store is that of shard {stored.index} of {stored.count}",
            )
        self._stored = stored
        effects.table.replace(memberships)
        stream = self._stream = _connect(broker.settings, self._index)
        pace = CatchUpPace(broker.settings, effects.delivery.receivers)
        reader = SharedLogReader(stream, effects.codec, broker.committer, effects, pace)
        self._reader, self._ahead = reader, LookAhead(stream, reader, effects)
        reader.on_left = self._ahead.pushed
        self._absent = AbsentShards(stream, reader, effects, self.watch, options.give_up_after)
        self._writer.on_stored = reader.note_stored
        self._exchange = StateExchange(stream, effects.codec, broker.retained, self._state)
        self._receipt_quota = ReceiptQuota(broker, stream, reader, effects.outgoing, self.watch)
        self._bypass.use(stream)
        stream.listen(stream.subjects.pushed, reader.pushed)
        stream.listen(stream.subjects.heartbeat, self.watch.heard)
        stream.listen_to_answers(self._writer.answered)
        self._log = await stream.prepare(
            options.count,
            self._log_max_bytes,
            must_sync=broker.settings.durability == "fsync",
            may_create=stored is None or self._is_restored,
        )
        effects.codec.log_id = self._log.id.encode()
        self.watch.given_up = self._log.given_up
        self._was_given_up = self._index in self._log.given_up
        if self._was_given_up and broker.committer.is_nearly_full:
            raise StoreUnusable(
                f"shard {self._index}",
                "it is given up, and its disk is nearly full: free space there, or put an empty"
                " directory on another disk in its place",
            )
        await stream.follow()

    @property
    def _is_restored(self) -> bool:
        stored, opened = self._stored, self._broker.opened
        if stored is None:  # a backup from before its first start, or a repair
            return opened.minted not in {"", CREATED}
        return stored.generation != opened.log.generation

    @property
    def _connected(self) -> SharedStream:
        assert self._stream is not None, "the shard has loaded"
        return self._stream

    async def catch_up(self) -> None:
        """Read the log to its end, and fence the shard's last process. Raises StoreError."""
        stream, effects = self._connected, self._effects
        await effects.polls.load(self._keys)
        self._freshness = self._stored.at if self._stored else 0, len(self._broker.retained)
        self._every(TICK_S, self._tick)
        self._every(SAVE_S, self._save)
        self._every(TRIM_S, self._trim)
        try:
            try:
                await self._continue()
            finally:  # no sooner: if all say "lost", the freshest one takes nobody's state
                self._every(HEARTBEAT_S, self._send_heartbeat)
            # these learn only at the end of the log whether they can serve from their position
            is_new = bool(self._not_joined())
            self._reader.may_use_reserve = self._is_restored or self._was_given_up or is_new
            await self._read_to_end()
        except LogGap as gap:
            await self._rejoin(gap)
        else:
            if self._is_restored:  # the log has its messages, but not its later subscriptions
                tell_receipts_missing(self._broker, self._index, RESTORED)
        self._generation = self._broker.opened.log.generation
        self._reader.may_use_reserve = bool(self._not_joined())
        self._tasks.spawn(self._read())
        self._tasks.spawn(self._ahead.run())
        effects.groups.is_stalled = self._reader.is_stalled
        if self._stored is None:  # so a shard with a record in the log has a position
            self._keeper.moved()
            await self._broker.committer.barrier()
        first = self._writer.start(stream, await self._last_own())
        first.contents.starts = True
        first.contents.retained_limits = effects.own_limits
        effects.groups.start(first.contents)
        await self._writer.wait_for(first)
        await self._wait_for_shards("to start on the new log", self._not_joined)
        self._reader.may_use_reserve = False
        self._keeper.moved()
        await self._broker.committer.barrier()
        await effects.outgoing.send_left()
        self._every(TICK_S, effects.outgoing.send_left)
        if self._was_given_up:
            await self._keeper.update_needs()  # the next start needs the position, or the mark
            await until_answered(lambda: stream.clear_given_up(self._index))
        self._phase = "up"
        effects.groups.run()
        self._tasks.spawn(self._receipt_quota.answer())
        await self._send_heartbeat()

    async def _continue(self) -> None:
        """Go to the stored position. Raises LogGap if it is not one of this log."""
        stored = self._stored
        if stored is None and self._is_restored and not self._log.last:
            raise LogGap("it is new, and other shards may have newer retained messages")
        is_empty = stored is None and not self._is_restored
        if (is_empty and await self._last_own()) or (stored is not None and not stored.log_id):
            raise LogGap("it is older than this shard's store")
        if stored is not None:
            if stored.log_id != self._log.id:
                raise LogGap("it is not the log that this shard has read")
            record = (
                await until_answered(lambda: self._connected.record(stored.at))
                if stored.at
                else b""
            )
            if record is None:
                raise LogGap(f"it does not have record {stored.at}")
            if record[:HEADER_BYTES] != stored.digest:
                raise LogGap(f"its record {stored.at} is not the one that this shard has read")
            # until the log is read to its end, a start may still have to take another position
            self._generation = stored.generation
            self._seek(stored)
            self._effects.own_through = stored.own_through
        self._phase = "starting"

    async def _last_own(self) -> int:
        return await until_answered(lambda: self._connected.last_of(self._index))

    def _seek(self, position: LogPosition) -> None:
        self._reader.seek(position.at, position.digest, position.read_from)
        self._effects.joined = position.joined
        self._effects.limit_retained(position.retained_limits)

    async def _read_to_end(self) -> None:
        reader, last = self._reader, (await until_answered(self._connected.state)).last
        await reader.read_until(lambda: 0 if reader.lacks_space else last)
        while reader.at < last and await until_answered(self._ahead.take_own):
            pass

    async def _rejoin(self, gap: LogGap) -> None:
        """Take the position of another shard, if that is allowed. Raises StoreError."""
        self._phase = "lost"
        self._keeper.forget()
        self._reader.may_use_reserve = True
        state = await until_answered(self._connected.state)
        is_given_up = self._was_given_up = self._index in state.given_up
        if not (self._is_restored or is_given_up):
            if self._stored is None:  # only a position can show later that the store was restored
                self._keeper.moved()
                await self._broker.committer.barrier()
            await self._send_heartbeat()  # so that it can be given up at once
            raise self._connected.unusable(
                f"{gap}, so shard {self._index} may have missed messages: put its own directory and"
                f" log back; or {RESTORE_IT}; or run `shards --give-up {self._index}` while the"
                " other shards serve"
            )
        log.warning("the shared log cannot update this shard (%s): it joins at the end", gap)
        must_reset = not self._is_restored  # else they resume unchecked, as after any restore
        if must_reset:  # the store may be empty, or rolled back
            self._broker.losses.missing_sessions.begin()
        while True:
            try:
                position, memberships = await self._fetch_state()
                if must_reset:  # no sooner: their wills must meet the newer retained messages
                    await self._take_last_own()
                    await self._reset_sessions()
                    must_reset = False
                await self._take_position(position, memberships)
                await self._read_to_end()
            except (StoreUnavailable, LogGap) as error:
                self._phase, self._has_donor = "lost", False
                log.warning("this shard has not joined yet: %s", error)
                await asyncio.sleep(HEARTBEAT_S)
            else:
                return

    async def _take_last_own(self) -> None:
        """Apply the own records that the store lacks, or their wills and events would come again.

        Raises StoreUnavailable.
        """
        stored, effects = self._stored, self._effects
        if stored is not None and stored.log_id == self._log.id:
            effects.own_through = max(effects.own_through, stored.own_through, stored.read_from - 1)
            ahead = LookAhead(self._connected, self._reader, effects)
            while await ahead.take_own():
                pass

    async def _reset_sessions(self) -> None:
        broker = self._broker
        at = self._reader.at
        finding = Finding(Verdict.RESET, GIVEN_UP, ResumeHistoryUnavailable(at, at + 1))
        after = None
        while page := await broker.store.consumers(after):
            after = page[-1].client_id
            clients = (one.client_id for one in page if is_client(one.client_id))
            await asyncio.gather(*(broker.registry.reset(one, finding) for one in clients))

    async def _fetch_state(self) -> tuple[LogPosition, Memberships]:
        """Take the retained messages of another shard. Returns its position and memberships.

        Raises StoreUnavailable.
        """
        await self._wait_for_shards(
            "to get a position from one of them", self._awaited_for_position
        )
        if donors := self._donors():
            return await self._exchange.take_from(donors[0], self._found_donor)
        # all shards were restored, so none has served on this log since
        last = (await self._connected.state()).last
        digest = (last and await self._connected.record(last)) or b""
        return LogPosition(0, 0, "", "", last, digest[:HEADER_BYTES], last + 1), {}

    async def _found_donor(self) -> None:
        self._has_donor = True
        await self._send_heartbeat()

    async def _take_position(self, position: LogPosition, memberships: Memberships) -> None:
        """Raises StoreError."""
        table = self._effects.table
        table.replace(memberships)
        reason = GIVEN_UP if self._was_given_up else RESTORED
        if position.joined >> self._index & 1:
            await record_own_losses(self._broker, table.groups_of(self._index), reason)
        else:  # this log has had nothing for it, but an earlier one may
            tell_receipts_missing(self._broker, self._index, reason)
        self._seek(position)
        self._effects.own_through = 0
        self._effects.polls.passed_over(position.at)
        self._keeper.has_new_memberships = True
        self._phase = "starting"

    def _others(self) -> list[int]:
        return [shard for shard in range(self._options.count) if shard != self._index]

    def _donors(self) -> list[int]:
        phases = "up", "starting", "stalled"  # the last have the oldest positions
        return [n for phase in phases for n in self._others() if self.watch.phase(n) == phase]

    def _awaited_for_position(self) -> list[int]:
        """Return the shards to wait for. If no shard has a position, the freshest one begins."""
        if self._donors():
            return []
        others = [shard for shard in self._others() if shard not in self.watch.given_up]
        unknown = [shard for shard in others if self.watch.phase(shard) != "lost"]
        return unknown or self.watch.fresher_than(self._index, self._freshness)

    def _not_joined(self) -> list[int]:
        joined, given_up = self._effects.joined, self.watch.given_up
        return [n for n in self._others() if not (joined >> n & 1 or n in given_up)]

    async def _wait_for_shards(self, why: str, awaited: Callable[[], list[int]]) -> None:
        loop = asyncio.get_running_loop()
        tell_s = loop.time() + WAIT_TOLD_S
        while shards := awaited():
            if tell_s and loop.time() > tell_s:
                tell_s = 0
                log.warning("waiting for shards %s %s", ", ".join(map(str, shards)), why)
            await asyncio.sleep(WAIT_AGAIN_S)

    # --------------------------------------------------------------------------- position

    def _position(self) -> LogPosition:
        reader = self._reader
        place = reader.at, reader.digest, reader.read_from, self._effects.joined
        log_id = "" if self._stored is None and self._phase == "lost" else self._log.id
        names = self._index, self._options.count, log_id, self._generation
        own_through = self._effects.own_through
        is_stopped = self._has_stopped and own_through <= reader.at
        return LogPosition(*names, *place, is_stopped, own_through, self._effects.retained_limits)

    def _state(self) -> tuple[LogPosition, Memberships] | None:
        return (
            None if self._phase == "lost" else (self._position(), self._effects.table.memberships)
        )

    def _moved(self, has_new_memberships: bool) -> None:
        self._keeper.has_new_memberships |= has_new_memberships
        if self._phase != "lost":
            self._keeper.moved()

    async def _read(self) -> None:
        try:
            await self._reader.run()
        except LogGap as gap:
            self._end(f"the shared log cannot update it: {gap}")

    def _end(self, why: str) -> None:
        log.critical("shard %d ends: %s", self._index, why)
        # the record that it has stopped at has had no effect, so nothing more may be committed
        self._broker.committer.close()
        self._writer.stop()
        self._reader.halt()
        self._phase = "stopped"
        self._give_way()

    # --------------------------------------------------------------------------- periodic

    def _every(self, seconds: float, call: Callable[[], Awaitable[None]]) -> None:
        async def run() -> None:
            while True:
                with suppress(StoreUnavailable):  # ``trouble`` and the committer report it
                    await call()
                await asyncio.sleep(seconds)

        self._tasks.spawn(run())

    async def _tick(self) -> None:
        self._disk.look(TICK_S)
        self._reader.is_disk_late = self._disk.is_late
        if self._disk.has_hung and not self._reader.is_halted:
            self._end("its disk hangs")
        await self._connected.follow()
        self._writer.send_again_if_due()
        self._reader.look_again_if_idle()
        self._ahead.look_again()

    async def _send_heartbeat(self) -> None:
        stream, watch, reader = self._connected, self.watch, self._reader
        used = time.process_time(), asyncio.get_running_loop().time()
        load = (used[0] - self._used[0]) / max(used[1] - self._used[1], HEARTBEAT_S)
        self._used = used
        is_stalled = (self._phase in {"starting", "up"} and reader.is_stalled) or (
            self._phase == "up" and self._trouble
        )
        phase = "stalled" if is_stalled else self._phase
        at = 0 if phase == "lost" else reader.at
        connections = len(self._broker.registry.owners)
        own = ShardHeartbeat(
            self._index,
            phase,
            at,
            self._keeper.needs,
            connections,
            round(load, 2),
            history_bytes(self._broker),
            self._freshness,
            self._keeper.needs_own,
            self._has_donor,
        )
        fit_limit(self._broker, self._options.count, watch.history_bytes(self._others()))
        watch.note_own(own, reader.known, hears=stream.is_connected)
        stream.tell(stream.subjects.heartbeat, msgspec.msgpack.encode(own))
        reader.note_stored(watch.last)
        self._writer.is_slowed = watch.has_laggard
        if self._phase == "up":
            self._effects.groups.is_stalled = reader.is_stalled
            self._effects.groups.look()
            self._effects.polls.give_up(filter(watch.is_left_behind, watch.given_up))
            self._absent.remove_from_groups()
            self._report_trouble()

    def _report_trouble(self) -> None:
        trouble, before = self._trouble, self._reported_trouble
        if trouble and not before:
            log.error("no message is acknowledged: %s", trouble)
            self._broker.events.add("store_stopped", why=trouble)
        elif before and not trouble:
            log.warning("the shared log takes messages again")
            self._broker.events.add("store_writes")
        self._reported_trouble = trouble

    async def _save(self) -> None:
        self._keeper.save()
        with self._disk.waiting():
            await self._broker.committer.barrier()
            await self._keeper.update_needs()

    async def _look_at_log(self) -> None:
        """End the shard if the log is not kept for it any more. Raises StoreUnavailable."""
        at = 0 if self._phase == "lost" else self._reader.at
        was_up, asked_s = self._phase == "up", asyncio.get_running_loop().time()
        asked_ms = self._broker.clock.now_ms()
        try:
            state = await self._connected.state()
        except StoreUnavailable:
            self._unanswered += 1
            raise
        self._unanswered = 0
        if state.id != self._log.id or state.last < at:
            why = "the shared log was replaced"
        elif was_up and self._index in state.given_up:
            why = "it is given up, so it may have missed messages"
        else:
            self._log, self.watch.given_up, self._looked_s = state, state.given_up, asked_s
            self._reader.note_stored(state.last)
            if state.last == at:  # records that are on their way are younger, as a rule
                self._effects.delivery.note_read_through(asked_ms - int(STUCK_S * 1000))
            return
        if not self._reader.is_halted:
            self._end(why)
        raise StoreUnavailable(why)

    @property
    def is_behind(self) -> bool:
        """Whether the shard has not read the log as far as it knows of it."""
        return self._effects.delivery.is_replaying or self._reader.at < self._reader.known

    async def confirm(self) -> None:
        """Make sure that the shard was not given up. Raises StoreUnavailable."""
        if self.watch.woke_s > self._looked_s:
            await self._look_at_log()
        elif self._reader.is_stalled and self._unanswered < UNANSWERED_MAX:
            with suppress(StoreUnavailable):  # it serves without NATS; if it ends, commits fail
                await self._look_at_log()

    async def _trim(self) -> None:
        """Delete this shard's records that no shard needs. Its last one is the fence, and stays."""
        await self._look_at_log()
        stream = self._connected
        if self._phase == "up":
            await self._absent.free_log(self._log)
        last = self._writer.last or await stream.last_of(self._index)
        below = min(self.watch.kept_from(self._index), last)
        if below > max(self._trimmed_below, 1):
            below = await stream.trim_limit(self._index, below)
            await self._absent.note_trim(below)
            await stream.trim(self._index, below)
            self._trimmed_below = below
        is_idle = self._phase == "up" and self._writer.tail is None
        if (
            is_idle
            and self.watch.needed_from > self._writer.last + RENEW_RECORDS * self.watch.count
        ):
            self._writer.next()
        await self._resize()

    async def _resize(self) -> None:
        """Give the log its limit, once: another host may be configured otherwise."""
        configured = self._options.log_max_bytes
        if self._log_max_bytes < configured:  # its disk may have got more room since the start
            limit = log_limit(self._broker.settings)
            if limit >= min(2 * self._log_max_bytes, configured):
                self._log_max_bytes, self._is_resized = limit, False
        self._is_resized |= self._log.bytes_max == self._log_max_bytes
        if not self._is_resized:
            await self._connected.resize(self._log_max_bytes)

    # ------------------------------------------------------------------------------- stop

    async def flush(self) -> None:
        """Wait for the log to take all that waits, FLUSH_S at most."""
        if self._phase == "up":
            self._phase = "stopping"
            await self._send_heartbeat()
        with suppress(TimeoutError):
            async with asyncio.timeout(FLUSH_S):
                while self._is_writing and (tail := self._writer.tail) is not None:
                    await tail.read_back()

    @property
    def _is_writing(self) -> bool:
        return self._phase == "stopping" and not self._writer.is_stuck

    async def close(self) -> None:
        """Write the rest, and read what the shards that stop too have written. Idempotent."""
        await self._effects.groups.stop()
        await self.flush()
        has_served, is_orderly = self._phase == "stopping", self._is_writing
        self._writer.stop()
        self._phase = "stopped"
        if is_orderly:
            await self._send_heartbeat()
            # so a broker that was stopped has one position on all shards, and can be split
            await self._wait_for_stops()
            with suppress(TimeoutError, StoreUnavailable, LogGap):
                async with asyncio.timeout(FLUSH_S):
                    await self._wait_for_shards("to stop", self._stopping)
                    last = (await self._connected.state()).last
                    await self._reader.read_until(lambda: 0 if self._reader.is_stalled else last)
        await self._tasks.cancel()
        if self._stream is not None:
            self._reader.halt()
            await self._stream.close()
        if has_served:
            self._has_stopped = True
            self._keeper.moved()

    async def _wait_for_stops(self) -> None:
        """Give the others a moment to say that they stop too. In a cluster, a successor waits."""

        def serving() -> list[int]:
            return [shard for shard in self._others() if self.watch.phase(shard) == "up"]

        if self._broker.settings.cluster is None:
            with suppress(TimeoutError):
                async with asyncio.timeout(2 * HEARTBEAT_S):
                    await self._wait_for_shards("to begin their stop", serving)

    def _stopping(self) -> list[int]:
        return [shard for shard in self._others() if self.watch.phase(shard) == "stopping"]

    # --------------------------------------------------------------------- for an operator

    def reload(self) -> None:
        """Read the certificates and credentials for NATS again. Raises StoreUnusable."""
        if self._stream is not None:
            self._stream.links.reload()

    @property
    def _trouble(self) -> str:
        if self._stream is None:
            return ""
        reader, writer = self._reader, self._writer
        if reader.problem:
            return reader.problem
        if not (writer.is_stuck and writer.refusal):
            catches_up = reader.at < reader.known and not reader.is_stalled
            is_silent = self._unanswered >= UNANSWERED_MAX or (writer.is_stuck and not catches_up)
            return "the shared log does not answer" if is_silent else ""
        because = f"; it {kept}" if (kept := self._kept_for()) else ""
        return f"the shared log refuses records ({self._writer.refusal}){because}"

    def _kept_for(self) -> str:
        """Return the end of a sentence about the shards that pin the log, "" = none does."""
        states = (self.watch.state(shard) for shard in range(self._options.count))
        pinning = ", ".join(str(state.number) for state in states if state.pins_log)
        advice = "which has to catch up, or to be given up with `shards --give-up`"
        return pinning and f"is kept for shard {pinning}, {advice}"

    def log_state(self) -> SharedLogState:
        """Return the state of the log, as of the last look."""
        return SharedLogState(self._log.bytes, self._log.bytes_max, self._trouble)

    async def store_all(self) -> None:
        """See ``ShardView.store_all``."""
        last = (await self._connected.state()).last
        self._reader.note_stored(last)
        while self._reader.at < last:  # noqa: ASYNC110 - the reader's path stays free of waiters
            await asyncio.sleep(WAIT_AGAIN_S)
        await self._broker.committer.barrier()

    async def scrub_log(self, note_wait: Callable[[str], None]) -> None:
        """See ``Shard.scrub_log``."""
        if self._phase != "up":
            return
        scrubbing = spawn(scrub(self._writer, lambda: self._log, self._options.count))
        try:
            while not scrubbing.done():
                kept = self._kept_for()
                note_wait(self._trouble or (kept and f"the shared log {kept}"))
                await asyncio.wait([scrubbing], timeout=TICK_S)
            scrubbing.result()
        finally:
            scrubbing.cancel()

    def _unheard(self, shard: int) -> list[int]:
        return [] if self.watch.phase(shard) or self.watch.is_down(shard) else [shard]

    async def give_up(self, shard: int) -> None:
        """See ``ShardView.give_up``."""
        if not 0 <= shard < self._options.count:
            raise ValueError(f"there is no shard {shard}")
        with suppress(TimeoutError):  # after its own start, this shard has to listen for a while
            async with asyncio.timeout(SILENT_S + HEARTBEAT_S):
                await self._wait_for_shards("to be heard", lambda: self._unheard(shard))
        if not self.watch.is_sick(shard):
            raise ValueError(f"shard {shard} is not down")
        await self._absent.give_up(shard)
