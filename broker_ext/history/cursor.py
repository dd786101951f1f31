"""Feeds a consumer the messages of the history, in order and only as fast as it accepts them.

A slow consumer must not make messages pile up in memory. So the consumer has only a position, its
cursor, which is in one of three states:

    live      The consumer is up to date. The router offers each new entry as it is stored.
    lagging   The cursor reads the entries after ``at``, from the cache or from the store.
    paused    The consumer's subscriptions are being changed, and no entry is offered.

A session reads QoS 0 entries (``queue_qos0``) like all others, but stores no delivery for them. An
entry that the stored cursor has passed counts as sent, so each entry arrives at most once
[MQTT-4.3.1-1].
"""

from __future__ import annotations

import asyncio
from typing import Protocol
from weakref import ref

from broker_ext.history.reader import MatchedRange, Reader
from broker_ext.history.retained import RetainedBacklog
from broker_ext.routing.options import Options
from storage.api import Entry
from storage.api.errors import ResumeHistoryUnavailable
from storage.commit.committer import Committer
from storage.rows.kv import MAX_OFFSET
from storage.system.tasks import spawn


class HistoryConsumer(Protocol):
    """A consumer of the history: a session, a group of a shared subscription, a sink."""

    @property
    def has_quota(self) -> bool:
        """Whether the consumer can take a message now."""
        ...

    def take(self, entry: Entry, qos: int, options: Options) -> bool:
        """Accept the next message, or return False to have the message offered again later."""
        ...

    def lost(self, error: ResumeHistoryUnavailable) -> bool:
        """Handle a deleted or damaged message. Return True to continue after the gap."""
        ...

    def failed(self, error: Exception) -> None:
        """Handle a failed read of the history. The next ``pump`` tries again."""
        ...

    def reached(self) -> None:
        """Note that the cursor has become live."""
        ...

    def reader(self) -> Reader:
        """Make a reader for the consumer's subscriptions."""
        ...


