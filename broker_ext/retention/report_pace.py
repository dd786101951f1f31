"""Paces ``dropped`` receipts, so that they do not push their subscribers (*readers*) over a limit.

When a limit resets a session, a report describes the deleted backlog, and each of its messages gets
a receipt. These receipts can be more and larger than the messages. Published at once, they would
push the reader over the same limit, and the reader would lose them. So receipts from reports fill a
reader's backlog only up to its *share*: half of the session limits, and an eighth of the history
limits. A reader that has reached its share is *full*, and the remaining receipts wait for it.

All readers get the same receipts, so an abandoned reader would block the receipts for every other
reader. After READER_TIMEOUT_S, receipts therefore stop waiting for a full reader, provided that
another reader is online. The ordinary limits then apply to the full reader.
"""

from contextlib import suppress
from typing import Final

from broker_ext.config.settings import Settings
from broker_ext.events.publisher import PREFIX
from broker_ext.events.reports import Quota
from broker_ext.retention.compaction import Compaction
from broker_ext.retention.consumers import Consumers
from storage.api import Consumer, ConsumerBacklog
from storage.api.errors import RecordDamaged
from storage.topics.filters import overlap

READER_TIMEOUT_S: Final = 60.0
"""How long a full reader may delay the receipts of an online reader."""
HISTORY_PART: Final = 8
"""A reader's share is at most 1/HISTORY_PART of a history limit."""

_DROPPED: Final = PREFIX + b"dropped/"


def _share(of_session: int, of_history: int) -> int:
    """Return a reader's share of a session limit and a history limit (0 for no history limit)."""
    share = of_session // 2
    if history_share := of_history // HISTORY_PART:
        share = min(share, history_share)
    return max(share, 2)  # half of the share must permit a receipt


class ReportPace:
    """Computes the quota for receipts from the backlogs of their readers.

    Counting every consumer's backlog for each quota would be slow. So a quota is at most half of
    the share, which fits every backlog up to the other half. Only larger backlogs are counted.

    half: half of the share.
    has_reader_elsewhere: a reader is online on another shard.
    """

    def __init__(self, consumers: Consumers, compaction: Compaction, settings: Settings) -> None:
        self.has_reader_elsewhere = False
        self._consumers = consumers
        self._committer = consumers.committer
        self._compaction = compaction
        self._share = Quota(
            _share(settings.max_held_messages, compaction.messages_max),
            _share(settings.max_held_bytes, compaction.bytes_max),
        )
        self.half = Quota(self._share.messages // 2, self._share.bytes // 2)
        self._full: dict[bytes, int] = {}
        """When the wait for each full reader began, in ms, by client id."""

    async def quota(self) -> Quota | None:
        """Return how much may be published now, or None to wait. Raises StoreError."""
        if await self._is_still_waiting():
            return None
        readers = await self._readers_above_half()
        self._note_full([reader for reader, owed in readers if self._is_full(owed)])
        if any(map(self._waits_for, self._full)):
            return None
        messages, size = self.half
        for _, owed in readers:
            if not self._is_full(owed):
                messages = min(messages, self._share.messages - owed.messages)
                size = min(size, self._share.bytes - owed.bytes)
        return Quota(messages, size)

    def _is_full(self, owed: ConsumerBacklog) -> bool:
        return owed.messages >= self._share.messages or owed.bytes >= self._share.bytes

    def _note_full(self, readers: list[Consumer]) -> None:
        """Record which readers are full, and when the wait for each reader began.

        Abandoned readers can become full one after the other, and a new wait for each of them would
        add up. So the wait for an offline reader counts from the start of the oldest wait. A reader
        that has disconnected since then may be restarting, so its wait counts from the disconnect.
        """
        now_ms = self._committer.clock.now_ms()
        self._full = {one.client_id: self._full.get(one.client_id, now_ms) for one in readers}
        began_ms = min(self._full.values(), default=now_ms)
        for reader in readers:
            # a reader that reconnects without reading must not extend the wait
            if reader.detached_ms and reader.detached_ms < self._full[reader.client_id]:
                self._full[reader.client_id] = max(began_ms, reader.detached_ms)

    def _waits_for(self, client_id: bytes) -> bool:
        """Return whether receipts have to wait for a full reader."""
        if self._committer.clock.now_ms() < self._full[client_id] + READER_TIMEOUT_S * 1000:
            return True
        reports = self._consumers.reports
        return not (self.has_reader_elsewhere or reports.has_reader_beside(client_id))

    async def _is_still_waiting(self) -> bool:
        """Return whether a known full reader still blocks receipts. Cheaper than a new search."""
        store, now_ms = self._committer.store, self._committer.clock.now_ms()
        for client_id in list(filter(self._waits_for, self._full)):
            with suppress(RecordDamaged):  # the reader cannot resume
                if self._is_full(await store.backlog(client_id, now_ms)):
                    return True
            self._full.pop(client_id, None)
        return False

    async def _readers_above_half(self) -> list[tuple[Consumer, ConsumerBacklog]]:
        """Return the readers whose backlogs exceed half of the share, with these backlogs."""
        consumers, half = self._consumers, self.half
        state = await self._committer.store.log()
        if state.messages <= half.messages and state.bytes <= half.bytes:
            return []
        await consumers.save_positions()
        await self._compaction.run(indexes_all=True)
        stored = await self._committer.store.candidates_above(*half)
        readers: list[tuple[Consumer, ConsumerBacklog]] = []
        for one in await consumers.count([*stored, *consumers.online()]):
            is_above = one.owed.messages > half.messages or one.owed.bytes > half.bytes
            if is_above and (reader := await self._reader(one.client_id)):
                readers.append((reader, one.owed))
        return readers

    async def _reader(self, client_id: bytes) -> Consumer | None:
        """Return the record of a consumer, or None if it does not subscribe to these receipts."""
        with suppress(RecordDamaged):  # the consumer cannot resume
            snapshot = await self._committer.store.snapshot(client_id)
            if snapshot is not None and any(
                one.qos and one.filter.startswith(PREFIX) and overlap(one.filter, _DROPPED + b"+")
                for one in snapshot.subscriptions
            ):
                return snapshot.consumer
        return None
