"""How many receipts the readers of ``$events/dropped/`` can take without meeting a limit.

A reset may make more receipts than the backlog had messages, and larger ones. So receipts of
reports fill a reader's backlog only up to its *share*: half of the limits of a session, and an
eighth of those of the history. The rest waits until the reader has caught up.

A reader that has been abandoned must not keep the receipts from one that is online. So then it is
waited for PATIENCE_S, and afterwards meets its own limits.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from broker_ext.config.settings import Settings
from broker_ext.events.publisher import PREFIX
from broker_ext.events.reports import Room
from broker_ext.retention.compaction import Compaction
from broker_ext.retention.consumers import Consumers
from storage.api import ConsumerBacklog, CountedBacklog
from storage.api.errors import RecordDamaged
from storage.topics.filters import overlap

PATIENCE_S: Final = 60.0
HISTORY_PART: Final = 8

_DROPPED: Final = PREFIX + b"dropped/"


def _share(of_session: int, of_history: int) -> int:
    """of_history: 0 = no limit."""
    return max(min(of_session // 2, of_history // HISTORY_PART or of_session), 2)


class ReportPace:
    """Measures the backlogs of the readers.

    half: of the share. So much may be published if no reader has more.
    has_reader_elsewhere: a reader is online on another shard.
    """

    def __init__(self, consumers: Consumers, compaction: Compaction, settings: Settings) -> None:
        self.has_reader_elsewhere = False
        self._consumers = consumers
        self._committer = consumers.committer
        self._compaction = compaction
        self._share = Room(
            _share(settings.max_held_messages, compaction.messages_max),
            _share(settings.max_held_bytes, compaction.bytes_max),
        )
        self.half = Room(self._share.messages // 2, self._share.bytes // 2)
        self._full: CountedBacklog | None = None
        """The reader that was last found without room."""
        self._full_since_s = 0.0
        self._abandoned: set[int] = set()

    async def room(self) -> Room | None:
        """Return what may be published now, None = nothing. Raises StoreError."""
        if self._full is not None and await self._is_still_full(self._full):
            return None
        self._full = None
        state = await self._committer.store.log()
        if state.messages <= self.half.messages and state.bytes <= self.half.bytes:
            return self.half
        readers = await self._readers_above_half()
        self._abandoned &= {one.consumer_id for one in readers}
        messages, size = self.half
        for reader in readers:
            if reader.consumer_id in self._abandoned:
                continue
            if self._is_full(reader.owed):
                self._full, self._full_since_s = reader, self._committer.clock.monotonic()
                return None
            messages = min(messages, self._share.messages - reader.owed.messages)
            size = min(size, self._share.bytes - reader.owed.bytes)
        return Room(messages, size)

    def _is_full(self, owed: ConsumerBacklog) -> bool:
        return owed.messages >= self._share.messages or owed.bytes >= self._share.bytes

    async def _is_still_full(self, reader: CountedBacklog) -> bool:
        """Count this one reader again, which costs less than a search."""
        if not self._is_full(await self._consumers.recount(reader)):
            return False
        waited_s = self._committer.clock.monotonic() - self._full_since_s
        if waited_s >= PATIENCE_S and (
            self.has_reader_elsewhere or self._consumers.reports.has_reader_beside(reader.client_id)
        ):
            self._abandoned.add(reader.consumer_id)
            return False
        return True

    async def _readers_above_half(self) -> list[CountedBacklog]:
        consumers, half = self._consumers, self.half
        await consumers.save_positions()
        await self._compaction.run(indexes_all=True)
        stored = await self._committer.store.candidates_above(*half)
        return [
            one
            for one in await consumers.count([*stored, *consumers.online()])
            if (one.owed.messages > half.messages or one.owed.bytes > half.bytes)
            and await self._reads_receipts(one.client_id)
        ]

    async def _reads_receipts(self, client_id: bytes) -> bool:
        snapshot = None
        with suppress(RecordDamaged):  # it cannot resume
            snapshot = await self._committer.store.snapshot(client_id)
        return snapshot is not None and any(
            one.qos and one.filter.startswith(PREFIX) and overlap(one.filter, _DROPPED + b"+")
            for one in snapshot.subscriptions
        )
