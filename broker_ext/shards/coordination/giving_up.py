"""How the other shards go on without one that does not read the log.

To give a shard up is to allow that the log is trimmed past it. An operator does that, or a shard
that cannot write because the log is full.

Rule 1. Only a shard that reads the log gives up another. So a disk that all share and that is full
        loses nothing, as without shards.
Rule 2. A shard loses its memberships when a record that it needs is deleted, and no sooner. If it
        returns before that, it has lost nothing.
Rule 3. Every reader needs the first fragment of a large message until the last one comes. If their
        writer is down, another shard appends empty contents in its name. So the fragments never
        happened, and a process that only hung ends.
Rule 4. The last records of a shard that is given up stay, so that it learns which of its wills and
        events the log has had. They go, the oldest first, only if nothing else keeps the log full.

An operator's request may have no effect if another shard returns at the same moment. A shard that
was given up may publish a will twice, if the will's record is missing from the log when the shard
returns: the record was deleted to free space, or a delayed write has not reached NATS yet.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from broker_ext.shards.coordination.heartbeats import ShardWatch
from broker_ext.shards.coordination.skipped_records import GIVEN_UP, tell_receipts_missing
from broker_ext.shards.log.reader import SharedLogReader
from broker_ext.shards.log.records import RecordContents
from broker_ext.shards.log.stream import SharedStream, SharedStreamState
from broker_ext.shards.messages.effects import RecordEffects
from broker_ext.shards.messages.group_assignment import without_connections

FILLING_SHARE: Final = 0.25
"""From here on the log is tidied for shards that are down. It must still take a record for that."""
TRIMMED_S: Final = 6.0
"""How long all shards take to trim the log after a give-up. Meanwhile no other one follows."""

log = logging.getLogger("amqtt_durable.shards")


class AbsentShards:
    """What one shard does about the others that are down or stalled.

    after_s: see ``ShardSettings.give_up_after``.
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
        """The shards that are given up, and that this one has deleted a record for."""
        self._given_up: frozenset[int] = frozenset()
        self._trimmed_s = 0.0
        """When the log has the space that ``_given_up`` frees."""

    async def give_up(self, shard: int) -> None:
        """Stop keeping the log for a shard. Raises StoreUnavailable."""
        await self._stream.mark_given_up(shard, is_given_up=True)
        self._watch.given_up |= {shard}
        tell_receipts_missing(self._effects.broker, shard, GIVEN_UP)

    async def free_log(self, state: SharedStreamState) -> None:
        """Keep other shards from filling the log for good (periodic). Raises StoreUnavailable."""
        watch, stream = self._watch, self._stream
        is_filling = stream.disk.is_filled or state.bytes > state.bytes_max * FILLING_SHARE
        for shard in filter(watch.is_down, self._others):
            if is_filling or shard in watch.given_up:
                await self._tidy_for(shard)
        now_s = asyncio.get_running_loop().time()
        if watch.given_up != self._given_up:
            self._given_up, self._trimmed_s = watch.given_up, now_s + TRIMMED_S
        # a record is refused for its size with the subject and the headers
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
            watch.needs_own[shard] = (first + await stream.last_of(shard) + 1) // 2  # rule 4
            await self._trim_for(shard)

    async def _tidy_for(self, shard: int) -> None:
        """End the fragments of a shard that is down (rule 3), and trim its records as it would."""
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
        if below > 1:  # NATS would take a lower number for all records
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
        """Call before this shard deletes its records below a number. Raises StoreUnavailable."""
        watch = self._watch
        for shard in filter(watch.is_left_behind, watch.given_up - self._passed):
            found = await self._stream.next_own(max(watch.at(shard) - 1, 0))
            if found is not None and found[0] < below:
                self._passed.add(shard)

    def remove_from_groups(self) -> None:
        """Have the members of a shard that is down get no more messages of groups (periodic)."""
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
