"""Publishes the events and receipts for sessions, backlogs and messages that the store deleted.

A store operation cannot publish a message. So a deletion leaves a report, or a *dropped backlog*: a
record that keeps a former subscriber's messages until they have receipts (``storage.api.reports``).

The event for a deleted session is published immediately, so that it precedes the client's next
event. Receipts follow a page at a time (``events.receipt_pages``), only as fast as their
subscribers, the *readers*, consume them (``retention.report_pace``).

Unpublished receipts occupy disk space. They are abandoned, and replaced by a ``gap`` event, when
the history has to shrink, when the disk is full, or when more than DUE_MAX reports are waiting.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import batched
from typing import Final, NamedTuple

from broker_ext.events.outcomes import DeliveryOutcomes
from broker_ext.events.publisher import DISK_FULL, PREFIX
from broker_ext.events.receipt_pages import PAGE, ReceiptPages, by_filter, ignore
from broker_ext.events.receipts import Receipts
from broker_ext.events.report_cache import ReportCache
from broker_ext.history.followers import records_of
from broker_ext.history.reader import RANGES_MAX
from broker_ext.history.record import acquire
from broker_ext.metrics.events import text_of
from storage.api import (
    INCARNATION_BYTES,
    Bind,
    CloseBacklog,
    Detach,
    Discard,
    DropState,
    LossKind,
    LossReason,
    Snapshot,
    StateKind,
    Subscribe,
    Subscription,
    Unsubscribe,
)
from storage.api.errors import Fenced, RecordDamaged, StoreError
from storage.api.generations import is_later_generation
from storage.api.reports import (
    DROPPED_INCARNATION,
    DROPPED_PREFIX,
    REPORTING,
    REPORTS,
    UNREPORTED,
    MessagesDeleted,
    Reported,
    SessionDeleted,
    StoredReport,
    backlog_name,
)
from storage.system.tasks import Tasks

log = logging.getLogger("amqtt_durable.receipts")

AGAIN_S: Final = 0.5
"""Time until the next attempt after the store could not be read or written."""
QUOTA_RETRY_S: Final = 0.05
STALL_S: Final = 1.0
"""An exhausted quota is polled every QUOTA_RETRY_S at first, and after STALL_S every STALL_S."""
DUE_MAX: Final = 100_000
"""How many reports may wait for slow readers."""
NAMED_MAX: Final = 16
"""Up to this many abandoned backlogs get a ``gap`` event each. More share one event."""

_INCARNATION: Final = b"events, receipts"[:INCARNATION_BYTES]
RESTORED_THROUGH: Final = StateKind[int](b"\x00restored-through", int)
"""The last offset that an earlier generation of the store may have sent."""

type _Due = bytes | int
"""The key of a report of deleted messages, or the consumer id of a dropped backlog."""


class Quota(NamedTuple):
    """How many receipts, and how many bytes, the readers can accept."""

    messages: int
    bytes: int


async def _unlimited_quota() -> Quota | None:
    return Quota(1 << 62, 1 << 62)


class Reports:
    """The reports of one broker. Call ``load`` and ``start`` before clients connect.

    has_events: whether to publish events for deleted sessions.
    quota: returns how much may be published now, or None if receipts have to wait.
    """

    def __init__(self, receipts: Receipts, outcomes: DeliveryOutcomes, *, has_events: bool) -> None:
        self.quota: Callable[[], Awaitable[Quota | None]] = _unlimited_quota
        self._quota_until = Quota(0, 0)
        """The values of the publisher's counters at which the current quota is used up."""
        self.outcomes = outcomes
        self._receipts = receipts
        self._publisher = receipts.publisher
        self._committer = receipts.publisher.committer
        self._kept = ReportCache(self._committer.store)
        self._pages = ReceiptPages(receipts, outcomes, self._kept, self._has_quota)
        self._has_events = has_events
        self._due: deque[_Due] = deque()
        self._offsets: dict[bytes, range] = {}
        """The offsets of the messages in each waiting report, by the report's key."""
        self._given_up = range(0)
        """A range that includes the messages of all abandoned reports."""
        self._tasks = Tasks()
        self._task: asyncio.Task[None] | None = None
        self._idle = asyncio.Event()
        self._idle.set()
        self._changing = asyncio.Lock()
        """Locked while a report is being read and updated."""
        self._must_commit = False
        """Whether an update of a report must be committed before the report is read again."""
        self._is_running = False

    # ------------------------------------------------------------------------------- life cycle

    async def load(self) -> None:
        """Queue the dropped backlogs that the last run left. Raises StoreError.

        Call this method before any new backlog is dropped.
        """
        store = self._committer.store
        async for consumer in records_of(store, DROPPED_PREFIX):
            with suppress(RecordDamaged):  # `amqtt-durable check` reports the damage
                if (backlog := await store.snapshot(consumer.client_id)) is None:
                    continue
                for subscription in backlog.subscriptions:
                    if subscription.qos:  # no new message may be stored for a dropped backlog
                        self._publisher.router.count(subscription.filter, -1)
                self._close([backlog])

    async def start(self, states: Sequence[bytes], filters: Sequence[bytes]) -> None:
        """Publish what the last run has left, and tell the store what to report from now on.

        filters: the topic filters of the messages that get receipts.
        Raises StoreError.
        """
        for key in UNREPORTED.among(states):
            self._publisher.gap(b"", "upgrade")
            self._committer.submit(DropState(key))
        for key in REPORTS.among(states):
            if (report := await self._kept.take(key)) is not None:
                self.add([StoredReport(key, report)])
        self._is_running = True  # only now, so that a session's event precedes its receipts
        if self._due:
            self._start()
        try:
            await self._configure(filters)
        except RecordDamaged as error:
            log.error("deletions are not published: %s; see `amqtt-durable check`", error)  # noqa: TRY400

    async def note_restore(self, states: Sequence[bytes], *, publishes_gap: bool) -> None:
        """Note, once for each new generation, which messages the old generation may have sent.

        A shard must have caught up, because it may also have sent what it reads from the shared
        log again.

        publishes_gap: also publish a ``gap``, because the last commits may be gone.
        Raises StoreError.
        """
        committer = self._committer
        if RESTORED_THROUGH.among(states):
            self._receipts.restored_through = await RESTORED_THROUGH.read(committer.store) or 0
        with suppress(RecordDamaged):  # ``start`` logs it
            stored, state = await committer.store.snapshot(REPORTING), await committer.store.log()
            if stored is None:  # events and receipts were off, perhaps only until after a backup
                if is_later_generation(state.generation):
                    self._mark_restored()
            elif stored.consumer.generation != state.generation:
                if publishes_gap:
                    self._publisher.gap(b"", LossReason.GENERATION_CHANGED)
                self._mark_restored()
                committer.submit(Bind(stored.consumer.id, _INCARNATION, state.head))

    def _mark_restored(self) -> None:
        self._receipts.restored_through = self._committer.last
        self._committer.submit(RESTORED_THROUGH.put(self._committer.last))

    async def _configure(self, filters: Sequence[bytes]) -> None:
        """Store the filters in the REPORTING record, which tells the store what to report."""
        committer, is_wanted = self._committer, self._has_events or bool(filters)
        stored = await committer.store.snapshot(REPORTING)
        had = set() if stored is None else {one.filter for one in stored.subscriptions}
        wanted = set(filters)
        if (stored is not None, had) == (is_wanted, wanted):
            return
        acquired = await acquire(self._publisher.router, REPORTING, _INCARNATION, REPORTING)
        assert acquired.snapshot is not None
        owner = acquired.snapshot.consumer.id, _INCARNATION
        if not is_wanted:
            await committer.apply(Discard(*owner))
            return
        await asyncio.gather(
            committer.begin(Unsubscribe(*owner, tuple(sorted(had - wanted)))),
            committer.begin(
                Subscribe(*owner, tuple(Subscription(f, 0, 0) for f in sorted(wanted)))
            ),
            committer.begin(Detach(*owner, committer.clock.now_ms())),
        )

    async def close(self) -> None:
        """Stop publishing receipts. The remaining receipts are published after the next start."""
        self._is_running = False
        await self._tasks.cancel()
        self._idle.set()

    @property
    def is_busy(self) -> bool:
        """Whether receipts are being published, and do not wait for a stalled reader or disk."""
        return not self._idle.is_set()

    async def published(self) -> None:
        """Wait until ``is_busy`` is false."""
        await self._idle.wait()

    @property
    def has_backlogs(self) -> bool:
        """Whether dropped backlogs take space in the history."""
        return any(isinstance(due, int) for due in self._due)

    def may_be_unreported(self, offset: int) -> bool:
        """Return whether a message may be in an unpublished report, unknown to ``outcomes``."""
        return any(offset in offsets for offsets in (self._given_up, *self._offsets.values()))

    def has_reader_beside(self, client_id: bytes) -> bool:
        """Return whether any other online client subscribes to all ``dropped`` receipts."""
        audience = self._publisher.router.audience(PREFIX + b"dropped/")
        receivers = (*audience.durable, *audience.direct) if audience is not None else ()
        return any(receiver.client_id != client_id for receiver, _, _ in receivers)

    # --------------------------------------------------------------------------- from the store

    def add(self, reported: Sequence[Reported]) -> None:
        """Accept the reports and dropped backlogs of a batch, after its operations' callbacks."""
        backlogs = []
        for one in reported:
            if isinstance(one, Snapshot):
                backlogs.append(one)
            elif isinstance(one.report, SessionDeleted):
                self._session_deleted(one.report)
                self._committer.submit(DropState(one.key))
            else:
                self._kept.keep(one.key, one.report)
                self._due.append(one.key)
                if offsets := [entry.offset for entry, _ in one.report.messages if entry.offset]:
                    self._offsets[one.key] = range(min(offsets), max(offsets) + 1)
                self._start()
        if backlogs:
            # Run after the tasks that await the deletions, because those tasks update the router.
            asyncio.get_running_loop().call_soon(self._close, backlogs)
            self._start()

    def _session_deleted(self, report: SessionDeleted) -> None:
        kind, code, reason, at_ms, *_ = report.cause
        if not self._has_events or reason == LossReason.NO_CONNACK:
            return
        event = "reset" if code else "ended"
        if kind == LossKind.EXPIRED:
            event, reason = "expired", LossReason.EXPIRED  # whether the timer or a CONNECT found it
        fields: dict[str, object] = {
            "client_id": text_of(report.client_id),
            "user": text_of(report.user.strip(b"\0")),
            "code": code or None,
            "reason": reason,
            "messages": report.messages,
        }
        self._publisher.add(event, report.client_id, fields, at_ms=at_ms)

    def _close(self, backlogs: Sequence[Snapshot]) -> None:
        """Queue dropped backlogs, once the router stores no more messages for them.

        Most are empty, and are deleted at once. Clients can unsubscribe faster than their backlogs
        could be read one by one, so the receipts behind those backlogs would wait ever longer.
        """
        committer = self._committer
        for backlog in backlogs:
            record = backlog.consumer
            if self._is_known_empty(backlog):
                committer.submit(Discard(record.id, DROPPED_INCARNATION), ignore)
                continue
            if record.dropped is not None and record.dropped.through is None:
                committer.submit(CloseBacklog(record.id, committer.last), ignore)
                # That commit will fail, and ``_run`` then abandons the backlog.
                self._must_commit |= committer.full
            self._due.append(record.id)
        self._start()

    def _is_known_empty(self, backlog: Snapshot) -> bool:
        """Return whether the newest messages in memory prove that a backlog has no message."""
        if backlog.claims:
            return False
        after, filters = (
            backlog.consumer.cursor,
            by_filter(s for s in backlog.subscriptions if s.qos),
        )
        found = self._committer.since(after, filters.match, list(filters), ranges_max=RANGES_MAX)
        return found is not None and not any(entry.qos for entry in found)

    # ------------------------------------------------------------------------------- publishing

    def _start(self) -> None:
        if self._is_running and self._task is None:
            self._idle.clear()
            self._task = self._tasks.spawn(self._run())

    async def _run(self) -> None:
        try:
            await asyncio.sleep(0)  # ``_close`` may be about to add the backlogs
            while self._due or self._pages.size:
                try:
                    await self._publish_next()
                except StoreError as error:
                    log.debug("receipts are postponed: %s", error)  # the committer logs it
                    if self._committer.full:
                        with suppress(StoreError):  # the next attempt finds the backlogs again
                            await self.give_up_backlogs(DISK_FULL)
                        self._idle.set()  # retention must not wait for these receipts
                    await asyncio.sleep(AGAIN_S)
        finally:
            self._task = None
            self._idle.set()

    async def _publish_next(self) -> None:
        """Commit the page, wait for quota, or add receipts to the page. Raises StoreError."""
        pages = self._pages
        is_done = not self._due or pages.is_full or self._committer.is_crowded
        if self._must_commit or (pages.size and is_done):
            await self._commit()
        elif not self._has_quota():
            await self._wait_for_quota()
        else:
            self._idle.clear()
            async with self._changing:
                if self._must_commit or not self._due:
                    return  # the reports have changed meanwhile
                if await self._add_to_page(self._due[0]):
                    if isinstance(due := self._due.popleft(), bytes):
                        self._offsets.pop(due, None)
                else:
                    self._must_commit = True

    async def _add_to_page(self, due: _Due) -> bool:
        """Add receipts of a report or dropped backlog. Return whether all are published."""
        try:
            if isinstance(due, int):
                return await self._pages.of_backlog(due)
            report = await self._kept.take(due)
        except RecordDamaged as error:
            log.error("receipts are lost: %s; see `amqtt-durable check`", error)  # noqa: TRY400
            return True
        except StoreError:
            self._must_commit = True  # some receipts may already be on the page
            raise
        return not isinstance(report, MessagesDeleted) or self._pages.of_messages(due, report)

    async def _commit(self) -> None:
        self._must_commit = False
        try:
            await self._committer.barrier(fails_if_full=True)
        except StoreError:
            self._must_commit = True
            raise
        self._pages.size = 0

    def _has_quota(self) -> bool:
        publisher, until = self._publisher, self._quota_until
        return publisher.events < until.messages and publisher.bytes < until.bytes

    async def _wait_for_quota(self) -> None:
        committer, publisher, waited_s = self._committer, self._publisher, 0.0
        while self._due:
            events, size = publisher.events, publisher.bytes
            if (quota := await self.quota()) is not None:
                self._quota_until = Quota(events + quota.messages, size + quota.bytes)
                return
            if len(self._due) > DUE_MAX:
                await self._give_up("readers-behind", lambda _: True)
            elif waited_s >= STALL_S:
                if self.has_backlogs and (committer.is_nearly_full or committer.full):
                    await self.give_up_backlogs(DISK_FULL)
                self._idle.set()
            pause_s = QUOTA_RETRY_S if waited_s < STALL_S else STALL_S
            await asyncio.sleep(pause_s)
            waited_s += pause_s

    # -------------------------------------------------------------------------------- giving up

    async def give_up_backlogs(self, reason: str) -> None:
        """Delete the dropped backlogs without their receipts. Raises StoreError."""
        await self._give_up(reason, lambda due: isinstance(due, int))

    async def _give_up(self, reason: str, is_unwanted: Callable[[_Due], bool]) -> None:
        """Delete the selected reports and backlogs, and publish ``gap`` instead of receipts."""
        committer = self._committer
        async with self._changing:
            await committer.barrier()
            unwanted = list(filter(is_unwanted, self._due))
            for name, messages in await self._missing(unwanted):
                # Publish before deleting, so that a crash in between cannot hide the gap.
                self._publisher.gap(name, reason, messages)
            for some in batched(unwanted, PAGE, strict=False):
                await asyncio.gather(*map(self._delete, some))
            deleted = set(unwanted)
            self._due = deque(due for due in self._due if due not in deleted)

    async def _missing(self, unwanted: list[_Due]) -> list[tuple[bytes, int]]:
        """Return each subscriber that loses receipts, with an upper bound for their number.

        The result ``[(b"", 0)]`` means that any subscriber may be affected.
        """
        backlogs = [due for due in unwanted if isinstance(due, int)]
        if len(backlogs) < len(unwanted) or len(backlogs) > NAMED_MAX:
            return [(b"", 0)]
        store, missing = self._committer.store, []
        for name in map(backlog_name, backlogs):
            with suppress(RecordDamaged):  # `amqtt-durable check` reports the damage
                snapshot = await store.snapshot(name)
                if snapshot is not None and (backlog := snapshot.consumer.dropped) is not None:
                    owed = await store.backlog(name, through=backlog.through)
                    if owed.messages:
                        missing.append((backlog.subscriber, owed.messages))
        return missing

    async def _delete(self, due: _Due) -> None:
        if isinstance(due, int):
            with suppress(Fenced, RecordDamaged):  # already deleted, or `check` reports it
                await self._committer.delete(Discard(due, DROPPED_INCARNATION))
        else:
            self._kept.forget(due)
            await self._committer.apply(DropState(due))
            if offsets := self._offsets.pop(due, None):
                known = self._given_up or offsets
                start, stop = min(known.start, offsets.start), max(known.stop, offsets.stop)
                self._given_up = range(start, stop)
