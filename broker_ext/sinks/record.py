"""The record of a sink: the write that moves its cursor also enqueues the messages it passed."""

import os
from collections.abc import Callable
from functools import partial

from broker_ext.config.sinks import SinkSettings
from broker_ext.history.arrival import arrived_ms
from broker_ext.history.record import Record, acquire
from broker_ext.routing.router import Router
from storage.api import (
    INCARNATION_BYTES,
    Acquired,
    Advance,
    Cause,
    Entry,
    LossKind,
    LossReason,
    Outcome,
)
from storage.api.outbox import Enqueue


class SinkRecord(Record):
    """The position of one sink. A sink has no deliveries: its messages are in the outbox.

    on_written: called with the messages of each write, and its outcome.
    taken: the messages that the next write enqueues.
    uncommitted: how many writes wait for their commit.
    """

    def __init__(
        self,
        router: Router,
        settings: SinkSettings,
        on_written: Callable[[list[Entry], Outcome], None],
    ) -> None:
        super().__init__(router.committer, router.metrics, b"")
        self.taken: list[Entry] = []
        self.uncommitted = 0
        self._router = router
        self._queue = settings.name.encode()
        self._attempts_max = len(settings.retry) + 1
        self._on_written = on_written

    async def acquire(self, client_id: bytes, reset: Cause | None) -> Acquired:
        """Write a new incarnation on the record. Raises StoreError.

        reset: why the stored position is deleted first, or None to keep the position.
        """
        self.incarnation = os.urandom(INCARNATION_BYTES)
        owner = client_id, self.incarnation, client_id
        why = reset or Cause(
            LossKind.EXPIRED, 0, LossReason.EXPIRED, 0
        )  # a removed sink may be back too late
        return await acquire(self._router, *owner, clean=reset is not None, why=why)

    def collect(self) -> None:
        """Move the cursor and enqueue what was taken, with the open batch."""
        self.joined = False
        if self.cursor is None or (self.cursor.at == self.saved_at and not self.taken):
            return
        taken, self.taken = self.taken, []
        self.saved_at = self.cursor.at
        now_ms = self.committer.clock.now_ms()
        op = Advance(self.consumer_id, self.incarnation, cursor=self.saved_at, checkpoint=True)
        op.enqueue = [
            Enqueue(
                self._queue,
                entry,
                arrived_ms(entry) or now_ms,  # a webhook reports this time as ``time_ms``
                not_before_ms=now_ms,
                attempts_max=self._attempts_max,
            )
            for entry in taken
        ]
        self.uncommitted += 1
        # no retry: on a full disk the messages stay in the history, and are read again
        self.committer.submit(op, partial(self._written, taken), retry=False)

    def _written(self, taken: list[Entry], outcome: Outcome) -> None:
        self.uncommitted -= 1
        if isinstance(outcome, BaseException):
            self.saved_at = -1  # the next write saves the position, wherever it is
        self._on_written(taken, outcome)
