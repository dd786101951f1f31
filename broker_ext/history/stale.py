"""Lets a cursor skip *stale* messages: messages that have expired or are superseded.

A stale message may need a receipt, which must be published only once. But a cursor can reach the
same message twice, and compaction can find the message at the same time. So the cursor publishes no
receipt itself. Instead, the store *ends* the message: it reports the message once, for all
subscribers (``storage.engine.reporting.stale``).

A rule that is added to ``filters`` also stops the delivery of outdated messages that were stored
earlier. The rule does not delete those messages from disk, and they still count as backlog.
"""

from collections.abc import Callable, Collection, Iterable

from broker_ext.metrics.counters import DropReason
from broker_ext.routing.private_copies import plain_topic
from broker_ext.routing.router import Router
from storage.api import EndStale, Entry


class StaleMessages:
    """Handles the stale messages that one cursor encounters.

    on_passed: called with the offset and drop reason of each skipped message that has no receipts.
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
        """Return whether the cursor must call ``end`` before skipping a stale message."""
        return entry.offset not in self._ended and self._has_receipts(entry)

    def pass_over(self, entry: Entry, reason: DropReason) -> None:
        """Count a stale message, unless it is counted with its receipt."""
        if not self._has_receipts(entry):
            self._on_passed(entry.offset, reason)

    def _has_receipts(self, entry: Entry) -> bool:
        return entry.qos > 0 and self._router.has_receipts(plain_topic(entry.topic))

    def end(self, entries: Iterable[Entry], then: Callable[[], None]) -> None:
        """Have the store report the stale messages among ``entries``.

        then: called as soon as the operation is submitted.
        """
        committer = self._router.committer
        reasons = {entry.offset: reason for entry in entries if (reason := self.why(entry))}
        expired = [offset for offset in reasons if reasons[offset] is DropReason.EXPIRED]
        superseded = [offset for offset in reasons if reasons[offset] is DropReason.SUPERSEDED]

        def submit() -> None:
            committer.submit(EndStale(expired, superseded))
            self._ended = reasons
            then()

        # Another consumer may have claimed a message just before it became stale. That claim must
        # reach the store first.
        committer.after(submit)
