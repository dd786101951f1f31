"""Stale messages, which have expired or are superseded: a reader passes over them.

A cursor may come to the same message again, and compaction may find it at the same time. So a
reader makes no receipt. It has the store end the message for all subscribers, which the store does
once (``storage.engine.reporting.stale``).

A rule that is added to ``filters`` also stops the delivery of outdated messages that were stored
earlier. The rule does not delete those messages from disk, and they still count as backlog.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

from broker_ext.metrics.counters import DropReason
from broker_ext.routing.private_copies import plain_topic
from broker_ext.routing.router import Router
from storage.api import EndStale, Entry


class StaleMessages:
    """The stale messages that one reader comes to.

    on_passed: counts a message without receipts that is passed over, by its offset.
    """

    __slots__ = ("_ended", "_on_passed", "_router", "why")

    def __init__(
        self,
        router: Router,
        on_passed: Callable[[int, DropReason], None] = lambda *_: None,
    ) -> None:
        self._router = router
        self._ended: Collection[int] = ()
        self.why = router.why_stale
        self._on_passed = on_passed

    def must_end(self, entry: Entry) -> bool:
        """Whether the reader has to call ``end`` before it passes over a stale message."""
        return entry.offset not in self._ended and self._has_receipts(entry)

    def pass_over(self, entry: Entry, reason: DropReason) -> None:
        """Count a stale message, unless it is counted with its receipt."""
        if not self._has_receipts(entry):
            self._on_passed(entry.offset, reason)

    def _has_receipts(self, entry: Entry) -> bool:
        return entry.qos > 0 and self._router.has_receipts(plain_topic(entry.topic))

    def end(self, entries: Iterable[Entry], then: Callable[[], None]) -> None:
        """Have the store end the stale ones of some entries. Calls ``then`` when it will."""
        committer = self._router.committer
        reasons = {entry.offset: reason for entry in entries if (reason := self.why(entry))}
        expired = [offset for offset in reasons if reasons[offset] is DropReason.EXPIRED]
        superseded = [offset for offset in reasons if reasons[offset] is DropReason.SUPERSEDED]

        def submit() -> None:
            committer.submit(EndStale(expired, superseded))
            self._ended = reasons
            then()

        # others may just have claimed one while it was fresh, and the store has to know that
        committer.after(submit)
