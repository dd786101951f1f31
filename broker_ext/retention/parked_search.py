"""Finds and counts the backlogs that an edit of the configuration has left behind.

The record of a sink or bridge normally never expires. It gets a deadline when the sink or bridge is
removed from the configuration, and so does a record for the messages that no pattern of a bridge
matches. Such a backlog is *parked*: nothing delivers it, unless the edit is undone in time.

The store alone tells which backlogs are parked, so commands can also do this without a broker.
"""

from collections.abc import Container, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from broker_ext.config.bridges import BRIDGE_PREFIX
from broker_ext.history.backlog_moves import stored_names
from broker_ext.history.followers import records_of
from broker_ext.history.parked import parked_filters, parked_name
from broker_ext.history.reader import Reader
from broker_ext.history.renames import spare_name
from broker_ext.metrics.events import text_of
from broker_ext.retention.parked_advice import ParkedBacklog
from storage.api import SINK_PREFIX, Snapshot
from storage.api.errors import RecordDamaged
from storage.commit.committer import Committer

RECOUNT_MS: Final = 600_000
"""How long a count is reused at most. Nothing else shows that a parked message has become stale."""


@dataclass(slots=True)
class _HistoryCount:
    """What a parked record is owed in the history.

    through: every later message is still to be counted.
    """

    snapshot: Snapshot
    at_ms: int
    through: int
    messages: int
    patterns: Sequence[str]


class ParkedSearch:
    """Finds the parked backlogs. A count can take seconds, so it is reused until it changes."""

    def __init__(self, committer: Committer) -> None:
        self._committer = committer
        self._store = committer.store
        self._counts: dict[bytes, _HistoryCount] = {}

    async def find(self) -> list[ParkedBacklog]:
        """Return the parked backlogs, even if empty, earliest deadline first. Raises StoreError."""
        found: list[ParkedBacklog] = []
        configured: set[bytes] = set()  # a bridge's own record comes before its parked records
        for prefix in (SINK_PREFIX, BRIDGE_PREFIX):
            async for record in records_of(self._store, prefix):
                if record.deadline_ms is None:
                    configured.add(record.client_id)
                    continue
                with suppress(RecordDamaged):  # `check` reports the damage
                    if (snapshot := await self._store.snapshot(record.client_id)) is not None:
                        found.append(await self._describe(snapshot, configured))
        for ended in self._counts.keys() - {one.snapshot.consumer.client_id for one in found}:
            del self._counts[ended]
        return sorted((one for one in found if one.deadline_ms), key=lambda one: one.deadline_ms)

    async def _describe(self, snapshot: Snapshot, configured: Container[bytes]) -> ParkedBacklog:
        client_id = snapshot.consumer.client_id
        count = self._counts.get(client_id)
        if count is None or await self._has_changed(count, snapshot):
            count = self._counts[client_id] = await self._count(snapshot)
        messages, patterns = count.messages, count.patterns
        if parked := parked_name(client_id):
            is_configured = BRIDGE_PREFIX + parked[0].encode() in configured
            return ParkedBacklog("bridge", parked[0], messages, snapshot, patterns, is_configured)
        if client_id.startswith(BRIDGE_PREFIX):
            name = text_of(client_id.removeprefix(BRIDGE_PREFIX))
            spare = spare_name(name, await stored_names(self._store, BRIDGE_PREFIX))
            return ParkedBacklog("bridge", name, messages, snapshot, spare=spare)
        queue = client_id.removeprefix(SINK_PREFIX)
        queues = await self._store.outbox.backlog()
        messages += sum(one.waiting for one in queues if one.queue == queue)
        spare = spare_name(text_of(queue), await stored_names(self._store, SINK_PREFIX))
        return ParkedBacklog("sink", text_of(queue), messages, snapshot, spare=spare)

    async def _has_changed(self, count: _HistoryCount, snapshot: Snapshot) -> bool:
        """Return whether a count is outdated. The snapshot shows what a limit has deleted."""
        committer = self._committer
        if snapshot != count.snapshot or committer.clock.now_ms() >= count.at_ms + RECOUNT_MS:
            return True
        if snapshot.consumer.dropped is None and count.through < committer.head:
            later = await Reader(committer, snapshot.subscriptions).next(count.through)
            if later.entries or later.lost:
                return True
            count.through = later.through
        return False

    async def _count(self, snapshot: Snapshot) -> _HistoryCount:
        client_id = snapshot.consumer.client_id
        now_ms, head = self._committer.clock.now_ms(), self._committer.head
        messages = (await self._store.backlog(client_id, now_ms)).messages
        patterns = []
        if parked_name(client_id):
            patterns = await parked_filters(self._store, snapshot, messages, now_ms)
        return _HistoryCount(snapshot, now_ms, head, messages, patterns)
