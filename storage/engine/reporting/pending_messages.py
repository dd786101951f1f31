"""Stores reports, and describes a subscriber's pending messages for them.

To publish receipts for deleted messages, the broker must know who was still owed these messages at
the deletion. So a report includes each subscriber's subscriptions, position and unacknowledged
deliveries (``storage.api.reports``).
"""

from collections.abc import Collection, Iterable

from storage.api import GROUP, Subscription, is_client_or_handler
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
    """Return an unused state key that sorts after earlier keys. This uses up a consumer id."""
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
    """Return the name of a consumer in receipts, or empty bytes if it has no receipts."""
    if record.client_id.startswith(GROUP):
        return next((sub.filter for sub in subs if is_shared(sub.filter)), b"")
    if record.dropped is not None:
        return record.dropped.subscriber
    is_session = is_client_or_handler(record.client_id) or record.client_id.startswith(BRIDGE)
    return record.client_id if is_session else b""


def from_cursor(
    subs: Iterable[Subscription], cursor: int, filters: Collection[bytes]
) -> list[Subscription]:
    """Return the subscriptions that overlap the receipt ``filters``, each with its position as
    ``from_offset``."""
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
    """Describe what a consumer is owed. Return None if the consumer is gone or has no receipts.

    position: an earlier position of the consumer, or None to use the current position.

    Raises RecordDamaged.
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
        # A dropped backlog is owed nothing after its last offset. A downgrade to QoS 0 expresses
        # that.
        owed = [sub._replace(downgraded_at=record.dropped.through) for sub in owed]
        owed += [sub for sub in subs if not sub.qos]
        return PendingMessages(name, owed, in_flight, record.dropped.reason, record.created_ms)
    return PendingMessages(name, owed, in_flight)
