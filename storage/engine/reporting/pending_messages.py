"""What a consumer is owed of the messages with receipts, and the rows of reports."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from storage.api import GROUP, Subscription, is_client
from storage.api.reports import (
    BRIDGE,
    REPORTING,
    REPORTS,
    ConsumerPosition,
    MessagesDeleted,
    PendingMessages,
    SessionDeleted,
    StoredReport,
)
from storage.engine import states
from storage.engine.consumers.journal import Journal
from storage.engine.consumers.records import (
    load,
    progress_of,
    subscriptions_by_name,
    subscriptions_of,
)
from storage.engine.owed import at_cursor
from storage.engine.writer_state import WriterState
from storage.rows.kv import U64, ReadTxn, Space, WriteTxn
from storage.rows.records import ConsumerRow
from storage.topics.filters import is_shared, overlap


def receipt_filters(txn: ReadTxn) -> list[bytes]:
    """Return the filters of the messages that get receipts."""
    return [sub.filter for sub in subscriptions_by_name(txn, REPORTING)]


def new_key(txn: ReadTxn, writer: WriterState, prefix: bytes) -> bytes:
    """Return a key for a new state. It sorts behind the earlier ones."""
    key = b""
    while not key or txn.get(Space.STATE, key) is not None:  # a repair may lower the numbers
        key = prefix + U64.pack(writer.counters.take("consumer"))
    return key


def store_report(
    txn: WriteTxn, writer: WriterState, report: SessionDeleted | MessagesDeleted
) -> None:
    """Store a report, and hand it to the broker with the outcomes of the batch."""
    key = new_key(txn, writer, REPORTS.prefix)
    states.put(txn, REPORTS.put(report, key))
    writer.reports.append(StoredReport(key, report))


def name_of(record: ConsumerRow, subs: Iterable[Subscription]) -> bytes:
    """Return the name of a consumer in receipts, b"" = it gets none."""
    if record.client_id.startswith(GROUP):
        return next((sub.filter for sub in subs if is_shared(sub.filter)), b"")
    if record.dropped is not None:
        return record.dropped.subscriber
    is_session = is_client(record.client_id) or record.client_id.startswith(BRIDGE)
    return record.client_id if is_session else b""


def from_cursor(
    subs: Iterable[Subscription], cursor: int, filters: Collection[bytes]
) -> list[Subscription]:
    """Return the subscriptions that may be owed messages with receipts, as a ``PendingMessages``
    has them."""
    return [
        sub._replace(retained=None, downgraded_at=None)
        for sub in at_cursor(subs, cursor)
        if any(overlap(sub.filter, one) for one in filters)
    ]


def pending_messages_of(
    txn: ReadTxn,
    journal: Journal,
    consumer_id: int,
    filters: Collection[bytes],
    position: ConsumerPosition | None,
) -> PendingMessages | None:
    """Return what a consumer is owed, None = it gets no receipts. Raises RecordDamaged.

    position: None = where it is now.
    """
    record = load(txn, consumer_id)
    if record is None:
        return None
    subs = subscriptions_of(txn, consumer_id)
    name = name_of(record, subs)
    if not name:
        return None
    if position is None:
        progress = progress_of(txn, journal, record)
        position = progress.cursor, tuple(progress.unacknowledged())
    cursor, in_flight = position
    owed = from_cursor(subs, cursor, filters)
    if record.dropped is not None:
        # it is owed nothing behind its last offset, as if it had QoS 0 from there on
        owed = [sub._replace(downgraded_at=record.dropped.through) for sub in owed]
        owed += [sub for sub in subs if not sub.qos]
        return PendingMessages(name, owed, in_flight, record.dropped.reason, record.created_ms)
    return PendingMessages(name, owed, in_flight)
