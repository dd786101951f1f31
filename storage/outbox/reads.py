"""Implements ``Store.outbox``: read-only queries for queue counts, dead letters and audit
records."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Protocol, TypeVar

from storage.api.entry import Entry
from storage.api.errors import MessageDamaged
from storage.api.outbox import FOREVER_MS, AuditRecord, Backlog, Message, WaitingCounts
from storage.outbox.rows import COUNTS_PREFIX, NAME_PREFIX, MessageRow, decode_audit
from storage.outbox.tables import body_of, read_queue, row_of, said_of
from storage.rows.kv import U64, ReadTxn, Space

T = TypeVar("T")


def backlog(txn: ReadTxn) -> list[Backlog]:
    """Return the counts of every queue, sorted by name."""
    found: list[Backlog] = []
    for _, packed in txn.scan(Space.OUTBOX_QUEUE, NAME_PREFIX, COUNTS_PREFIX):
        number = int.from_bytes(packed, "big")
        rows = txn.scan(Space.OUTBOX_DUE, packed, U64.pack(number + 1))
        first = next(iter(rows), None)
        oldest_due_ms = 0 if first is None else int.from_bytes(first[0][8:16], "big")
        found.append(read_queue(txn, number).backlog(oldest_due_ms))
    return found


def waiting(txn: ReadTxn, queue: bytes) -> WaitingCounts:
    """Count the undamaged waiting messages of a queue."""
    packed = txn.get(Space.OUTBOX_QUEUE, NAME_PREFIX + queue)
    if packed is None:
        return WaitingCounts()
    new: list[int] = []
    retries: list[int] = []
    for key, _ in txn.scan(Space.OUTBOX_DUE, packed, U64.pack(int.from_bytes(packed, "big") + 1)):
        try:
            row = row_of(txn, int.from_bytes(key[-8:], "big"))
        except MessageDamaged:
            continue  # ``check`` reports it
        if row is not None:
            (retries if row.failure else new).append(row.body_bytes)
    return WaitingCounts(len(new), sum(new), len(retries), sum(retries))


def first_expiry_ms(txn: ReadTxn) -> int:
    """Return the earliest deadline of all waiting messages, or FOREVER_MS."""
    deadlines = (int.from_bytes(key[:8], "big") for key, _ in txn.scan(Space.OUTBOX_EXPIRY))
    return next(deadlines, FOREVER_MS)


def dead_letters(txn: ReadTxn, queue: bytes, after: tuple[int, int], limit: int) -> list[Message]:
    """Return a page of a queue's dead letters, beginning after the given (ended_ms, id)."""
    packed = txn.get(Space.OUTBOX_QUEUE, NAME_PREFIX + queue)
    if packed is None:
        return []
    dead = packed + b"\x01"
    start = dead + U64.pack(after[0]) + U64.pack(after[1] + 1)
    rows = txn.scan(Space.OUTBOX_ENDED, start, packed + b"\x02")
    found: list[Message] = []
    for key, _ in list(islice(rows, limit)):
        try:
            row = row_of(txn, int.from_bytes(key[-8:], "big"))
        except MessageDamaged:
            continue  # ``check`` reports it
        if row is not None:
            found.append(row.message(queue, _sound_body(txn, row), said_of(txn, row)))
    return found


def _sound_body(txn: ReadTxn, row: MessageRow) -> Entry | None:
    """Return the body of a message, None if it is erased or damaged."""
    try:
        return body_of(txn, row)
    except MessageDamaged:
        return None


def show(txn: ReadTxn, message_id: int) -> Message | None:
    """Return a message, or None if it does not exist. Raises MessageDamaged."""
    row = row_of(txn, message_id)
    if row is None:
        return None
    return row.message(read_queue(txn, row.queue).name, body_of(txn, row), said_of(txn, row))


def audit(txn: ReadTxn, after: int, limit: int) -> list[AuditRecord]:
    """Return the undamaged audit records with numbers above ``after``, in order."""
    rows = txn.scan(Space.AUDIT, U64.pack(after + 1))
    records = (decode_audit(int.from_bytes(key, "big"), raw) for key, raw in rows)
    return list(islice((record for record in records if record is not None), limit))


class InTransaction(Protocol):
    """Runs a function in a read transaction."""

    async def __call__(self, work: Callable[[ReadTxn], T], /) -> T: ...


class Reads:
    """Implements ``OutboxReads`` by running each query in its own read transaction."""

    def __init__(self, read: InTransaction) -> None:
        self._read = read

    async def backlog(self) -> list[Backlog]:
        return await self._read(backlog)

    async def waiting(self, queue: bytes) -> WaitingCounts:
        return await self._read(lambda txn: waiting(txn, queue))

    async def first_expiry_ms(self) -> int:
        return await self._read(first_expiry_ms)

    async def dead_letters(
        self, queue: bytes, after: tuple[int, int] = (0, 0), limit: int = 100
    ) -> list[Message]:
        return await self._read(lambda txn: dead_letters(txn, queue, after, limit))

    async def show(self, message_id: int) -> Message | None:
        return await self._read(lambda txn: show(txn, message_id))

    async def audit(self, after: int = 0, limit: int = 100) -> list[AuditRecord]:
        return await self._read(lambda txn: audit(txn, after, limit))
