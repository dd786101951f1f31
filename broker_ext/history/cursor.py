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
from dataclasses import dataclass
from typing import Protocol
from weakref import ref

from broker_ext.history.reader import MatchedRange, Reader
from broker_ext.history.retained import RetainedBacklog
from broker_ext.routing.options import Options
from storage.api import Entry
from storage.api.errors import ResumeHistoryUnavailable
from storage.commit.committer import Committer
from storage.commit.deletions import Deletions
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


@dataclass(slots=True)
class _BufferedRead:
    """The result of one read, kept because the consumer may accept only a few entries at a time.

    Limits can delete the entries from the store meanwhile. The last two fields reveal that.

    entries: the entries that are still to be offered, with the next entry last.
    through: the last offset that the read has examined, whether that entry matched or not.
    deleted_through: the offset up to which limits had deleted all messages before the read.
    qos0_drops: how often limits had dropped queued QoS 0 messages before the read.
    """

    entries: list[Entry]
    through: int
    deleted_through: int
    qos0_drops: int

    def __bool__(self) -> bool:
        return bool(self.entries)

    def is_outdated(self, deletions: Deletions, qos0_after: int) -> bool:
        """Return whether a limit may have deleted an entry that the consumer would be offered."""
        if self.deleted_through < self.entries[-1].offset <= deletions.through:
            return True
        return self.qos0_drops != deletions.qos0_drops and any(
            not entry.qos and entry.offset > qos0_after for entry in self.entries
        )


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
        "_reader",
        "_ref",
        "_unoffered",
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
        self._unoffered: _BufferedRead | None = None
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
        self._unoffered = None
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
        self._unoffered = None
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
                if not self._offer(self._unoffered):
                    return
            elif self._at >= self._committer.last:  # no reader is needed
                self._reached()
            else:
                deletions = self._committer.deletions
                if (cached := self.reader.near(self._at)) is None:
                    self.reading = spawn(self._read(consumer, self._changes, deletions.qos0_drops))
                else:
                    self._buffer(cached, deletions.through, deletions.qos0_drops)

    def _buffer(self, matched: MatchedRange, deleted_through: int, qos0_drops: int) -> None:
        """Keep the result of a read for ``_offer``, or pass a range in which no entry matches."""
        entries = matched.entries[::-1]
        self._unoffered = _BufferedRead(entries, matched.through, deleted_through, qos0_drops)
        if matched.entries:
            self._has_read = True
        else:
            self._at = matched.through

    async def _read(self, consumer: HistoryConsumer, changes: int, qos0_drops: int) -> None:
        """Read the next range from the store, offer its entries, and continue.

        changes: ``_changes`` when the read was requested. A pause may begin before the task runs.
        qos0_drops: see ``_BufferedRead``.
        """
        deleted_through = self._committer.deletions.through
        try:
            is_first = self.catches_up and not self._has_read
            matched = await self.reader.next(self._at, is_first=is_first)
            if changes == self._changes and consumer.has_quota:
                if matched.lost is not None and not self.pass_gap(matched.lost):
                    return
                self._buffer(matched, deleted_through, qos0_drops)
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

    def _offer(self, buffered: _BufferedRead) -> bool:
        """Offer the buffered entries in order. Return False if some entries have to wait."""
        consumer, reader, matched = self._consumer, self.reader, buffered.entries
        deletions = self._committer.deletions
        if deletions.is_pending:
            self._pauses += 1
            deletions.after(self._go_on)
            return False
        if buffered.is_outdated(deletions, self.qos0_after):
            self._unoffered = None  # read again, which also reports any loss
            return True
        granted, options = reader.granted, reader.options
        newest, stale = reader.newest, reader.stale
        through = buffered.through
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
        self._unoffered = None
        self._consumer.reached()
