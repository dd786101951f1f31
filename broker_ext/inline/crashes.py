"""Finds the message whose call ends the process, for example in a C library or by using all memory.

Such a message would otherwise end the process again after each start. A first attempt must cost no
write, so the search narrows down over three crashes:

1. After the first crash, all unsettled messages are redelivered. Before their calls, they are
   *marked* in the store. A fast handler marks many messages with one commit.
2. After the second crash, the messages that are still marked are *suspects*. Each suspect is marked
   again by itself, and no two suspects run together.
3. After the third crash, the message with two marks becomes a dead letter.

Any end of a call removes its marks, so neither a normal stop nor a kill between calls counts. The
marks are stored in ``Delivery.attempts``. A retry needs no marks: the outbox records each lease
that a crash has ended, and leases such a message alone from then on. Only if two handlers have
suspects among their retries can a crash count against the retry that waits for its turn.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from itertools import islice, takewhile
from typing import Final

from broker_ext.delivery.ledger import InFlightMessage
from broker_ext.history.record import Record
from storage.api.errors import StoreUnavailable
from storage.api.outbox import Failure, Message
from storage.commit.committer import Committer

CRASHES_MAX: Final = 3
GROUP_S: Final = 0.05
"""If a group of marked messages is handled within this time, the next group is four times as
large."""
GROUP_MAX: Final = 64
"""After a second crash, each message of the group costs a commit."""
ALONE_S: Final = 30.0
"""How long a suspect waits for other suspects, whose calls may hang."""


class ProcessEnded(Exception):
    """Stands in for the exception of a call that has ended the process."""

    def __init__(self) -> None:
        super().__init__("the process has ended repeatedly while it handled this message")


def crashes_of(stored: InFlightMessage | Message) -> int:
    """Return how many crashes in a row a redelivery or a retry may have caused."""
    if isinstance(stored, InFlightMessage):
        return 1 + stored.attempts
    newest_first = reversed(stored.failed_attempts)
    return len(list(takewhile(lambda one: one.failure is Failure.LAPSED, newest_first)))


def is_suspect(stored: InFlightMessage | Message) -> bool:
    """Return whether one more crash makes a dead letter of a redelivery or a retry."""
    return crashes_of(stored) >= CRASHES_MAX - 1


class CrashMarks:
    """Marks the redeliveries of one handler.

    suspects: is held during the call of a suspect. All handlers share this lock.
    """

    def __init__(self, committer: Committer, suspects: asyncio.Lock) -> None:
        self._committer = committer
        self._suspects = suspects
        self._marking = asyncio.Lock()
        self._ahead: set[InFlightMessage] = set()
        """The deliveries that this process has marked, and whose calls have not begun."""
        self._group = 1
        self._marked_s = -GROUP_S

    @asynccontextmanager
    async def watching(self, stored: InFlightMessage | Message) -> AsyncIterator[None]:
        """Surround the call of a redelivery or a retry, so that a crash counts against it."""
        is_marked_here = isinstance(stored, InFlightMessage) and stored in self._ahead
        suspected = is_suspect(stored) and not is_marked_here
        is_alone = suspected and await self._wait_until_alone()
        try:
            if suspected:
                await self._mark_suspect(stored)
            elif isinstance(stored, InFlightMessage):
                await self._mark_group(stored)
            yield
        finally:
            if isinstance(stored, InFlightMessage):
                _set_marks(stored, 0)
            if suspected:
                self._committer.request_commit()
            if is_alone:
                self._suspects.release()

    def unmark_ahead(self) -> None:
        """Remove the marks of calls that will not begin soon, at a pause or a stop."""
        while self._ahead:
            _set_marks(self._ahead.pop(), 0)

    async def _wait_until_alone(self) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(ALONE_S):
                return await self._suspects.acquire()
        return False

    async def _mark_suspect(self, stored: InFlightMessage | Message) -> None:
        if isinstance(stored, InFlightMessage):
            _set_marks(stored, stored.attempts + 1)
        await self._commit()  # also stores the end of the previous suspect's call

    async def _mark_group(self, first: InFlightMessage) -> None:
        clock = self._committer.clock
        async with self._marking:
            if first not in self._ahead:
                is_fast = clock.monotonic() - self._marked_s < GROUP_S
                self._group = min(4 * self._group, GROUP_MAX) if is_fast else 1
                for delivery in (first, *_unmarked_after(first, self._group - 1)):
                    _set_marks(delivery, 1)
                    self._ahead.add(delivery)
                await self._commit()
                self._marked_s = clock.monotonic()
            self._ahead.discard(first)

    async def _commit(self) -> None:
        with suppress(StoreUnavailable):  # the call is then made without its mark
            await self._committer.barrier()


def _unmarked_after(first: InFlightMessage, limit: int) -> list[InFlightMessage]:
    """Return the next redeliveries of the same session that have no mark."""
    record = first.owner
    if not isinstance(record, Record) or record.window is None:
        return []
    later = (one for one in record.window.inflights.values() if one.offset > first.offset)
    return list(islice((one for one in later if one.dup and not one.attempts), limit))


def _set_marks(delivery: InFlightMessage, marks: int) -> None:
    assert isinstance(delivery.owner, Record), "a handler has no shared subscription"
    delivery.attempts = marks
    delivery.owner.change(delivery)
