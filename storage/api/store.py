"""The promises of a store, and its methods.

A store knows nothing of MQTT packets or of amqtt. It has

* one *history*: entries with the offsets 1, 2, 3, ... in the order of their commits;
* *consumers*, each with subscriptions, a cursor, deliveries in claims, and received packet ids;
* retained messages, wills, the *states* of the broker's parts, and the identity of the database.

Rule 1. A write is a ``Batch`` of entries and operations. The store applies all of it, in order, in
        one transaction, or nothing.
Rule 2. An operation that names an incarnation changes nothing unless that incarnation is on the
        record (Fenced). A refused operation does not fail its batch: its outcome is the refusal.
Rule 3. No operation reads a clock. Times are parameters, in milliseconds of broker time.
Rule 4. The committer assigns offsets before it submits a batch, without gaps.

So every write appends to the history, or compares and sets the record of one consumer with its
deliveries. Several writes share a commit only because that is faster.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol, TypeAlias, TypeVar

from storage.api.entry import Entry
from storage.api.operations import Op, Outcome, Snapshot
from storage.api.outbox import OutboxReads
from storage.api.records import (
    BacklogOrder,
    Consumer,
    ConsumerBacklog,
    CountedBacklog,
    Headroom,
    LogState,
    Loss,
    LostBacklog,
    Will,
    WillHeader,
)
from storage.api.reports import Reported
from storage.api.states import StateReads
from storage.system.timeline import ClockReading, Timeline

T = TypeVar("T")


@dataclass(slots=True)
class Batch:
    """One transaction: the entries are appended, then the operations applied in order.

    entries: their offsets follow the head, else AssertionError.
    stored_ms: now, for retention by age.
    blocks: the encoded entries, which a cluster's store adds. A batch from a log has these alone.
    uses_reserve: the batch may use the space that is kept back for deletions.
    is_nearly_full: the store sets this if the commit has left the disk nearly full
        (storage.disk.space).
    reports: what the operations have left for the broker to publish. The store sets it.
    older_format: the store format of the cluster's owner that wrote the batch, if that format is
        not the current format (storage.engine.mixed_versions). Otherwise 0.
    sent_qos0: by incarnation, the offset up to which such an owner may have sent QoS 0.
    """

    entries: list[Entry] = field(default_factory=list)
    ops: list[Op] = field(default_factory=list)
    stored_ms: int = 0
    blocks: list[bytes] = field(default_factory=list, repr=False)  # no payload in logs (P13)
    uses_reserve: bool = field(default=False, compare=False)
    is_nearly_full: bool = field(default=False, compare=False)
    reports: Sequence[Reported] = field(default=(), repr=False, compare=False)
    older_format: int = field(default=0, compare=False)
    sent_qos0: dict[bytes, int] | None = field(default=None, compare=False)


def settle(future: asyncio.Future[T], result: T | BaseException) -> None:
    """Hand a result or an exception to a future, unless nobody waits any more."""
    if future.done():
        return
    if isinstance(result, BaseException):
        future.set_exception(result)
    else:
        future.set_result(result)


# ------------------------------------------------------------------------------------ reads


class HistoryRange(NamedTuple):
    """A range of the history, read and checked in one transaction.

    entries: (entry, the result of ``accept``), in the order of offsets.
    through: every entry up to here was read. It is the head when the read came to the end.
    head: the head as this transaction saw it.
    loss: the last deleted entry of an accepted topic above ``after``, if there is one.
    ended: the offsets of the entries that have had their receipts as stale ones.
    stored_ms: when each of the entries was stored.
    """

    entries: list[tuple[Entry, int]]
    through: int
    head: int
    loss: Loss | None
    ended: frozenset[int] = frozenset()
    stored_ms: tuple[int, ...] = ()


CREATED: Final = "created"
"""``Opened.minted`` of a new store."""


@dataclass(frozen=True, slots=True)
class Opened:
    """Everything that the broker needs to start. Its size does not depend on sessions and messages.

    filters: each durable filter (granted QoS >= 1), and how many consumers have it.
    wills: those that were not published; ``Store.will`` has their messages.
    minted: why this opening made a new generation, "" = it did not.
    seen_ms: the latest time that the store knows: ``now_ms``, or later if the clock was set back.
    bytes_max: the default limit of the history, 0 = none. It follows from the free space of the
        disk (storage.disk.space).
    headroom: None = the store was not converted from a release without these limits.
    timeline: the timeline of this opening, if it was given a reading of the clocks.
    is_nearly_full: as ``Batch.is_nearly_full``.
    states: the keys of all states (storage.api.states).
    """

    log: LogState
    filters: dict[bytes, int]
    wills: tuple[WillHeader, ...]
    minted: str = ""
    seen_ms: int = 0
    bytes_max: int = 0
    headroom: Headroom | None = None
    timeline: Timeline = field(default_factory=Timeline)
    is_nearly_full: bool = False
    states: tuple[bytes, ...] = ()


class BacklogOwner(NamedTuple):
    """A consumer that needs history.

    position: it needs nothing up to here.
    after: it needs the matching entries above this offset.
    filters: (filter, from_offset) each.
    in_flight: the offsets of its deliveries, which it needs, too.
    deadline_ms: when it expires, 0 = it does not.
    """

    position: int
    consumer_id: int
    client_id: bytes
    after: int
    filters: tuple[tuple[bytes, int], ...]
    in_flight: tuple[int, ...]
    deadline_ms: int = 0


Accept: TypeAlias = Callable[[bytes], int]
"""topic -> highest granted QoS of the filters that match, 0 = none. The thread that reads calls it
once for each topic, so it uses nothing that changes."""

Missed: TypeAlias = Callable[[bytes, int, bytes], bool]
"""(topic, deleted offset, origin) -> whether the reader would have received that entry. Topic or
origin b"" = it is not known any more. Called like ``Accept``."""


class Store(StateReads, Protocol):
    """A durable store. All methods are called from one event loop.

    When ``submit`` calls back with outcomes, the batch is on disk (durability "fsync") or with the
    operating system ("os"). When it calls back with an exception, nothing has changed. Batches are
    applied in the order of ``submit``. Reads see committed batches only.
    """

    name: str

    @property
    def outbox(self) -> OutboxReads:
        """Reads of the outbox. Batches write to it."""
        ...

    async def open(self, *, now_ms: int, clocks: ClockReading | None = None) -> Opened:
        """Open or create. Raises StoreLocked, StoreOfOtherVersion, StoreCorrupt, StoreUnavailable.
        The owners of the last process are detached (TakeOver).

        clocks: a reading of the machine's clocks. With one, the store continues its timeline, and
            takes the time from there instead of ``now_ms``.
        """
        ...

    def submit(self, batch: Batch, done: Callable[[list[Outcome] | BaseException], None]) -> None:
        """Apply a batch. ``done`` gets one outcome for each operation, or the error of the whole
        batch (StoreFull, StoreUnavailable), in the event loop."""
        ...

    async def read(
        self,
        after: int,
        accept: Accept,
        *,
        filters: Sequence[bytes] = (),
        entries_max: int,
        bytes_max: int,
        missed: Missed | None = None,
        subscribed: bool = False,
        is_first: bool = False,
    ) -> HistoryRange:
        """Read the entries after an offset that ``accept`` takes, in order.

        filters: those of ``accept``: then the store passes over other topics. Empty = not known.
        missed: which deleted entries are a loss; None = those whose topic ``accept`` takes.
        subscribed: the filters are stored subscriptions of a consumer, which reads at or above its
            stored position. Then the read costs only what is queued for these filters, and may
            leave out entries that no subscriber of them needs.
        is_first: the reader has had no entry yet. Among many reads it gets only a few, but soon.
        entries_max: the most entries of the range.
        bytes_max: the most bytes of the range. It has at least one entry if there is one.
        Raises EntryDamaged if an entry is damaged that matches, or may match. The sound entries
        before it are returned first. Raises StoreUnavailable.
        """
        ...

    async def fetch(self, offsets: Sequence[int], bytes_max: int | None = None) -> list[Entry]:
        """Return the entries at these offsets, in this order. Raises EntryGone, EntryDamaged.

        bytes_max: the list ends early, with the entry that brings its size to this limit.
        """
        ...

    async def newest(
        self, topics: Sequence[bytes], filters: Sequence[bytes] = (), *, with_qos0: bool = False
    ) -> list[int]:
        """Return the offset of the newest entry of each topic with QoS >= 1.

        The offset is 0 if there is no such entry, or it is too far from the head. It is one higher
        if that entry has had its receipts as a stale one, so that it stays superseded.

        filters: those of a subscriber that has not read these entries.
        with_qos0: entries with QoS 0 count, too.
        """
        ...

    async def stored_ms(self, offset: int) -> int:
        """Return when an entry was stored, 0 = it is damaged, or not above the floor. For other
        deleted entries it is a time between those of their neighbours."""
        ...

    async def backlog_owners(
        self, after: tuple[int, int] = (0, -1), limit: int = 1000
    ) -> list[BacklogOwner]:
        """List consumers that need history, in the order of their ids.

        after: the position and the consumer id of the last one of the page before.
        """
        ...

    async def backlog(
        self,
        client_id: bytes,
        now_ms: int = 0,
        *,
        only: Collection[bytes] = (),
        through: int | None = None,
    ) -> ConsumerBacklog:
        """Count what a consumer is owed; nothing if there is no such consumer.

        now_ms: messages that have expired by then do not count.
        only: count what is queued for these filters and for no other one, without deliveries.
        through: count up to this offset, None = the head.
        """
        ...

    async def backlogs(self, consumer_ids: Sequence[int], now_ms: int) -> list[CountedBacklog]:
        """Count several backlogs. Consumers that are gone or damaged are left out."""
        ...

    async def first_candidates(
        self, order: BacklogOrder, limit: int, *, is_quick: bool = False
    ) -> list[int]:
        """Return the ids of the consumers that may be the first ``limit`` in an order, and a few
        times as many others. Unindexed messages, and those queued for an online consumer, may not
        be seen.

        is_quick: the cost has a bound, however many deliveries are in flight.
        """
        ...

    async def candidates_above(self, messages: int, size: int) -> list[int]:
        """Return the ids of the consumers that may be owed more messages or bytes. The same
        messages may not be seen as by ``first_candidates``."""
        ...

    async def losses(self) -> list[LostBacklog]:
        """Return the newest losses (see LOSSES_MAX), the oldest first."""
        ...

    async def owner(self, client_id: bytes) -> bytes | None:
        """Return the user that a consumer belongs to, None = there is no such consumer."""
        ...

    async def pending_resets(self, client_ids: Sequence[bytes]) -> set[bytes]:
        """Return the client ids whose records have the notice of a reset, unless damaged."""
        ...

    async def snapshot(self, client_id: bytes) -> Snapshot | None:
        """Read a consumer without owning it, None = there is none."""
        ...

    async def consumers(self, after: bytes | None = None, limit: int = 1000) -> list[Consumer]:
        """List records, a page at a time.

        after: the client id of the last record of the page before.
        """
        ...

    async def retained(self, after: bytes | None = None, limit: int = 1000) -> list[Entry]:
        """List retained messages, a page at a time.

        after: the topic of the last message of the page before.
        """
        ...

    async def will(self, incarnation: bytes) -> Will | None:
        """Return the will of an incarnation, None = there is none, or it is damaged."""
        ...

    async def log(self) -> LogState:
        """Return the state of the history."""
        ...

    async def check(self) -> list[str]:
        """Look for damage: one sentence for each fault, empty = the database is sound."""
        ...

    async def close(self) -> None:
        """Finish all batches, then close. Idempotent."""
        ...
