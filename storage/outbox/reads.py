"""Implements ``Store.outbox``: read-only queries for queue counts, dead letters and audit
records."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Final, Protocol

from storage.api.entry import Entry
from storage.api.errors import MessageDamaged
from storage.api.outbox import (
    CLAIM_BYTES_MAX,
    FOREVER_MS,
    AuditRecord,
    Backlog,
    Message,
    State,
    WaitingCounts,
)
from storage.outbox.rows import COUNTS_PREFIX, NAME_PREFIX, MessageRow, decode_audit
from storage.outbox.tables import body_of, read_queue, row_of, said_of
from storage.rows.kv import U64, ReadTxn, Space

SEARCH_STEP: Final = 500
"""How many keys of an index a query reads in one transaction, so that other reads get a turn."""
FINISHED_STEPS_MAX: Final = 40
"""How many such steps ``find`` goes back in finished messages, of which there may be a million."""


def _sound_rows(txn: ReadTxn, keys: Iterable[bytes]) -> Iterator[MessageRow]:
    """Yield the undamaged messages whose ids are the last eight bytes of these index keys."""
    for key in keys:
        try:
            row = row_of(txn, int.from_bytes(key[-8:], "big"))
        except MessageDamaged:
            continue  # ``check`` reports it
        if row is not None:
            yield row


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


def _waiting_rows(txn: ReadTxn, queue: bytes) -> Iterator[MessageRow]:
    """Yield the undamaged waiting messages of a queue."""
    packed = txn.get(Space.OUTBOX_QUEUE, NAME_PREFIX + queue)
    if packed is not None:
        due = txn.scan(Space.OUTBOX_DUE, packed, U64.pack(int.from_bytes(packed, "big") + 1))
        yield from _sound_rows(txn, (key for key, _ in due))


def waiting(txn: ReadTxn, queue: bytes) -> WaitingCounts:
    """Count the undamaged waiting messages of a queue."""
    new: list[int] = []
    retries: list[int] = []
    for row in _waiting_rows(txn, queue):
        (retries if row.failure else new).append(row.body_bytes)
    return WaitingCounts(len(new), sum(new), len(retries), sum(retries))


def waiting_messages(txn: ReadTxn, queue: bytes) -> list[Message]:
    """Return the undamaged waiting messages of a queue by id, without their bodies."""
    rows = sorted(_waiting_rows(txn, queue), key=lambda row: row.id)
    return [row.message(queue, None) for row in rows]


def _undelivered_step(
    space: Space, start: bytes, stop: bytes | None, queue: int, txn: ReadTxn
) -> tuple[list[Entry], bytes | None]:
    """Read the next messages of an index. Also returns the next ``start``, or None at the end."""
    keys = [key for key, _ in islice(txn.scan(space, start, stop), SEARCH_STEP)]
    bodies = (_sound_body(txn, row) for row in _sound_rows(txn, keys) if row.queue == queue)
    entries = [body._replace(payload=b"", properties=b"") for body in bodies if body]
    return entries, keys[-1] + b"\x00" if len(keys) == SEARCH_STEP else None


def first_expiry_ms(txn: ReadTxn) -> int:
    """Return the earliest deadline of all waiting messages, or FOREVER_MS."""
    deadlines = (int.from_bytes(key[:8], "big") for key, _ in txn.scan(Space.OUTBOX_EXPIRY))
    return next(deadlines, FOREVER_MS)


def dead_letters(
    txn: ReadTxn, queue: bytes, place: tuple[int, int], limit: int, *, reverse: bool = False
) -> list[Message]:
    """Return a page of a queue's dead letters, beginning beyond the given (ended_ms, id)."""
    packed = txn.get(Space.OUTBOX_QUEUE, NAME_PREFIX + queue)
    if packed is None:
        return []
    dead = packed + b"\x01"
    key = dead + U64.pack(place[0]) + U64.pack(place[1])
    start, stop = (dead, key) if reverse else (key + b"\x00", packed + b"\x02")
    rows = txn.scan(Space.OUTBOX_ENDED, start, stop, reverse=reverse)
    return [
        row.message(queue, _sound_body(txn, row), said_of(txn, row))
        for row in _sound_rows(txn, [key for key, _ in islice(rows, limit)])
    ]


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


def show_many(txn: ReadTxn, ids: Iterable[int]) -> list[Message | None]:
    """Return the first of these messages, up to a size. A missing or damaged message is None."""
    found: list[Message | None] = []
    size = 0
    for message_id in ids:
        try:
            message = show(txn, message_id)
        except MessageDamaged:
            message = None
        found.append(message)
        size += len(message.message.payload) if message and message.message else 0
        if size >= CLAIM_BYTES_MAX:
            break
    return found


def audit(txn: ReadTxn, after: int, limit: int) -> list[AuditRecord]:
    """Return the undamaged audit records with numbers above ``after``, in order."""
    rows = txn.scan(Space.AUDIT, U64.pack(after + 1))
    records = (decode_audit(int.from_bytes(key, "big"), raw) for key, raw in rows)
    return list(islice((record for record in records if record is not None), limit))


class InTransaction(Protocol):
    """Runs a function in a read transaction."""

    async def __call__[T](self, work: Callable[[ReadTxn], T], /) -> T: ...


