"""Applies the batches that an owner with an older store format has left in a cluster's log.

A standby that was behind when the cluster stopped reads those batches after its upgrade. The two
engines may create different reports, and each report uses up a consumer id. The nodes would
then give a new session different ids, and the standby would refuse every later write to that
session.

So while reporting is enabled, the standby assigns ids from a range that the owner does not use. A
new record adopts the owner's id from the first operation that presents the record's incarnation.
For example, the owner gives a new session the id 8, and the standby uses FIRST_ID. The session's
next write names id 8 and the incarnation, so the standby renumbers its record to 8. The standby
also undoes its own reports, because the owner has published the events and receipts.

Operations whose meaning has changed since the owner's format are translated here, too.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from storage.api import (
    NO_NOTICE,
    Advance,
    Bind,
    CloseBacklog,
    Detach,
    Discard,
    DropState,
    DropWill,
    Notify,
    Op,
    PutState,
    Snapshot,
    StoreWill,
    Subscribe,
    Unsubscribe,
    is_client_or_handler,
)
from storage.api.reports import (
    AWAITED,
    DROPPED_INCARNATION,
    REPORTING,
    UNREPORTED,
    UNRESOLVED,
    MessagesDeleted,
)
from storage.engine import states
from storage.engine.consumers import operations as consumer_ops
from storage.engine.consumers.records import load, records
from storage.engine.writer_state import WriterState
from storage.rows.kv import U64, Space, WriteTxn, replace_rows
from storage.rows.meta import FORMAT
from storage.rows.names import key_of
from storage.rows.records import indexes

FIRST_ID: Final = (FORMAT - 14) << 40
"""The standby's first consumer id, above all ids of older owners. Format 14 introduced reports."""

LAST_TRANSLATED_FORMAT: Final = 15
"""The operations of later formats have today's meaning."""

_FENCED: Final = (Advance, Subscribe, Unsubscribe, Bind, Notify, Detach, Discard)


def translated(ops: Iterable[Op]) -> Iterator[Op]:
    """Yield today's operations for those of an older owner. Nobody reads their outcomes.

    Up to format 14, a state was stored as a will. Up to format 15, ``Detach.qos0_after`` set the
    last offset of a dropped backlog.
    """
    for op in ops:
        if isinstance(op, Detach) and op.incarnation == DROPPED_INCARNATION:
            yield CloseBacklog(op.consumer_id, op.qos0_after or 0)
            continue
        if isinstance(op, StoreWill) and not is_client_or_handler(op.will.client_id):
            yield PutState(op.will.incarnation, op.will.message.payload)
            continue
        yield op
        if isinstance(op, DropWill):
            yield DropState(op.incarnation)


def before(txn: WriteTxn, writer: WriterState, op: Op, owner_format: int) -> None:
    """Prepare the records for an operation of the owner. Raises Fenced, RecordDamaged."""
    counters = writer.counters
    if counters.next_consumer < FIRST_ID:
        if txn.get(Space.CLIENT, key_of(REPORTING)) is not None:
            counters.next_consumer = FIRST_ID
    elif isinstance(op, _FENCED) and txn.get(Space.CONSUMER, U64.pack(op.consumer_id)) is None:
        _renumber(txn, writer, op.incarnation, op.consumer_id)
    if owner_format <= LAST_TRANSLATED_FORMAT and isinstance(op, Advance) and op.next_packet_id:
        # Up to format 15, storing a next packet id also cleared the notice of a reset.
        record = load(txn, op.consumer_id)
        if record is not None and record.notice.is_reset:
            consumer_ops.notify(txn, writer, Notify(op.consumer_id, op.incarnation, NO_NOTICE))


def _renumber(txn: WriteTxn, writer: WriterState, incarnation: bytes, consumer_id: int) -> None:
    """Give the owner's id to the new record with this incarnation. The consumer has no other data
    yet."""
    # All groups have the same incarnation, so take the oldest record.
    new = (one for one in writer.journal.online.values() if one.id >= FIRST_ID)
    progress = next((one for one in new if one.incarnation == incarnation), None)
    if progress is None or (record := load(txn, progress.id)) is None:
        return
    writer.journal.end(progress)
    writer.acquired.pop(record.id, None)
    replace_rows(txn, indexes(record, is_online=True), {})
    txn.delete(Space.CONSUMER, U64.pack(record.id))
    record.id = progress.id = consumer_id
    replace_rows(txn, {}, indexes(record, is_online=True))
    txn.put(Space.CONSUMER, U64.pack(record.id), record.pack())
    writer.journal.begin(progress)


def after(txn: WriteTxn, writer: WriterState) -> None:
    """Undo the reports of a batch, and store ``UNREPORTED`` if any could have had receipts.

    A standby cannot tell which receipts the owner has published, so a failover must publish a
    ``gap``.
    """
    had_receipts = False
    while writer.reports:
        made = writer.reports.pop()
        if isinstance(made, Snapshot):
            consumer_ops.discard(txn, writer, Discard(made.consumer.id, DROPPED_INCARNATION))
            had_receipts = True
        else:
            states.drop(txn, made.key)
            had_receipts |= isinstance(made.report, MessagesDeleted)
    for key, _ in (*states.of_kind(txn, UNRESOLVED), *states.of_kind(txn, AWAITED)):
        states.drop(txn, key)
        had_receipts = True
    writer.unresolved.clear()
    if had_receipts:
        states.put(txn, UNREPORTED.put(value=True))


def pass_sent_qos0(txn: WriteTxn, writer: WriterState, sent: Mapping[bytes, int]) -> None:
    """Store how far the owner may have sent QoS 0 to the sessions that are still online.

    Up to format 15, an owner sent QoS 0 ahead of a session's cursor. The record's ``qos0_after``
    keeps the next owner from sending those messages again.

    sent: the offsets by incarnation. A session that has left has its offset from ``Detach``.
    """
    online = writer.journal.online.values()
    for record in records(txn, [U64.pack(one.id) for one in online if one.incarnation in sent]):
        record.qos0_after = sent[record.incarnation]
        writer.acquired.pop(record.id, None)
        txn.put(Space.CONSUMER, U64.pack(record.id), record.pack())
