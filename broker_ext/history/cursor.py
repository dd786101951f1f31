"""The position of a consumer in the history, and the messages that come next.

    live      the consumer was offered every entry, and is offered new ones as they are stored
    lagging   entries after ``at`` are still to be offered: from memory, or read from the store
    paused    its subscriptions are being changed: nothing is offered

A session takes the entries with QoS 0 (``queue_qos0``) like all others, but no delivery is stored
for them. The stored cursor alone says that they may have been sent, so each arrives at most once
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
        """Take the next message, or return False without send quota: it is then offered again."""
        ...

    def lost(self, error: ResumeHistoryUnavailable) -> bool:
        """Handle the loss of a message for this consumer. Return True to resume after it."""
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

    at: the offset up to which every entry was taken, or is not wanted.
    retained: the retained messages that a session gets between two entries.
    catches_up: the cursor has never been live.
    qos0_after: entries with QoS 0 up to this offset are not offered. By default none is.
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
        self._ref = ref(consumer)  # weak: so a session is freed as soon as it has ended
        self._committer = committer
        self._at = at
        self._reader: Reader | None = None
        self._pauses = 0
        self._changes = 0
        self._lost_through = 0
        self._unoffered: list[Entry] = []
        """Entries that were read and not taken yet, the next one last."""
        self._unoffered_through = 0
        self._read_under = 0
        """``Deletions.through`` when they were read."""
        self._qos0_drops = 0
        """``Deletions.qos0_drops`` when they were read."""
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
        """Pass over the entries up to an offset, which are given up. The cursor is paused."""
        self._at = max(self._at, offset)

    def skip_to_end(self) -> None:
        """Pass over all entries unread: the caller knows that none of them matches."""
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
        """Keep a range until all of it is taken: a consumer may take one entry at a time."""
        self._read_under = read_under
        self._unoffered, self._unoffered_through = matched.entries[::-1], matched.through
        if matched.entries:
            self._has_read = True
        else:
            self._at = matched.through

    async def _read(self, consumer: HistoryConsumer, changes: int) -> None:
        """Read the next range from the store, offer it, and continue.

        changes: their number when the read was asked for. A pause may begin before the task does.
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
        """Offer the kept range, in order. Returns False if the rest has to wait."""
        consumer, reader, matched = self._consumer, self.reader, self._unoffered
        deletions = self._committer.deletions
        if deletions.is_pending:
            self._pauses += 1
            deletions.after(self._go_on)
            return False
        if self._read_under < matched[-1].offset <= deletions.through:
            self._unoffered = []  # the next read finds the loss
            return True
        if self._qos0_drops != deletions.qos0_drops and any(
            not entry.qos and entry.offset > self.qos0_after for entry in matched
        ):
            self._unoffered = []  # the next read finds what is left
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
        self._pauses -= 1
        if self._ref() is not None:  # else the session has ended meanwhile
            self.pump()

    def _reached(self) -> None:
        if self.catches_up:  # most devices read only once, when they resume
            self.catches_up, self._reader = False, None
        self.live = True
        self._consumer.reached()