class _OffsetSearch:
    """Looks in one queue for the copy of a message of the history. No index has the offsets.

    The message may change its state between two transactions. The search therefore reads the
    indexes in the order in which a message moves through them: by due time, then the dead letters,
    and then the finished messages.
    """

    def __init__(self, read: InTransaction, packed_queue: bytes, offset: int) -> None:
        self._read = read
        self._prefix = packed_queue
        self._queue = int.from_bytes(packed_queue, "big")
        self._offset = offset
        self._found: MessageRow | None = None

    async def run(self) -> MessageRow | None:
        finished, dead = self._prefix + b"\x00", self._prefix + b"\x01"
        start = self._prefix
        while start and self._found is None:
            start = await self._read(partial(self._live_step, start))
        stop = self._prefix + b"\x02"
        while stop and self._found is None:
            stop = await self._read(partial(self._ended_step, dead, stop))
        stop = dead
        for _ in range(FINISHED_STEPS_MAX):
            if not stop or self._found is not None:
                break
            stop = await self._read(partial(self._ended_step, finished, stop))
        return self._found

    def _live_step(self, start: bytes, txn: ReadTxn) -> bytes:
        """Check the next waiting messages. Returns the next ``start``, or b"" at the end.

        Each step also checks the claimed messages, which may return to a due time already passed.
        """
        due = txn.scan(Space.OUTBOX_DUE, start, U64.pack(self._queue + 1))
        keys = [key for key, _ in islice(due, SEARCH_STEP)]
        has_leases = read_queue(txn, self._queue).counts[State.CLAIMED] > 0
        leases = txn.scan(Space.OUTBOX_LEASE) if has_leases else ()
        self._check(txn, keys + [key for key, _ in leases])
        return keys[-1] + b"\x00" if len(keys) == SEARCH_STEP else b""

    def _ended_step(self, start: bytes, stop: bytes, txn: ReadTxn) -> bytes:
        """Check ended messages, newest first. Returns the next ``stop``, or b"" at the end."""
        ended = txn.scan(Space.OUTBOX_ENDED, start, stop, reverse=True)
        keys = [key for key, _ in islice(ended, SEARCH_STEP)]
        self._check(txn, keys)
        return keys[-1] if len(keys) == SEARCH_STEP else b""

    def _check(self, txn: ReadTxn, keys: list[bytes]) -> None:
        for row in _sound_rows(txn, keys):
            if row.offset == self._offset and row.queue == self._queue:
                self._found = _last_reissue(txn, row)
                return


def _last_reissue(txn: ReadTxn, row: MessageRow) -> MessageRow:
    """Follow the reissues of a message, as far as their rows still exist."""
    while row.reissued_as and (newer := next(_sound_rows(txn, [U64.pack(row.reissued_as)]), None)):
        row = newer
    return row


class Reads:
    """Implements ``OutboxReads``. Only ``find`` and ``undelivered`` use several transactions."""

    def __init__(self, read: InTransaction) -> None:
        self._read = read

    async def backlog(self) -> list[Backlog]:
        return await self._read(backlog)

    async def waiting(self, queue: bytes) -> WaitingCounts:
        return await self._read(lambda txn: waiting(txn, queue))

    async def waiting_messages(self, queue: bytes) -> list[Message]:
        return await self._read(lambda txn: waiting_messages(txn, queue))

    async def undelivered(self, queue: bytes) -> list[Entry]:
        packed = await self._read(lambda txn: txn.get(Space.OUTBOX_QUEUE, NAME_PREFIX + queue))
        if packed is None:
            return []
        number = int.from_bytes(packed, "big")
        found: list[Entry] = []
        start: bytes | None
        for space, start, stop in (
            (Space.OUTBOX_DUE, packed, U64.pack(number + 1)),
            (Space.OUTBOX_LEASE, b"", None),
            (Space.OUTBOX_ENDED, packed + b"\x01", packed + b"\x02"),
        ):
            while start is not None:
                step = partial(_undelivered_step, space, start, stop, number)
                entries, start = await self._read(step)  # noqa: PLW2901 - the next page
                found += entries
        return found

    async def first_expiry_ms(self) -> int:
        return await self._read(first_expiry_ms)

    async def dead_letters(
        self, queue: bytes, after: tuple[int, int] = (0, 0), limit: int = 100
    ) -> list[Message]:
        return await self._read(lambda txn: dead_letters(txn, queue, after, limit))

    async def newest_dead_letters(
        self, queue: bytes, before: tuple[int, int] = (FOREVER_MS, 0), limit: int = 100
    ) -> list[Message]:
        return await self._read(lambda txn: dead_letters(txn, queue, before, limit, reverse=True))

    async def find(self, queue: bytes, offset: int) -> Message | None:
        packed = await self._read(lambda txn: txn.get(Space.OUTBOX_QUEUE, NAME_PREFIX + queue))
        row = None if packed is None else await _OffsetSearch(self._read, packed, offset).run()
        return None if row is None else row.message(queue, None)

    async def show(self, message_id: int) -> Message | None:
        return await self._read(lambda txn: show(txn, message_id))

    async def show_many(self, ids: Sequence[int]) -> list[Message | None]:
        return await self._read(lambda txn: show_many(txn, ids))

    async def audit(self, after: int = 0, limit: int = 100) -> list[AuditRecord]:
        return await self._read(lambda txn: audit(txn, after, limit))
