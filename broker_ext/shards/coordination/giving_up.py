"""Keeps one failed shard from filling the shared log and stopping all other shards.

The log keeps each record until every shard has stored it. To *give up* a shard means to allow the
deletion (*trimming*) of records that the shard has not read. An operator can give up a shard, and
so can another shard that cannot write because the log is full.

An operator's request may have no effect if another shard returns at the same moment. A shard that
was given up may publish a will twice, if the will's record is missing from the log when the shard
returns: the record was deleted to free space, or a delayed write has not reached NATS yet.
"""

import asyncio
import logging
from typing import Final

from broker_ext.shards.coordination.heartbeats import ShardWatch
from broker_ext.shards.coordination.skipped_records import tell_receipts_missing
from broker_ext.shards.log.reader import SharedLogReader
from broker_ext.shards.log.records import RecordContents
from broker_ext.shards.log.stream import SharedStream, SharedStreamState
from broker_ext.shards.messages.effects import RecordEffects
from broker_ext.shards.messages.group_assignment import without_connections
from storage.api import LossReason

FILLING_SHARE: Final = 0.25
"""When the log is this full, other shards start cleaning up after a shard that is down.

The cleanup may append a record, so it cannot wait until the log is full.
"""
TRIMMED_S: Final = 6.0
"""The time that all shards need to trim after a give-up. No further shard is given up sooner."""

log = logging.getLogger("amqtt_durable.shards")


class AbsentShards:
    """Handles other shards that are down or stalled.

    after_s: how long a shard may prevent trimming (``give_up_after``). With 0, there is no limit.
    """

    def __init__(
        self,
        stream: SharedStream,
        reader: SharedLogReader,
        effects: RecordEffects,
        watch: ShardWatch,
        after_s: float,
    ) -> None:
        self._stream = stream
        self._reader = reader
        self._effects = effects
        self._writer = effects.writer
        self._watch = watch
        self._after_s = after_s
        self._index = effects.codec.shard
        self._others = [shard for shard in range(watch.count) if shard != self._index]
        self._passed: set[int] = set()
        """The given-up shards that still needed a record which this shard has deleted."""
        self._given_up: frozenset[int] = frozenset()
        self._trimmed_s = 0.0
        """When trimming should have freed the space after the last change of ``_given_up``."""

    async def give_up(self, shard: int) -> None:
        """Stop keeping the log for a shard. Raises StoreUnavailable."""
        await self._stream.mark_given_up(shard, is_given_up=True)
        self._watch.given_up |= {shard}
        tell_receipts_missing(self._effects.broker, shard, LossReason.SHARD_GIVEN_UP)

    async def free_log(self, state: SharedStreamState) -> None:
        """Free the log space that failed shards occupy. Raises StoreUnavailable.

        Called periodically. A shard that is stalled itself gives up no other shard. So if the disk
        that all shards share is full, nothing is lost, just as without shards.
        """
        watch, stream = self._watch, self._stream
        is_filling = stream.disk.is_filled or state.bytes > state.bytes_max * FILLING_SHARE
        for shard in filter(watch.is_down, self._others):
            if is_filling or shard in watch.given_up:
                await self._tidy_for(shard)
        now_s = asyncio.get_running_loop().time()
        if watch.given_up != self._given_up:
            self._given_up, self._trimmed_s = watch.given_up, now_s + TRIMMED_S
        # The size of a record in NATS includes its subject and headers, so leave a margin.
        is_full = (
            stream.disk.is_filled or state.bytes + 2 * stream.record_bytes_max > state.bytes_max
        )
        is_refused = is_full and self._writer.is_stuck and self._writer.refusal
        if not is_refused or now_s <= self._trimmed_s or self._reader.is_stalled:
            return
        furthest_behind = min([self._index, *self._others], key=watch.needs)
        if furthest_behind != self._index:
            await self._give_up_if_overdue(furthest_behind)
            return
        for shard in filter(watch.is_left_behind, watch.given_up - {self._index}):
            first = max(watch.needs_own[shard], state.first)
            # A given-up shard's last records tell it which wills and events it has published.
            # Nothing else keeps the log full now, so delete the older half of these records.
            watch.needs_own[shard] = (first + await stream.last_of(shard) + 1) // 2
            await self._trim_for(shard)

    async def _tidy_for(self, shard: int) -> None:
        """Cancel the incomplete message of a shard that is down, and trim that shard's records.

        Every reader needs the first fragment of a large message until the last fragment arrives. An
        empty record in the absent shard's name makes the readers discard the fragments. If that
        shard's process only hung, it ends when it reads the empty record.
        """
        stream = self._stream
        if fragment := self._reader.last_fragment(shard):
            (end,) = self._effects.codec.pack(
                RecordContents(), stream.record_bytes_max, shard=shard
            )
            stream.append_for(shard, end, fragment)
        await self._trim_for(shard)

    async def _trim_for(self, shard: int) -> None:
        stream = self._stream
        below = min(self._watch.kept_from(shard), await stream.last_of(shard))
        below = await stream.trim_limit(shard, below)
        if below > 1:  # with a lower number, NATS would purge all records
            await stream.trim(shard, below)

    async def _give_up_if_overdue(self, shard: int) -> None:
        watch = self._watch
        is_overdue = watch.is_sick(shard) and 0 < self._after_s < watch.pinned_s(shard)
        if is_overdue and shard not in watch.given_up:
            await self.give_up(shard)
            log.error(
                "shard %d is given up: the shared log is full, and it has stored nothing for"
                " give_up_after. Its sessions will be reset",
                shard,
            )

    async def note_trim(self, below: int) -> None:
        """Note which given-up shards lose a record when this shard trims up to ``below``.

        Call this before the trim. Raises StoreUnavailable.
        """
        watch = self._watch
        for shard in filter(watch.is_left_behind, watch.given_up - self._passed):
            found = await self._stream.next_own(max(watch.at(shard) - 1, 0))
            if found is not None and found[0] < below:
                self._passed.add(shard)

    def remove_from_groups(self) -> None:
        """Announce failed shards, so that groups prefer members elsewhere. Called periodically.

        A given-up shard loses its memberships only once a record that it needs is deleted. If the
        shard returns earlier, it has lost nothing.
        """
        table, watch = self._effects.table, self._watch
        self._passed &= watch.given_up
        for shard in self._others:
            if not (watch.is_down(shard) or watch.phase(shard) == "lost"):  # it may refuse to start
                continue
            memberships = [table.membership(name, shard) for name in table.groups_of(shard)]
            if memberships and shard in self._passed and watch.is_down(shard):
                verdicts = self._writer.next().contents.given_up
            elif any(membership != without_connections(membership) for membership in memberships):
                verdicts = self._writer.next().contents.silent
            else:
                continue
            if shard not in verdicts:
                verdicts.append(shard)
