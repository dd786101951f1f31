"""An in-memory store whose commits and reads complete only when the test says so.

A batch takes two steps: ``commit`` makes it visible to reads, and ``tell`` calls its submitter
back. Any other event can happen between the two. ``fail`` takes the place of ``commit``.
"""

import asyncio
from collections import deque
from typing import TYPE_CHECKING, Any, Protocol

from storage.api import (
    Accept,
    Advance,
    BacklogOwner,
    Batch,
    Bind,
    Consumer,
    Detach,
    Discard,
    Entry,
    HistoryRange,
    LogState,
    Op,
    Opened,
    Outcome,
    Snapshot,
    Subscribe,
    Unsubscribe,
    Will,
)
from storage.api.errors import StoreUnavailable
from tests.exploration.loop import result_of
from tests.storage.model.memory import MemoryStore

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Sequence

    from storage.api.outbox import OutboxReads

__all__ = ["ControlledStore", "OwnerOp", "Watch", "WatchedMemory"]

OwnerOp = Advance | Subscribe | Unsubscribe | Bind | Detach | Discard
"""Operations of an owner on its record."""


class Watch(Protocol):
    """An observer of each operation that the store applies."""

    def appended(self, entry: Entry) -> None: ...

    def broken(self, what: str) -> None: ...

    def applied(
        self, op: Op, before: Snapshot | None, after: Snapshot | None, outcome: Outcome
    ) -> None:
        """Observe an operation. The two snapshots are None unless it is an ``OwnerOp``."""
        ...


class WatchedMemory(MemoryStore):
    """A memory store with an observer. A mutation sets ``rewrite`` to alter operations."""

    def __init__(self, watch: Watch) -> None:
        super().__init__()
        self._watch = watch
        self.rewrite: Callable[[WatchedMemory, Op], Op] | None = None

    def record(self, consumer_id: int) -> Snapshot | None:
        """The record of a consumer as it is stored now."""
        client_id = self._tables.names.get(consumer_id)
        return None if client_id is None else self._tables.consumers[client_id]

    def record_of(self, client_id: bytes) -> Snapshot | None:
        """Return the stored record of a client id."""
        return self._tables.consumers.get(client_id)

    @property
    def records(self) -> list[Snapshot]:
        """The records of all consumers."""
        return list(self._tables.consumers.values())

    @property
    def head(self) -> int:
        return self._tables.ends.head

    def entry(self, offset: int) -> Entry | None:
        stored = self._tables.history.get(offset)
        return None if stored is None else stored.entry

    @property
    def entries(self) -> list[Entry]:
        return [stored.entry for stored in self._tables.history.values()]

    @property
    def kept(self) -> dict[bytes, Entry]:
        """Retained messages, by topic."""
        return self._tables.retained

    @property
    def wills(self) -> frozenset[bytes]:
        """Incarnations that have a will stored."""
        return frozenset(self._tables.wills)

    def counts(self) -> dict[bytes, int]:
        """Distinct durable filters and how many consumers have them."""
        return dict(self._filter_counts())

    def apply_whole(self, batch: Batch) -> list[Outcome]:
        outcomes = self._apply_whole(batch)
        for entry in batch.entries:
            self._watch.appended(entry)
        return outcomes

    def _outcome(self, op: Op) -> Outcome:
        consumer_id = op.consumer_id if isinstance(op, OwnerOp) else 0
        before = self.record(consumer_id)
        outcome = super()._outcome(op if self.rewrite is None else self.rewrite(self, op))
        self._watch.applied(op, before, self.record(consumer_id), outcome)
        return outcome


class _Submitted:
    """A pending batch. ``was`` records its operations, which must not change meanwhile."""

    def __init__(self, batch: Batch, done: Callable[[list[Outcome] | BaseException], None]) -> None:
        self.batch = batch
        self.was = repr(batch.ops)
        self.done = done
        self.result: list[Outcome] | BaseException | None = None


class _Asked:
    def __init__(self, name: str, read: Callable[[], Any], answer: asyncio.Future[Any]) -> None:
        self.name = name
        self.read = read
        self.answer = answer


