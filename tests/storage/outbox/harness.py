"""Helpers for the outbox tests: shortcuts for operations, and a dump of the stored rows."""

from copy import deepcopy
from typing import Any, Final

from storage.api import Advance, Entry, Store
from storage.api.outbox import (
    Backlog,
    Claimed,
    ClaimNext,
    DeadLetter,
    Enqueue,
    Enqueued,
    Extend,
    Failure,
    Message,
    Reap,
    Reissue,
    Release,
    Settle,
    State,
)
from storage.commit.committer import Committer
from storage.commit.queues import Producer, Worker
from storage.disk.store import DurableStore
from storage.rows.kv import ReadTxn, Space
from storage.system.clock import Clock
from tests.storage.harness import NOW_MS, A, Database, message
from tests.storage.model.memory import MemoryStore

HOOK: Final = b"hook"
LEASE_MS: Final = 60_000

SPACES: Final = [space for space in Space if space.name.startswith("OUTBOX")] + [Space.AUDIT]


class Outbox:
    """Runs outbox operations on a database, at the time ``now_ms``, which tests advance."""

    def __init__(self, db: Database) -> None:
        self.db = db
        self.now_ms = NOW_MS

    async def enqueue(self, body: Entry | None = None, **rest: Any) -> Enqueued:
        fields = {"queue": HOOK, "now_ms": self.now_ms, **rest}
        outcome = await self.db.do(Enqueue(message=body or message(), **fields))
        assert isinstance(outcome, Enqueued)
        return outcome

    async def some(self, count: int, **rest: Any) -> list[int]:
        """Enqueue ``count`` messages, and return their ids."""
        return [(await self.enqueue(**rest)).id for _ in range(count)]

    async def claim(self, **rest: Any) -> Claimed:
        fields = {"queue": HOOK, "until_ms": self.now_ms + LEASE_MS, **rest}
        outcome = await self.db.do(ClaimNext(now_ms=self.now_ms, **fields))
        assert isinstance(outcome, Claimed)
        return outcome

    async def claim_one(self, **rest: Any) -> Message:
        (found,) = (await self.claim(**rest)).messages
        return found

    async def dead(self, **rest: Any) -> Message:
        """Enqueue and reject a message, and return the dead letter."""
        await self.enqueue(**rest)
        one = await self.claim_one(queue=rest.get("queue", HOOK))
        assert await self.settle(one, Failure.REJECTED) is State.DEAD
        return await self.show(one.id)

    async def settle(self, one: Message, failure: Failure = Failure.NONE, **rest: Any) -> Any:
        return await self.db.do(Settle(one.credential, self.now_ms, failure, **rest))

    async def show(self, message_id: int) -> Message:
        found = await self.db.store.outbox.show(message_id)
        assert found is not None
        return found

    async def counts(self, queue: bytes = HOOK) -> Backlog:
        found = {one.queue: one for one in await self.db.store.outbox.backlog()}
        return found.get(queue, Backlog(queue))

    async def stored(self) -> Any:
        """Everything that is stored for the outbox, to the byte."""
        store = self.db.store
        if isinstance(store, MemoryStore):
            return deepcopy(store._tables.outbox)
        assert isinstance(store, DurableStore)

        def rows(txn: ReadTxn) -> Any:
            return {space: list(txn.scan(space)) for space in SPACES}

        return await store._read(rows)


ACTS: Final[dict[str, Any]] = {
    "done": Settle,
    "retry": lambda leased, now_ms: Settle(leased, now_ms, Failure.UNAVAILABLE, now_ms + 1),
    "dead": lambda leased, now_ms: Settle(leased, now_ms, Failure.REJECTED),
    "expired": lambda leased, now_ms: Settle(leased, now_ms, Failure.EXPIRED),
    "release": Release,
    "extend": lambda leased, now_ms: Extend(leased, now_ms, now_ms + 10 * LEASE_MS),
}
"""Each operation that requires a credential, as a function of (credential, now_ms)."""


async def fill_outbox(store: Database, client_id: bytes) -> None:
    """Store outbox messages in several states.

    Message 1 is done, 2 is claimed, 3 was reissued as 5, and 4 is waiting. Message 6 is a dead
    letter of the session ``client_id``, which must have the incarnation A.
    """
    for key in (b"", b"k", b"", b"room"):
        await store.do(Enqueue(HOOK, message(b"b", b"to send"), NOW_MS, key=key, supersede_key=key))
    claim = ClaimNext(HOOK, NOW_MS, NOW_MS + 60_000, limit=3)
    done, _, dead = (await store.do(claim)).messages
    await store.do(Settle(done.credential, NOW_MS))
    await store.do(Settle(dead.credential, NOW_MS, Failure.REJECTED))
    await store.do(Reissue(dead.id, NOW_MS, b"ann"))
    session = (await store.snapshot(client_id)).consumer
    letter = DeadLetter(message(b"b", b"too large"), Failure.TOO_LARGE, NOW_MS)
    await store.do(Advance(session.id, A, dead=[letter]))


class Handles:
    """Creates producers and workers for a store without a broker, using its own committer."""

    def __init__(self, store: Store, clock: Clock) -> None:
        self.committer = Committer(store, clock, head=0)
        self.outbox = store.outbox
        self.drain = self.committer.drain
        self.close = self.committer.close

    def producer(self, queue: bytes) -> Producer:
        return Producer(self.committer, queue)

    def worker(self, queue: bytes, **options: Any) -> Worker:
        return Worker(self.committer, queue, **options)

    async def reap(self) -> Any:
        return await self.committer.apply(Reap(self.committer.clock.now_ms(), 100))

    async def reissue(self, message_id: int) -> Any:
        now_ms = self.committer.clock.now_ms()
        return await self.committer.apply(Reissue(message_id, now_ms, b"ann"))
