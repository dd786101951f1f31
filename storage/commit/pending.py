"""The writes of one commit, together with the callbacks that wait for them."""

import asyncio
import logging
from collections.abc import Callable, Sequence
from functools import partial
from itertools import compress
from typing import Protocol

from storage.api import DropQos0, Entry, Op, Outcome, Prune, Retain, settle
from storage.api.errors import StoreError
from storage.commit.steps import SharedSteps

type Done = Callable[[Outcome], None]
"""Called in the event loop with the outcome of an operation, or the exception that it met."""

log = logging.getLogger("amqtt_durable.store")


class Participant(Protocol):
    """A consumer that writes once for each batch."""

    def collect(self) -> None:
        """Add operations to the open batch, which is closed right after."""
        ...


class PendingBatch:
    """A batch that is being filled or committed.

    entries: the messages to append to the history.
    ops: the other operations.
    done: for each operation, the callback that gets its outcome.
    retry: for each operation, whether it stays in the batch while the store cannot write.
    after: the callbacks that run after the commit.
    barriers: the futures that fail if the store cannot write.
    participants: the consumers that add their operations when the batch is closed.
    appended_bytes: about how much the batch adds to the store.
    confirms_ownership: commit the batch even if it is empty, to prove that this node is still the
        cluster's owner.
    """

    __slots__ = (
        "_committed",
        "after",
        "appended_bytes",
        "barriers",
        "confirms_ownership",
        "done",
        "entries",
        "ops",
        "participants",
        "retry",
    )

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self.ops: list[Op] = []
        self.done: list[Done] = []
        self.retry: list[bool] = []
        self.after: list[Callable[[], None]] = []
        self.barriers: list[asyncio.Future[None]] = []
        self.participants: dict[Participant, None] = {}
        self.appended_bytes = 0
        self.confirms_ownership = False
        self._committed: asyncio.Future[None] | None = None

    def committed(self) -> asyncio.Future[None]:
        """Return a future that is done when the batch is committed, without requesting the commit.

        All callers share the future, so no caller may cancel it.
        """
        if self._committed is None:
            self._committed = asyncio.get_running_loop().create_future()
            self.after.append(partial(settle, self._committed, None))
        return self._committed

    @property
    def is_one_message_write(self) -> bool:
        """Whether the batch only appends to the history, or only stores one retained message.

        Such a batch is retried after any error, because a PUBACK must not follow a failed write.
        """
        return not self.ops or (not self.entries and [type(op) for op in self.ops] == [Retain])

    def collect(self) -> None:
        """Have the participants add their operations.

        Participants that join during this call remain in ``participants``.
        """
        joined, self.participants = self.participants, {}
        for participant in joined:
            try:
                participant.collect()
            except Exception:
                # a bug in one session: the others are still written
                log.exception("the changes of a session could not be added to the commit")

    def complete(self, outcomes: Sequence[Outcome]) -> None:
        """Run all callbacks, because the batch is committed."""
        # outcomes first: a connection that lost its session closes before it sends acknowledgements
        for done, outcome in zip(self.done, outcomes, strict=True):
            call_done(done, outcome)
        for call in self.after:
            try:
                call()
            except Exception:
                log.exception("a callback after a commit failed")

    def fail_impatient(self, error: StoreError) -> None:
        """Remove the operations that are not tried again, and fail them and the barriers."""
        while self.barriers:
            settle(self.barriers.pop(), error)
        self._fail_except(self.retry, error)

    def fail_compaction(self, error: StoreError) -> bool:
        """Remove the operations of compaction, and fail them. Return whether there were any."""
        stays = [not isinstance(op, (Prune, DropQos0)) for op in self.ops]
        self._fail_except(stays, error)
        return not all(stays)

    def _fail_except(self, stays: Sequence[bool], error: StoreError) -> None:
        gone = [done for done, is_kept in zip(self.done, stays, strict=True) if not is_kept]
        self.ops = list(compress(self.ops, stays))
        self.done = list(compress(self.done, stays))
        self.retry = list(compress(self.retry, stays))
        for done in gone:
            call_done(done, error)

    def taken_apart(self) -> list[PendingBatch]:
        """Split the batch into one batch for the entries and one for each operation or step.

        The last part gets the callbacks that wait for the whole batch.
        """
        parts = []
        if self.entries:
            parts.append(PendingBatch())
            parts[0].entries = self.entries
        for op, done, retry in zip(self.ops, self.done, self.retry, strict=True):
            writes = done.taken_apart() if isinstance(done, SharedSteps) else [(op, done)]
            for one, its_done in writes:
                part = PendingBatch()
                part.ops, part.done, part.retry = [one], [its_done], [retry]
                parts.append(part)
        parts[-1].after = self.after
        parts[-1].barriers = self.barriers
        parts[-1].appended_bytes = self.appended_bytes
        return parts


def call_done(done: Done, outcome: Outcome) -> None:
    """Pass an outcome to its callback, and log any exception."""
    try:
        done(outcome)
    except Exception:
        # a bug in one session: the others of this batch still get their outcomes
        log.exception("a callback after a commit failed")
