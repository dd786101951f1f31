"""A shard's connection to the shared log, and its position and phase there.

``lifecycle``, ``joining``, ``log_monitor`` and ``trimming`` all work on this state.

The *phase* is the status that the shard announces to other shards, such as "starting" or "up"
(``heartbeats``). "Member" here means a participant in the log, not a member of a group.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from broker_ext.access.client_tls import client_context
from broker_ext.cluster.node import login_of
from broker_ext.config.settings import Settings
from broker_ext.shards.coordination.disk_share import fit_limit, log_directory
from broker_ext.shards.coordination.giving_up import AbsentShards
from broker_ext.shards.coordination.heartbeats import Phase, ShardWatch
from broker_ext.shards.coordination.rejoin import StateExchange
from broker_ext.shards.log.log_disk import LogDisk
from broker_ext.shards.log.look_ahead import LookAhead
from broker_ext.shards.log.pacing import CatchUpPace
from broker_ext.shards.log.position import PositionKeeper, read_position
from broker_ext.shards.log.reader import SharedLogReader
from broker_ext.shards.log.states import LogPosition
from broker_ext.shards.log.stream import SharedStream, SharedStreamState
from broker_ext.shards.log.subjects import SharedSubjects
from broker_ext.shards.messages.bypass import Bypass
from broker_ext.shards.messages.effects import RecordEffects
from broker_ext.shards.messages.group_assignment import Memberships
from broker_ext.shards.messages.receipt_quota import ReceiptQuota
from storage.api import CREATED
from storage.api.errors import StoreUnusable
from storage.log.login import Login

WAIT_AGAIN_S: Final = 0.02
WAIT_WARNING_S: Final = 5.0
"""A wait for other shards is logged as a warning after this time."""

log = logging.getLogger("amqtt_durable.shards")


def _connect(settings: Settings, index: int) -> SharedStream:
    """Start connecting to the cluster's NATS or to the local server. Raises StoreUnusable."""
    assert settings.shards is not None
    disk = LogDisk(log_directory(settings), settings.shards.count)
    if (cluster := settings.cluster) is not None:
        name = cluster.log_name.rpartition("-")[0] or cluster.log_name
        return SharedStream(cluster.servers, login_of(cluster), SharedSubjects(name), index, disk)
    if not settings.shards.servers:
        raise StoreUnusable(f"shard {index}", "it has no NATS server; `serve` gives it one")
    login = Login(make_tls=client_context)
    return SharedStream(settings.shards.servers, login, SharedSubjects("0"), index, disk)