class Cursor:
    """The position of one consumer.

    at: the offset up to which the consumer has accepted every matching entry.
    retained: the retained messages of new subscriptions, which are sent between the entries.
    catches_up: the consumer is still reading its initial backlog, and has not been live yet.
    qos0_after: QoS 0 entries up to this offset are skipped. By default, all are skipped.
    """

    __slots__ = (
        "_at",
        "_changes",
        "_committer",
        "_has_read",
        "_lost_through",
        "_pauses",
        "_qos0_drops",
        "_read_under",
        "_reader",
        "_ref",
        "_unoffered",
        "_unoffered_through",
        "catches_up",
        "live",
        "qos0_after",
        "reading",
        "retained",
    )

    def __init__(
        self,
        consumer: HistoryConsumer,
        committer: Committer,
        at: int,
        *,
        retained: RetainedBacklog | None = None,
        qos0_after: int = MAX_OFFSET,
    ) -> None:
        self._ref = ref(consumer)  # weak, so that a session is freed as soon as it ends
        self._committer = committer
        self._at = at
        self._reader: Reader | None = None
        self._pauses = 0
        self._changes = 0
        """Counts pauses and rewinds, which make the result of a running read obsolete."""
        self._lost_through = 0
        self._unoffered: list[Entry] = []
        """Entries that were read but not yet accepted, in reverse order."""
        self._unoffered_through = 0
        self._read_under = 0
        """``Deletions.through`` when those entries were read."""
        self._qos0_drops = 0
        """``Deletions.qos0_drops`` when those entries were read."""
        self.live = False
        self._has_read = False
        self.retained = retained
        self.catches_up = True
        self.qos0_after = qos0_after
        self.reading: asyncio.Task[None] | None = None

    @property
    def at(self) -> int:
        return self._committer.last if self.live else self._at

    @property
    def is_paused(self) -> bool:
        return self._pauses > 0

    @property
    def reader(self) -> Reader:
        """The reader for the consumer's subscriptions."""
        if self._reader is None:
            self._reader = self._consumer.reader()
        return self._reader

    @property
    def _consumer(self) -> HistoryConsumer:
        consumer = self._ref()
        assert consumer is not None, "only the consumer calls"
        return consumer

    # ---------------------------------------------------------------------------- moving

    def fall_behind(self, entry: Entry) -> None:
        """Begin to lag: the consumer has no send quota for an entry that is being stored."""
        self.live = False
        self._at = entry.offset - 1
        self._committer.request_commit()  # uncommitted claims may be using up the send quota

    def go_back(self, offset: int) -> None:
        """Offer the entries after this offset again."""
        self._at = min(offset, self.at)
        self.live = False
        self._unoffered = []
        self._changes += 1

    def skip_through(self, offset: int) -> None:
        """Skip the entries up to an offset. The cursor must be paused."""
        self._at = max(self._at, offset)

    def skip_to_end(self) -> None:
        """Skip all entries without reading them. The caller must know that no entry matches."""
        self._at = self._committer.last

    def pause(self) -> None:
        """Offer nothing while the subscriptions are being changed."""
        self._at = self.at
        self.live = False
        self._unoffered = []
        self._pauses += 1
        self._changes += 1

    def unpause(self) -> None:
        """Continue after ``pause``, with the subscriptions as they are now."""
        self._changes += 1
        self._reader = None
        self._go_on()

    # -------------------------------------------------------------------------- offering

    def pump(self) -> None:
        """Offer the next messages, as far as the consumer has send quota."""
        consumer, retained = self._consumer, self.retained
        while not (self.live or self._pauses or self.reading) and consumer.has_quota:
            if retained and self._at >= retained.behind:
                if not retained.claim():
                    return
            elif self._unoffered:
                if not self._offer():
                    return
            elif self._at >= self._committer.last:  # no reader is needed
                self._reached()
            else:
                self._qos0_drops = self._committer.deletions.qos0_drops
                if (near := self.reader.near(self._at)) is None:
                    self.reading = spawn(self._read(consumer, self._changes))
                else:
                    self._keep(near, self._committer.deletions.through)

    def _keep(self, matched: MatchedRange, read_under: int) -> None:
        """Buffer a range of entries, because the consumer may accept only a few at a time."""
        self._read_under = read_under
        self._unoffered, self._unoffered_through = matched.entries[::-1], matched.through
        if matched.entries:
            self._has_read = True
        else:
            self._at = matched.through

    async def _read(self, consumer: HistoryConsumer, changes: int) -> None:
        """Read the next range from the store, offer its entries, and continue.

        changes: ``_changes`` when the read was requested. A pause may begin before the task runs.
        """
        read_under = self._committer.deletions.through
        try:
            is_first = self.catches_up and not self._has_read
            matched = await self.reader.next(self._at, is_first=is_first)
            if changes == self._changes and consumer.has_quota:
                if matched.lost is not None and not self.pass_gap(matched.lost):
                    return
                self._keep(matched, read_under)
        except Exception as error:  # noqa: BLE001 - the consumer decides
            consumer.failed(error)
            return
        finally:
            self.reading = None
        self.pump()

    def pass_gap(self, lost: ResumeHistoryUnavailable) -> bool:
        """Report a loss to the consumer, once. Returns whether to resume after the loss."""
        if lost.floor <= self._lost_through:
            return True
        self._lost_through = lost.floor
        return self._consumer.lost(lost)

    def _offer(self) -> bool:
        """Offer the buffered entries in order. Return False if some entries have to wait."""
        consumer, reader, matched = self._consumer, self.reader, self._unoffered
        deletions = self._committer.deletions
        if deletions.is_pending:
            self._pauses += 1
            deletions.after(self._go_on)
            return False
        if self._read_under < matched[-1].offset <= deletions.through:
            self._unoffered = []  # deleted since the read; the next read reports the loss
            return True
        if self._qos0_drops != deletions.qos0_drops and any(
            not entry.qos and entry.offset > self.qos0_after for entry in matched
        ):
            self._unoffered = []  # QoS 0 entries were dropped since the read, so read again
            return True
        granted, options, newest, stale = (
            reader.granted,
            reader.options,
            reader.newest,
            reader.stale,
        )
        through = self._unoffered_through
        if self.retained:
            through = min(through, self.retained.behind)
        while matched and matched[-1].offset <= through:
            entry = matched.pop()
            qos = granted(entry)
            if qos <= 0 and (qos or entry.offset <= self.qos0_after):
                continue
            if (entry.expires_ms or newest) and stale and (reason := stale.why(entry)):
                if not stale.must_end(entry):
                    stale.pass_over(entry, reason)
                    continue
                self._pauses += 1
                stale.end([entry, *matched], self._go_on)
            elif consumer.take(entry, qos, options(entry)):
                continue
            matched.append(entry)
            self._at = entry.offset - 1
            return False
        self._at = through
        return True

    def _go_on(self) -> None:
        """End a pause, and continue to offer entries."""
        self._pauses -= 1
        if self._ref() is not None:  # else the session has ended meanwhile
            self.pump()

    def _reached(self) -> None:
        if self.catches_up:  # most devices read only once, when they resume
            self.catches_up, self._reader = False, None
        self.live = True
        self._consumer.reached()
