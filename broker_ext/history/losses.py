"""Lost backlogs: sessions that are reset or deleted, gaps that are skipped, ACL grace that ends.

Each loss is counted and stored, so that a restart or a failover remembers it. A reset is also
reported to plugins, and to the client by CONNACK.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from itertools import count
from typing import Final

from broker_ext.history.resume import (
    DELETED,
    EXPIRED,
    Finding,
    Verdict,
    is_untold,
    reason_string_of,
)
from broker_ext.metrics.counters import DropReason, Metrics
from broker_ext.metrics.events import Events
from broker_ext.routing.private import PRIVATE
from broker_ext.wire import ReasonString
from storage.api import LOSSES_MAX, LostBacklog, RecordLoss, Snapshot, Subscription
from storage.api.errors import DatabaseGenerationChanged, EntryDamaged, ResumeHistoryUnavailable
from storage.commit.committer import Committer

REPORTED_MAX: Final = 10_000
"""Most findings that wait to be reported to clients. The oldest are forgotten first."""
FILTERS_MAX: Final = 100
"""Most filters that one loss names."""
_DROPS: Final = {
    "reset": DropReason.SESSION_RESET,
    "expired": DropReason.SESSION_EXPIRED,
    "forgotten": DropReason.SESSION_ENDED,
}
"""The drop reason for each kind of deletion."""


class Losses:
    """The losses of all consumers of a broker. Call ``load`` first.

    recent: the newest losses, oldest first.
    resets_to_report: why a session is gone, by client id, until the client surely knows.
    doubts_to_report: the same for a session that resumed unchecked, or after a gap.
    denied: when the first grace period of an online client ends, by client id.
    on_reset: called for each reset with client id, reason, position and floor.
    """

    def __init__(self, metrics: Metrics, events: Events) -> None:
        self._metrics = metrics
        self._committer: Committer
        self.events = events
        self._numbers = count()
        self._by_number: dict[int, LostBacklog] = {}
        self._requested: deque[int] = deque()
        self._unwanted: deque[int] = deque()
        self.recent = self._by_number.values()
        self.resets_to_report: dict[bytes, ReasonString] = {}
        self.doubts_to_report: dict[bytes, ReasonString] = {}
        self._times_reported: dict[bytes, int] = {}
        self.denied: dict[bytes, int] = {}
        self.on_reset: Callable[[bytes, str, int, int], None] | None = None
        self.on_recorded: Callable[[LostBacklog, bool], None] = lambda *_: None
        """Called with the arguments of ``record``, while the batch of that loss is open."""

    async def load(self, committer: Committer, generation: str) -> None:
        """Read the stored losses, and find the clients that have not heard of theirs."""
        self._committer = committer
        for lost in await committer.store.losses():
            self._remember(lost)
        last = {lost.client_id: lost for lost in self.recent if lost.kind in _DROPS}
        told = [lost for lost in last.values() if lost.code or lost.kind == "expired"]
        reads = (committer.store.snapshot(lost.client_id) for lost in told)
        # a damaged record is for its CONNECT to report
        snapshots = await asyncio.gather(*reads, return_exceptions=True)
        for lost, snapshot in zip(told, snapshots, strict=True):
            if isinstance(snapshot, Snapshot) and is_untold(snapshot):
                self.report_reset(lost.client_id, _reason_string(lost, generation))

    # ------------------------------------------------------------------------ for clients

    def report_reset(self, client_id: bytes, reason_string: ReasonString) -> None:
        """Have CONNACK say why the session is gone, until the client has surely received one."""
        self._report(self.resets_to_report, client_id, reason_string)

    def report_doubt(self, client_id: bytes, finding: Finding) -> None:
        """Have CONNACK say that a session is present but may have missed messages."""
        self._report(self.doubts_to_report, client_id, reason_string_of(finding))

    def _report(
        self, reports: dict[bytes, ReasonString], client_id: bytes, reason_string: ReasonString
    ) -> None:
        self.reported(client_id)
        reports[client_id] = reason_string
        if len(reports) > REPORTED_MAX:
            del reports[next(iter(reports))]

    def reported(self, client_id: bytes) -> None:
        """Stop reporting: the client knows, or has asked for a new session."""
        self.resets_to_report.pop(client_id, None)
        self.doubts_to_report.pop(client_id, None)
        self._times_reported.pop(client_id, None)

    def count_report(self, client_id: bytes) -> int:
        """Count a CONNACK that may not have been read. Returns how many this process has sent."""
        times = self._times_reported[client_id] = self._times_reported.get(client_id, 0) + 1
        if len(self._times_reported) > REPORTED_MAX:
            del self._times_reported[next(iter(self._times_reported))]
        return times

    # ---------------------------------------------------------------------- for operators

    def deleted(self, lost: LostBacklog | None) -> None:
        """Count the loss that the store recorded when it deleted a consumer, if there was one."""
        if lost is not None:
            self._remember(lost)
            self._metrics.drop(_DROPS[lost.kind], lost.messages)

    def reset(self, client_id: bytes, finding: Finding) -> None:
        """Report a consumer that is reset because it cannot resume."""
        self.report_reset(client_id, reason_string_of(finding))
        resets = self._metrics.resets
        resets[finding.reason] = resets.get(finding.reason, 0) + 1
        error = finding.error
        self.events.add(
            "reset", client_id, code=finding.code, reason=finding.reason, why=str(error)
        )
        if self.on_reset is not None:
            position = getattr(error, "position", 0)
            self.on_reset(client_id, finding.reason, position, getattr(error, "floor", 0))

    def gap(
        self, client_id: bytes, position: int, lost_through: int, reason: str = "history-pruned"
    ) -> None:
        """Report a consumer that resumes after a gap. The gap counts as one dropped message."""
        self._metrics.gaps += 1
        self._metrics.drop(DropReason.DAMAGED if reason == "damaged" else DropReason.RETENTION)
        why = f"history after {position} is lost through {lost_through}"
        self.events.add("skipped", client_id, why=why)
        now_ms = self._committer.clock.now_ms()
        self.record(LostBacklog(client_id, now_ms, "skipped", 410, reason, position, lost_through))

    def skipped(self, client_id: bytes, error: ResumeHistoryUnavailable) -> None:
        """Report the ``gap`` that a read has found."""
        reason = "damaged" if isinstance(error.__cause__, EntryDamaged) else "history-pruned"
        self.gap(client_id, error.position, error.floor, reason)

    def capped(self, lost: LostBacklog) -> None:
        """Report the oldest messages of a group or sink, which it has skipped at a limit."""
        self._metrics.gaps += 1
        self._metrics.drop(DropReason.RETENTION, lost.messages)
        filters = [topic_filter for topic_filter, _ in lost.filters]
        is_private = any(topic_filter.startswith(PRIVATE) for topic_filter in filters)
        queued_for = "a shared subscription" if is_private else filters
        why = f"{lost.reason} takes the oldest {lost.messages} messages queued for {queued_for}"
        self.events.add("capped", why=why)
        self.events.add("skipped", lost.client_id, why=f"{lost.messages} messages are dropped")
        self.record(lost)

    def grace_ended(
        self, client_id: bytes, denied: Sequence[Subscription], through: int, messages: int
    ) -> None:
        """Report the backlog of subscriptions that were denied too long. The caller counts it."""
        why = f"{messages} queued messages are dropped: denied for longer than denial_grace"
        self.events.add("skipped", client_id, why=why)
        about = client_id, self._committer.clock.now_ms(), "denied", 0, "denial_grace"
        after = min(subscription.from_offset for subscription in denied)
        filters = tuple((s.filter, s.from_offset) for s in denied[:FILTERS_MAX])
        self.record(LostBacklog(*about, after, through, messages, filters))

    def record(self, lost: LostBacklog, *, is_remote: bool = False) -> None:
        """Store a loss, without counting it.

        is_remote: the remote broker of a bridge has lost the bridge's session.
        """
        self._remember(lost)
        self._committer.submit(RecordLoss(lost))
        self.on_recorded(lost, is_remote)

    def _remember(self, lost: LostBacklog) -> None:
        """Add to ``recent``. As in the store, a requested loss evicts only requested ones."""
        ring = self._requested if lost.is_requested else self._unwanted
        ring.append(next(self._numbers))
        self._by_number[ring[-1]] = lost
        if len(ring) > LOSSES_MAX:
            del self._by_number[ring.popleft()]


def _reason_string(lost: LostBacklog, generation: str) -> ReasonString:
    """Return what CONNACK says of a deletion that an earlier process stored."""
    if lost.kind != "reset":
        return EXPIRED if lost.kind == "expired" else DELETED
    error = (
        DatabaseGenerationChanged("", generation, lost.after, lost.through)
        if lost.code == DatabaseGenerationChanged.code
        else ResumeHistoryUnavailable(lost.after, lost.through)
    )
    return reason_string_of(Finding(Verdict.RESET, lost.reason, error))
