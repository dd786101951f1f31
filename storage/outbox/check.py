"""Checks the outbox for damage, as part of ``storage.engine.check``.

Each message must have a consistent state, and be listed in the right indexes. An index with more
rows than its messages need has dangling rows. Queue counts and audit records are checked too.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from storage.api.errors import MessageDamaged
from storage.api.outbox import LIVE, State
from storage.encryption.cipher import is_encrypted
from storage.outbox.rows import (
    COUNTS_PREFIX,
    NAME_PREFIX,
    NO_KEY,
    MessageRow,
    Queue,
    decode_audit,
    indexes,
)
from storage.outbox.tables import body_of
from storage.rows.kv import U64, ReadTxn, Rows, Space
from storage.rows.meta import MetaDamaged, StoreCounters

_LEAD_TO_MESSAGES: Final = (
    Space.OUTBOX_BODY,
    Space.OUTBOX_DUE,
    Space.OUTBOX_LEASE,
    Space.OUTBOX_ENDED,
    Space.OUTBOX_KEY,
    Space.OUTBOX_EXPIRY,
)


def missing(txn: ReadTxn, rows: Rows) -> Iterator[str]:
    """Yield a sentence for each expected row that is missing or has another value."""
    for (space, key), value in rows.items():
        if txn.get(space, key) != value:
            yield f"its row of kind {space.name.lower()} is missing"


def surplus(
    txn: ReadTxn, spaces: Iterable[Space], expected: Counter[Space], owners: str
) -> Iterator[str]:
    """Yield a sentence for each space whose number of rows differs from ``expected``."""
    for space in spaces:
        if (found := sum(1 for _ in txn.scan(space))) != expected[space]:
            yield f"{found} rows of kind {space.name.lower()}, {owners} have {expected[space]}"


def check_outbox(txn: ReadTxn, counters: StoreCounters) -> Iterator[str]:
    """Report each violation in a sentence."""
    rows: Counter[Space] = Counter()
    queues: defaultdict[int, Queue] = defaultdict(lambda: Queue(b"", 0))
    is_sound = True
    for packed_id, raw in txn.scan(Space.OUTBOX):
        message_id = int.from_bytes(packed_id, "big")
        try:
            row = MessageRow.unpack(message_id, raw)
        except MessageDamaged:
            is_sound = False
            yield f"message {message_id} of the outbox is damaged"
            continue
        queues[row.queue].count(row, +1)
        rows[Space.OUTBOX_BODY] += row.has_body
        rows.update(space for space, _ in indexes(row))
        for fault in (*message_faults(txn, row), *_index_faults(txn, row, counters)):
            yield f"message {message_id} of the outbox: {fault}"
    if is_sound:
        yield from surplus(txn, _LEAD_TO_MESSAGES, rows, "messages")
    yield from _queue_faults(txn, counters, queues if is_sound else None)
    yield from _audit_faults(txn, counters)


def message_faults(txn: ReadTxn, row: MessageRow) -> Iterator[str]:
    """Yield the faults of a message's own row and body, without checking the indexes."""
    is_live = row.state in LIVE
    if (row.ended_ms == 0) != is_live or (row.until_ms > 0) != (row.state is State.CLAIMED):
        yield f"it is {row.state.name.lower()}, and its times say something else"
    if row.state is State.CLAIMED and row.claim == 0:
        yield "it is claimed under no claim"
    if is_live and not row.has_body:
        yield "it is to be sent and has no body"
    if row.has_body and not is_live and row.state is not State.DEAD:
        yield "it has ended and has a body"
    if row.key != NO_KEY and row.state is State.REISSUED:
        yield "it was reissued and has a key"
    try:
        if not is_encrypted(txn.get(Space.OUTBOX_BODY, U64.pack(row.id)) or b""):
            body_of(txn, row)
    except MessageDamaged:
        yield "its body is damaged"


def _index_faults(txn: ReadTxn, row: MessageRow, counters: StoreCounters) -> Iterator[str]:
    if row.id >= counters.next_message:
        yield "its id would be used again"
    if row.claim >= counters.next_claim:
        yield "its claim would be used again"
    yield from missing(txn, indexes(row))


def _queue_faults(
    txn: ReadTxn, counters: StoreCounters, counted: dict[int, Queue] | None
) -> Iterator[str]:
    """Yield the faults of the queues.

    counted: the counts derived from the messages, or None if some messages are damaged.
    """
    for _, packed in txn.scan(Space.OUTBOX_QUEUE, NAME_PREFIX, COUNTS_PREFIX):
        if txn.get(Space.OUTBOX_QUEUE, COUNTS_PREFIX + packed) is None:
            yield f"queue {int.from_bytes(packed, 'big')} of the outbox has no counters"
    for key, raw in txn.scan(Space.OUTBOX_QUEUE, COUNTS_PREFIX):
        number = int.from_bytes(key[1:], "big")
        expected = Queue(b"", 0) if counted is None else counted.pop(number, Queue(b"", 0))
        try:
            queue = Queue.unpack(number, raw)
        except MetaDamaged as damage:
            yield str(damage)
            continue
        if number >= counters.next_queue:
            yield f"the number of queue {number} would be used again"
        if txn.get(Space.OUTBOX_QUEUE, NAME_PREFIX + queue.name) != key[1:]:
            yield f"queue {number} of the outbox is not found by its name"
        counts = expected.counts, expected.dead_bytes
        if counted is not None and (queue.counts, queue.dead_bytes) != counts:
            yield f"the counters of queue {number} do not match its messages"
    if counted:
        yield f"messages of the outbox are in queues that do not exist: {sorted(counted)}"


def _audit_faults(txn: ReadTxn, counters: StoreCounters) -> Iterator[str]:
    for key, raw in txn.scan(Space.AUDIT):
        number = int.from_bytes(key, "big")
        if decode_audit(number, raw) is None:
            yield f"audit record {number} is damaged"
        if number >= counters.next_audit:
            yield f"the number of audit record {number} would be used again"
