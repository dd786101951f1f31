"""Turns a report of deleted messages, or a dropped backlog, into ``dropped`` receipts.

One deletion can need thousands of receipts, which would delay other clients if they were all in one
commit. So the receipts are published in pages. Each page is committed together with the progress
through the report, so a crash neither loses nor repeats a receipt.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

from msgspec.structs import replace

from broker_ext.events.outcomes import DeliveryOutcomes
from broker_ext.events.receipts import Receipts
from broker_ext.events.report_cache import ReportCache
from broker_ext.history.reader import Reader
from broker_ext.history.stale import StaleMessages
from broker_ext.metrics.counters import DropReason
from storage.api import (
    OWN_ONLY,
    Advance,
    Claim,
    Discard,
    DroppedBacklog,
    DropState,
    Entry,
    Snapshot,
    Subscription,
)
from storage.api.errors import EntryDamaged
from storage.api.reports import (
    DROPPED_INCARNATION,
    REPORTS,
    UNSUBSCRIBED,
    MessagesDeleted,
    PendingMessages,
    Scope,
    backlog_name,
)
from storage.engine.owed import addressed, is_owed
from storage.topics.filters import Filters

PAGE: Final = 256
"""The receipts per commit. Other clients wait for at most one page."""

_COUNTED: Final = {
    one.name.lower(): one
    for one in (DropReason.EXPIRED, DropReason.SUPERSEDED, DropReason.RETENTION)
}
"""The drops that are counted when their receipt is published. The messages of a dropped backlog
were already counted when the backlog was dropped."""


def by_filter(subscriptions: Iterable[Subscription]) -> Filters[Subscription]:
    """Return a table that finds the subscriptions of a topic."""
    table: Filters[Subscription] = Filters()
    for subscription in subscriptions:
        table[subscription.filter] = subscription
    return table


def _is_lost(entry: Entry, name: bytes, subscriptions: Filters[Subscription]) -> bool:
    """Return whether a subscriber was owed a queued message, and will not receive it any more.

    name, subscriptions: the subscriber, as described by ``PendingMessages``.
    """
    offset, is_own = entry.offset, entry.origin == name
    matching = addressed(subscriptions.match(entry.topic), offset, is_own=is_own)
    if any(not one.qos or (one.options & OWN_ONLY and not is_own) for one in matching):
        return False  # a subscription that continues still delivers the message
    return is_owed(matching, offset, is_own=is_own) and any(one.qos_at(offset) for one in matching)


def _from(offset: int, pending: PendingMessages) -> PendingMessages:
    """Return the pending messages without those before an offset."""
    subscriptions = [
        one._replace(from_offset=max(one.from_offset, offset - 1)) for one in pending.subscriptions
    ]
    in_flight = [one for one in pending.in_flight if one >= offset]
    return pending._replace(subscriptions=subscriptions, in_flight=in_flight)


class ReceiptPages:
    """Adds receipts to the current page.

    ``of_messages`` and ``of_backlog`` return True when all receipts are published. Otherwise,
    commit the page and call them again. Reads may raise StoreError.

    has_quota: returns whether the subscribers of receipts can accept another receipt.
    size: how many receipts and finished reports the page contains.
    """

    def __init__(
        self,
        receipts: Receipts,
        outcomes: DeliveryOutcomes,
        kept: ReportCache,
        has_quota: Callable[[], bool],
    ) -> None:
        self._kept = kept
        self._outcomes = outcomes
        self._receipts = receipts
        self._committer = receipts.publisher.committer
        self._has_quota = has_quota
        self.size = 0

    @property
    def is_full(self) -> bool:
        """Whether the next receipt has to wait."""
        is_large = self._receipts.publisher.uncommitted_bytes > self._committer.bytes_max
        return self.size >= PAGE or is_large or not self._has_quota()

    def _dropped(self, name: bytes, entry: Entry, reason: str, *, in_flight: bool) -> None:
        if (summary := self._receipts.summary_of(entry)) is not None:
            self._receipts.dropped(name, summary, reason, in_flight=in_flight)
            if reason == UNSUBSCRIBED:  # for other reasons, the list of losses has the backlog
                self._outcomes.remember(name, entry.offset, reason)

    def of_messages(self, key: bytes, report: MessagesDeleted) -> bool:
        """Publish a receipt for each deleted message and each subscriber that was owed it."""
        for done, pending in enumerate(report.subscribers):
            subscriptions, unacknowledged = by_filter(pending.subscriptions), set(pending.in_flight)
            for entry, reason in report.messages:
                in_flight = entry.offset in unacknowledged
                scope = Scope.IN_FLIGHT if in_flight else Scope.QUEUED
                if scope not in report.scope:
                    continue
                if not (in_flight or _is_lost(entry, pending.name, subscriptions)):
                    continue
                if self.is_full and entry.offset:  # a retained copy has no offset to resume from
                    subscribers = [_from(entry.offset, pending), *report.subscribers[done + 1 :]]
                    rest = replace(report, subscribers=subscribers)
                    self._committer.submit(REPORTS.put(rest, key))
                    self._kept.keep(key, rest)
                    return False
                # Only a limit deletes an in-flight message, even if the message is stale.
                why = "retention" if in_flight and reason in _COUNTED else reason
                was_fresh = why == "expired" and entry.expires_ms > pending.dropped_ms
                if pending.dropped_for and (was_fresh or why == "retention"):
                    why = pending.dropped_for
                if why in _COUNTED:
                    self._outcomes.passed_over(pending.name, entry.offset, _COUNTED[why])
                self._dropped(pending.name, entry, why, in_flight=in_flight)
                self.size += 1
        self._committer.submit(DropState(key))
        self.size += 1
        return True

    async def of_backlog(self, consumer_id: int) -> bool:
        """Publish the receipts of a dropped backlog, in-flight messages first, then delete it."""
        snapshot = await self._committer.store.snapshot(backlog_name(consumer_id))
        if snapshot is None or (backlog := snapshot.consumer.dropped) is None:
            return True
        if backlog.through is None:
            return False  # the next commit closes the backlog
        for claim in snapshot.claims:
            if not await self._in_flight(consumer_id, backlog, claim):
                return False
        if not await self._queued(snapshot, backlog):
            return False
        self._committer.submit(Discard(consumer_id, DROPPED_INCARNATION), ignore)
        self.size += 1
        return True

    async def _in_flight(self, consumer_id: int, backlog: DroppedBacklog, claim: Claim) -> bool:
        """Publish the receipts of one claim. Return False if the page fills up first."""
        name, owner = backlog.subscriber, (consumer_id, DROPPED_INCARNATION)
        left = {one.offset: one for one in claim.deliveries}
        summaries = await self._receipts.read(name, list(left))
        deletions = self._committer.deletions
        await deletions.wait()
        for summary in summaries:
            if summary.offset <= deletions.through:
                continue  # a limit has deleted and reported the message meanwhile
            if self.is_full:
                rest = claim._replace(deliveries=tuple(left.values()))
                self._committer.submit(Advance(*owner, claims=[rest]), ignore)
                return False
            self._receipts.dropped(name, summary, backlog.reason, in_flight=True)
            self.size += 1
            left.pop(summary.offset, None)
        self._committer.submit(Advance(*owner, settled=[claim.number]), ignore)
        return True

    async def _queued(self, snapshot: Snapshot, backlog: DroppedBacklog) -> bool:
        """Publish receipts for the next range of queued messages. Return True at the end."""
        consumer, committer = snapshot.consumer, self._committer
        name, through = backlog.subscriber, min(backlog.last_offset(committer.last), committer.last)
        if consumer.cursor >= through or not snapshot.subscriptions:
            return True
        router = self._receipts.publisher.router
        # Bypass the cache, which still has messages that compaction has deleted and reported.
        reader = Reader(committer, snapshot.subscriptions, router=router)
        entries, at, lost = await reader.next(consumer.cursor)
        if lost is not None and isinstance(lost.__cause__, EntryDamaged):
            self._receipts.publisher.gap(name, "damaged")
        entries = await self._without_stale(entries)
        after = committer.deletions.through  # a limit has deleted and reported older entries
        subscriptions = by_filter(snapshot.subscriptions)
        for entry in entries:
            if after < entry.offset <= through and _is_lost(entry, name, subscriptions):
                if self.is_full:
                    at = entry.offset - 1
                    break
                self._dropped(name, entry, backlog.reason, in_flight=False)
                self.size += 1
        if at < through:  # else the caller deletes the backlog with this batch
            committer.submit(Advance(consumer.id, DROPPED_INCARNATION, cursor=at), ignore)
        return at >= through

    async def _without_stale(self, entries: list[Entry]) -> list[Entry]:
        """Have the store report the stale entries, and return the other entries.

        The caller must use the result immediately, and must not check for expiry again. An entry
        that expired between the two checks would get no receipt from either the store or the
        caller.
        """
        stale = StaleMessages(self._receipts.publisher.router)
        while True:
            await self._committer.deletions.wait()
            outdated = {entry.offset: entry for entry in entries if stale.why(entry)}
            if not any(map(stale.must_end, outdated.values())):
                return [entry for entry in entries if entry.offset not in outdated]
            ended = asyncio.Event()
            stale.end(entries, ended.set)
            await ended.wait()


def ignore(_outcome: object) -> None:
    """Ignore the outcome of a write to a dropped backlog, which a full disk may have deleted."""
