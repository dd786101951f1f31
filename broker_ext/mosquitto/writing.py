"""Writes the imported sessions and messages to a new store, which appears atomically."""

import asyncio
import os
import shutil
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import count, islice
from pathlib import Path
from typing import Final

from broker_ext.bridges.stored_state import initial_state
from broker_ext.mosquitto.plan import Plan, PlannedSession
from storage import open_store
from storage.api import (
    INCARNATION_BYTES,
    Acquire,
    Acquired,
    Advance,
    Batch,
    Claim,
    Detach,
    LogState,
    Op,
    Outcome,
    Retain,
    Store,
    Subscribe,
    settle,
)
from storage.api.errors import StoreFull, StoreUnusable
from storage.encryption.keys import Keyring
from storage.maintenance.files import (
    Kind,
    Step,
    batches,
    database_file,
    files_in,
    make_directory_for,
    put_in_place,
    replacing,
)
from storage.rows.meta import Identity
from storage.system.paths import exists, matching

WORKSPACE: Final = "importing"
SESSIONS_AT_ONCE: Final = 500
CLAIM_DELIVERIES: Final = 128
_DELIVERY_BYTES: Final = 200
"""The memory that one delivery takes."""


def must_be_empty(data: Path) -> None:
    """Raise StoreUnusable if a directory has a store."""
    if exists(data) and files_in(data):
        raise StoreUnusable(
            str(data), "the directory already holds a store: name another directory with --data"
        )


def write_store(
    plan: Plan,
    data: Path,
    kind: Kind,
    *,
    keyring: Keyring | None,
    step: Step,
    when_built: Callable[[], None],
) -> None:
    """Write a new store.

    plan: the sessions and messages to write.
    data: the data directory.
    kind: the storage backend.
    keyring: the keys for encryption at rest, or None for no encryption.
    step: is called with a line of progress.
    when_built: is called right before the store appears.
    Raises StoreError, OSError.
    """
    workspace = data / WORKSPACE
    with replacing(data, kind) as incoming:
        must_be_empty(data)
        shutil.rmtree(workspace, ignore_errors=True)
        make_directory_for(data, workspace)
        try:
            log = asyncio.run(_Writer(open_store(kind, workspace, keyring=keyring), plan).run(step))
            if matching(workspace, "*-wal"):
                raise StoreFull(f"{data}: the write-ahead log could not be copied into the store")
            database_file(workspace, kind).rename(incoming)
        finally:
            shutil.rmtree(workspace, ignore_errors=True)
        when_built()
        identity = Identity(log.db_id, log.generation, log.boot)
        put_in_place(incoming, kind, identity, log.head, keep_in=None)


class _Writer:
    def __init__(self, store: Store, plan: Plan) -> None:
        self._store = store
        self._plan = plan
        self._incarnation = os.urandom(INCARNATION_BYTES)

    async def run(self, step: Step) -> LogState:
        store, plan = self._store, self._plan
        opened = await store.open(now_ms=plan.now_ms)
        try:
            for entries in batches(plan.history(), lambda entry: entry.size):
                await self._commit(Batch(entries, [], plan.now_ms))
                step(f"writing messages: {entries[-1].offset}")
            sessions = list(plan.sessions.values())
            for start in range(0, len(sessions), SESSIONS_AT_ONCE):
                step(f"writing sessions: {start} of {len(sessions)}")
                await self._write_sessions(sessions[start : start + SESSIONS_AT_ONCE])
            retained = enumerate(plan.retained(), start=1)
            await self._apply(Retain(entry._replace(offset=number)) for number, entry in retained)
            # Mark the queued retained topics as changed. Otherwise the bridge's download of the
            # remote values would undo a queued deletion.
            for bridge in plan.bridges.values():
                await self._apply(initial_state(bridge.name, plan.changed_topics(bridge)))
            step("verifying")
            if faults := await store.check():
                raise ValueError(f"the database contradicts itself: {faults[0]}")
            log = await store.log()
            if log.bytes > opened.bytes_max:  # the broker would reset sessions to free space
                raise StoreFull("the queued messages take more than half of the free disk space")
            return log
        finally:
            await store.close()

    async def _write_sessions(self, sessions: list[PlannedSession]) -> None:
        now_ms = self._plan.now_ms
        acquires: list[Op] = [
            Acquire(
                one.client_id,
                self._incarnation,
                one.user,
                now_ms,
                expiry_s=one.expiry_s,
                version=one.version,
                login=one.login,
            )
            for one in sessions
        ]
        outcomes = await self._commit(Batch([], acquires, now_ms))
        pairs = zip(sessions, outcomes, strict=True)
        await self._apply(op for pair in pairs for op in self._operations(*pair))

    def _operations(self, session: PlannedSession, acquired: Outcome) -> Iterator[Op]:
        assert isinstance(acquired, Acquired)
        assert acquired.snapshot is not None
        owner = acquired.snapshot.consumer.id, self._incarnation
        yield Subscribe(*owner, tuple(session.subscriptions.values()))
        yield Advance(
            *owner,
            cursor=session.cursor,
            received=sorted(session.inbound),
            next_packet_id=session.next_packet_id,
        )
        in_flight, numbers = self._plan.in_flight(session), count(1)
        while some := list(islice(in_flight, CLAIM_DELIVERIES)):
            claim = Claim(next(numbers), tuple(delivery for delivery, _ in some))
            copies = [(delivery.offset, message) for delivery, message in some if message]
            yield Advance(*owner, claims=[claim], held=copies)
        yield Detach(*owner, session.detached_ms, qos0_after=session.cursor)

    async def _apply(self, ops: Iterable[Op]) -> None:
        for some in batches(ops, _size):
            await self._commit(Batch([], some, self._plan.now_ms))

    async def _commit(self, batch: Batch) -> list[Outcome]:
        done: asyncio.Future[list[Outcome]] = asyncio.get_running_loop().create_future()
        self._store.submit(batch, partial(settle, done))
        outcomes = await done
        for outcome in outcomes:
            if isinstance(outcome, BaseException):
                raise outcome
        return outcomes


def _size(op: Op) -> int:
    if isinstance(op, Advance):
        deliveries = sum(len(claim.deliveries) for claim in op.claims)
        return deliveries * _DELIVERY_BYTES + sum(message.size for _, message in op.held)
    return op.message.size if isinstance(op, Retain) else 0