class ControlledStore:
    """A ``Store`` that queues batches in ``submitted`` and reads in ``asked``, oldest first."""

    name = "controlled"

    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        self.memory = WatchedMemory(watch)
        self.submitted: deque[_Submitted] = deque()
        self.asked: deque[_Asked] = deque()

    # ----------------------------------------------------------------- what the test calls

    @property
    def may_commit(self) -> bool:
        return bool(self.submitted) and self.submitted[0].result is None

    @property
    def may_tell(self) -> bool:
        return bool(self.submitted) and self.submitted[0].result is not None

    def commit(self) -> None:
        """Apply the oldest batch."""
        first = self.submitted[0]
        try:
            first.result = self.memory.apply_whole(first.batch)
        except Exception as error:  # noqa: BLE001 - whatever it is, the reader is told
            first.result = error

    def fail(self) -> None:
        """Fail the oldest batch without applying it."""
        self.submitted[0].result = StoreUnavailable("injected")

    def tell(self) -> None:
        """Pass the result of the oldest batch to its submitter."""
        first = self.submitted.popleft()
        assert first.result is not None
        if repr(first.batch.ops) != first.was:
            self._watch.broken("P5: a batch was changed while the store had it")
        first.done(first.result)

    def answer(self) -> None:
        """The oldest read is answered, with what is stored now."""
        asked = self.asked.popleft()
        if asked.answer.done():
            return
        try:
            asked.answer.set_result(asked.read())
        except Exception as error:  # noqa: BLE001 - whatever it is, the reader is told
            asked.answer.set_exception(error)

    def refuse(self) -> None:
        """The oldest read fails."""
        asked = self.asked.popleft()
        if not asked.answer.done():
            asked.answer.set_exception(StoreUnavailable("injected"))

    # ---------------------------------------------------------------- what the broker calls

    async def open(self, *, now_ms: int, clocks=None) -> Opened:
        return await self.memory.open(now_ms=now_ms, clocks=clocks)

    async def close(self) -> None:
        await self.memory.close()

    def submit(self, batch: Batch, done: Callable[[list[Outcome] | BaseException], None]) -> None:
        self.submitted.append(_Submitted(batch, done))

    async def _ask(self, name: str, make: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        answer = asyncio.get_running_loop().create_future()
        self.asked.append(_Asked(name, lambda: result_of(make()), answer))
        return await answer

    async def read(
        self,
        after: int,
        accept: Accept,
        *,
        filters: Sequence[bytes] = (),
        entries_max: int,
        bytes_max: int,
        missed: Callable[[bytes, int], bool] | None = None,
        subscribed: bool = False,
        is_first: bool = False,
    ) -> HistoryRange:
        def make() -> Coroutine[Any, Any, Any]:
            return self.memory.read(
                after,
                accept,
                filters=filters,
                entries_max=entries_max,
                bytes_max=bytes_max,
                missed=missed,
                subscribed=subscribed,
                is_first=is_first,
            )

        chunk: HistoryRange = await self._ask(f"read after {after}", make)
        return chunk

    async def fetch(self, offsets: Sequence[int], bytes_max: int | None = None) -> list[Entry]:
        found: list[Entry] = await self._ask("fetch", lambda: self.memory.fetch(offsets, bytes_max))
        return found

    async def newest(self, topics, filters=(), **how):
        found: list[int] = await self._ask(
            "newest", lambda: self.memory.newest(topics, filters, **how)
        )
        return found

    async def backlog_owners(
        self, after: tuple[int, int] = (0, -1), limit: int = 1000
    ) -> list[BacklogOwner]:
        return await self.memory.backlog_owners(after, limit)

    async def backlog(self, client_id, now_ms=0, **which):
        return await self.memory.backlog(client_id, now_ms, **which)

    async def backlogs(self, consumer_ids, now_ms):
        return await self.memory.backlogs(consumer_ids, now_ms)

    async def first_candidates(self, order, limit, **how):
        return await self.memory.first_candidates(order, limit, **how)

    async def candidates_above(self, messages, size):
        return await self.memory.candidates_above(messages, size)

    async def losses(self):
        return await self.memory.losses()

    async def owner(self, client_id: bytes) -> bytes | None:
        found: bytes | None = await self._ask(
            f"owner of {client_id.decode()}", lambda: self.memory.owner(client_id)
        )
        return found

    async def snapshot(self, client_id: bytes) -> Snapshot | None:
        found: Snapshot | None = await self._ask(
            f"snapshot of {client_id.decode()}", lambda: self.memory.snapshot(client_id)
        )
        return found

    async def consumers(self, after: bytes | None = None, limit: int = 1000) -> list[Consumer]:
        return await self.memory.consumers(after, limit)

    async def retained(self, after: bytes | None = None, limit: int = 1000) -> list[Entry]:
        return await self.memory.retained(after, limit)

    async def state(self, key):
        return await self._ask("state", lambda: self.memory.state(key))

    async def will(self, incarnation: bytes) -> Will | None:
        found: Will | None = await self._ask("will", lambda: self.memory.will(incarnation))
        return found

    async def log(self) -> LogState:
        return await self.memory.log()

    @property
    def outbox(self) -> OutboxReads:
        return self.memory.outbox

    async def check(self) -> list[str]:
        return await self.memory.check()