class LogMember:
    """One process of a shard, as a reader and writer of the log.

    keys: the keys of all states that the store had when it was opened.
    sync: flushes all commits to the disk. It is None if every commit is already synced.
    give_way: ends the process or restarts the broker when the shard cannot continue.
    """

    def __init__(
        self,
        effects: RecordEffects,
        bypass: Bypass,
        keys: set[bytes],
        sync: Callable[[], Awaitable[None]] | None,
        give_way: Callable[[], None],
    ) -> None:
        broker = self.broker = effects.broker
        assert broker.settings.shards is not None
        self.options = broker.settings.shards
        self.index = effects.codec.shard
        self.effects = effects
        self.writer = effects.writer
        self._bypass = bypass
        self.keys = keys
        self._give_way = give_way
        self.watch = ShardWatch(self.options.count)
        self.writer.woke_s = lambda: self.watch.woke_s
        self.keeper = PositionKeeper(broker.committer, effects.table, self._position, sync)
        self.phase: Phase = "lost"
        self.stream: SharedStream | None = None
        self.log = SharedStreamState("", 0, 0, self.options.log_max_bytes, frozenset())
        self.stored: LogPosition | None = None
        self.generation = broker.opened.log.generation
        """The generation that the position is written with."""
        self.has_stopped = self.was_given_up = self.has_donor = False
        self.freshness = 0, 0
        """The stored position and the number of retained messages when the shard started."""
        effects.on_moved, effects.on_fatal = self._moved, self.end
        fit_limit(broker, self.options.count, others_bytes=0)

    async def load(self, log_max_bytes: int) -> None:
        """Read the shard's rows, and connect to the log. Raises StoreError."""
        broker, effects, options = self.broker, self.effects, self.options
        stored, memberships = await read_position(broker.store, self.keys)
        if stored is not None and (stored.index, stored.count) != (self.index, options.count):
            raise StoreUnusable(
                f"shard {self.index} of {options.count}",
                f"its store is that of shard {stored.index} of {stored.count}",
            )
        self.stored = stored
        effects.table.replace(memberships)
        stream = self.stream = _connect(broker.settings, self.index)
        pace = CatchUpPace(effects.delivery.receivers)
        reader = SharedLogReader(stream, effects.codec, broker.committer, effects, pace)
        self.reader, self.ahead = reader, LookAhead(stream, reader, effects)
        reader.on_left = self.ahead.pushed
        self.absent = AbsentShards(stream, reader, effects, self.watch, options.give_up_after)
        self.writer.on_stored = reader.note_stored
        self.exchange = StateExchange(stream, effects.codec, broker.retained, self._state)
        self.receipt_quota = ReceiptQuota(broker, stream, reader, effects.outgoing, self.watch)
        self._bypass.use(stream)
        stream.listen(stream.subjects.pushed, reader.pushed)
        stream.listen(stream.subjects.heartbeat, self.watch.heard)
        stream.listen_to_answers(self.writer.answered)
        self.log = await stream.prepare(
            options.count,
            log_max_bytes,
            must_sync=broker.settings.durability == "fsync",
            may_create=stored is None or self.is_restored,
        )
        effects.codec.log_id = self.log.id.encode()
        self.watch.given_up = self.log.given_up
        self.was_given_up = self.index in self.log.given_up
        if self.was_given_up and broker.committer.is_nearly_full:
            raise StoreUnusable(
                f"shard {self.index}",
                "it is given up, and its disk is nearly full: free space there, or put an empty"
                " directory on another disk in its place",
            )
        await stream.follow()

    @property
    def is_restored(self) -> bool:
        """Whether the store was restored, copied or repaired since it last read the log."""
        stored, opened = self.stored, self.broker.opened
        if stored is None:  # a backup from before its first start, or a repair
            return opened.minted not in {"", CREATED}
        return stored.generation != opened.log.generation

    @property
    def connected(self) -> SharedStream:
        """The stream of the shared log. Call ``load`` first."""
        assert self.stream is not None, "the shard has loaded"
        return self.stream

    def others(self) -> list[int]:
        """Return the numbers of all other shards."""
        return [shard for shard in range(self.options.count) if shard != self.index]

    async def wait_for_shards(self, why: str, awaited: Callable[[], list[int]]) -> None:
        """Wait until ``awaited`` returns no shard. A long wait is logged with ``why``."""
        loop = asyncio.get_running_loop()
        tell_s = loop.time() + WAIT_WARNING_S
        while shards := awaited():
            if tell_s and loop.time() > tell_s:
                tell_s = 0
                log.warning("waiting for shards %s %s", ", ".join(map(str, shards)), why)
            await asyncio.sleep(WAIT_AGAIN_S)

    def _position(self) -> LogPosition:
        reader = self.reader
        place = reader.at, reader.digest, reader.read_from, self.effects.joined
        log_id = "" if self.stored is None and self.phase == "lost" else self.log.id
        names = self.index, self.options.count, log_id, self.generation
        own_through = self.effects.own_through
        is_stopped = self.has_stopped and own_through <= reader.at
        return LogPosition(*names, *place, is_stopped, own_through, self.effects.retained_limits)

    def _state(self) -> tuple[LogPosition, Memberships] | None:
        return None if self.phase == "lost" else (self._position(), self.effects.table.memberships)

    def _moved(self, has_new_memberships: bool) -> None:
        self.keeper.has_new_memberships |= has_new_memberships
        if self.phase != "lost":
            self.keeper.moved()

    def end(self, why: str) -> None:
        """Stop reading, writing and committing, because the shard cannot continue."""
        log.critical("shard %d ends: %s", self.index, why)
        # The position may include a record that was not fully applied, so commit nothing more.
        self.broker.committer.close()
        self.writer.stop()
        self.reader.halt()
        self.phase = "stopped"
        self._give_way()

    @property
    def is_behind(self) -> bool:
        """Whether the shard is catching up after its start, or knows of unread records."""
        return self.effects.delivery.is_replaying or self.reader.at < self.reader.known

    def reload(self) -> None:
        """Read the certificates and credentials for NATS again. Raises StoreUnusable."""
        if self.stream is not None:
            self.stream.links.reload()

    async def store_all(self) -> None:
        """Wait until the shard has read and committed every record that is in the log now."""
        last = (await self.connected.state()).last
        self.reader.note_stored(last)
        while self.reader.at < last:  # noqa: ASYNC110 - the reader's path stays free of waiters
            await asyncio.sleep(WAIT_AGAIN_S)
        await self.broker.committer.barrier()
