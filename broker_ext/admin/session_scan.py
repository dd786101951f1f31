"""Scans the stored sessions in bounded steps, to search them and to count them.

The store has no index of users and no count of sessions. So a request reads RECORDS_MAX records at
most, and the next request continues after the last record. Nothing is read between requests.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass, field
from typing import Final
from weakref import WeakKeyDictionary

from broker_ext.admin import responses
from broker_ext.broker import Broker
from broker_ext.history.resume import is_blank
from storage.api import UNCLAIMED, Consumer, is_client_or_handler
from storage.api.errors import RecordDamaged

RECORDS_MAX: Final = 5000
"""The most records that one request reads. They cost about as much as a page of sessions."""
READ_MAX: Final = 250
"""The most records in one store read, so that resuming clients can read in between."""
SNAPSHOT_COST: Final = 10
"""Reading a whole session uses as much of a request's budget as this many records."""
COUNT_REUSE_FACTOR: Final = 50
"""A finished count is reused for this multiple of the time that the count took."""
ABANDONED_MS: Final = 300_000
"""An unfinished count starts over if no request has continued the count for this long."""


@dataclass(slots=True)
class SessionScan:
    """One request's scan of the stored sessions, in the order of their client ids.

    after: The client id of the last record that was looked at, or None before the first.
    is_complete: Whether the scan has passed the last record.
    budget: How many more records the request may read.
    """

    broker: Broker
    after: bytes | None = None
    is_complete: bool = False
    budget: int = field(default_factory=lambda: RECORDS_MAX)

    async def sessions(
        self, wanted: Callable[[Consumer], bool], first_read: int = READ_MAX
    ) -> AsyncGenerator[Consumer]:
        """Yield the records of the wanted sessions, until the end or until the budget is spent.

        first_read: The number of records that the caller expects to need.
        """
        limit = min(first_read, READ_MAX)
        while self.budget > 0 and not self.is_complete:
            records = await self.broker.store.consumers(self.after, limit)
            for record in records:
                if self.budget <= 0:
                    return
                self.budget -= 1
                is_found = wanted(record) and await self._is_session(record)
                self.after = record.client_id
                if is_found:
                    yield record
            self.is_complete = len(records) < limit
            limit = READ_MAX

    async def _is_session(self, record: Consumer) -> bool:
        if record.notice.is_reset and not _is_unused(record):
            self.budget -= SNAPSHOT_COST
        return await is_session(self.broker, record)


async def is_session(broker: Broker, record: Consumer) -> bool:
    """Return whether a record is a client's session.

    Groups and sinks also have records, and a deleted session leaves an empty record with a notice.
    """
    if not is_client_or_handler(record.client_id):
        return False
    if not record.notice.is_reset or record.client_id in broker.registry.owners:
        return True
    if _is_unused(record):
        return False
    try:
        snapshot = await broker.store.snapshot(record.client_id)
    except RecordDamaged:
        return True  # a damaged row exists, so the record is not empty
    return snapshot is not None and not is_blank(snapshot)


def _is_unused(record: Consumer) -> bool:
    """Return whether no connection has ever acquired a record, so the record must be empty."""
    return record.user == UNCLAIMED and not any(record.incarnation)


@dataclass(slots=True)
class _RunningCount:
    """A count of the persistent sessions that is in progress.

    begun_ms: When the count began.
    continued_ms: When a request last continued the count.
    after: See ``SessionScan.after``.
    sessions: The number of sessions so far.
    work_s: The time that the count has taken so far.
    """

    begun_ms: int
    continued_ms: int
    after: bytes | None = None
    sessions: int = 0
    work_s: float = 0.0


@dataclass(slots=True)
class _SessionCounter:
    """Counts the persistent sessions of one broker, over several requests if necessary.

    running: The count that is in progress, if there is one.
    complete: The last count that came to the end, if there is one.
    due_s: When the next count may begin, by the monotonic clock.
    """

    running: _RunningCount | None = None
    complete: _RunningCount | None = None
    due_s: float = 0.0
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def advance(self, broker: Broker) -> None:
        """Count one request's budget of records, unless the last count is still fresh."""
        clock = broker.clock
        now_ms, begun_s = clock.now_ms(), clock.monotonic()
        if begun_s < self.due_s:
            return
        if self.running is None or now_ms - self.running.continued_ms > ABANDONED_MS:
            self.running = _RunningCount(now_ms, now_ms)
        running = self.running
        scan = SessionScan(broker, running.after)
        found = len([None async for _ in scan.sessions(lambda _: True)])
        running.sessions += found
        running.after, running.continued_ms = scan.after, now_ms
        running.work_s += clock.monotonic() - begun_s
        if scan.is_complete:
            self.running, self.complete = None, running
            self.due_s = clock.monotonic() + COUNT_REUSE_FACTOR * running.work_s


_counters: WeakKeyDictionary[Broker, _SessionCounter] = WeakKeyDictionary()


async def session_counts(broker: Broker) -> responses.SessionCounts:
    """Count the online and offline sessions.

    One request reads 5,000 stored sessions at most. Repeat it while is_counting is true.
    """
    counter = _counters.setdefault(broker, _SessionCounter())
    async with counter.lock:
        await counter.advance(broker)
    count = counter.complete or counter.running
    assert count is not None, "the first request begins a count"
    online = broker.registry.owners.values()
    persistent = sum(session.durable for session in online)
    return {
        "online": len(online),
        "clean": len(online) - persistent,
        "offline": max(count.sessions - persistent, 0),
        "counted_ms": count.begun_ms if counter.complete else 0,
        "is_counting": counter.running is not None,
    }
