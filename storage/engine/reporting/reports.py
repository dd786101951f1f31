"""Records deleted sessions and abandoned backlogs, so that the broker can publish events and
receipts.

A deleted session becomes a report. A backlog may be too large for a report, so a new consumer, the
*dropped backlog*, takes over the messages until their receipts are published
(``storage.api.reports``).
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from storage.api import (
    GROUP_COPY,
    NO_LOCAL,
    OWN_COPY,
    OWN_ONLY,
    RECEIVED,
    Cause,
    Claim,
    DroppedBacklog,
    Entry,
    LossKind,
    LossReason,
    Snapshot,
    Subscription,
    is_client_or_handler,
)
from storage.api.reports import (
    DROPPED_INCARNATION,
    DROPPED_PREFIX,
    REPORTING,
    UNSUBSCRIBED,
    MessagesDeleted,
    PendingMessages,
    SessionDeleted,
    backlog_name,
)
from storage.engine.consumers.journal import ConsumerProgress
from storage.engine.consumers.records import subscriptions_of
from storage.engine.consumers.retained_copies import copies_of
from storage.engine.consumers.transitions import note_dropped, take_offline
from storage.engine.reporting.pending_messages import (
    from_cursor,
    name_of,
    receipt_filters,
    store_report,
)
from storage.engine.writer_state import WriterState
from storage.rows.blocks import Damage
from storage.rows.kv import U64, Space, WriteTxn, get_u64, replace_rows
from storage.rows.names import key_of, subscription_key
from storage.rows.records import ConsumerRow, encode_subscription, indexes
from storage.topics.filters import overlap

_DELETION_REASONS: Final = {LossKind.RESET: "session_reset", LossKind.EXPIRED: "session_expired"}


def consumer_deleted(
    txn: WriteTxn,
    writer: WriterState,
    record: ConsumerRow,
    progress: ConsumerProgress,
    subs: Sequence[Subscription],
    *,
    why: Cause | None,
    messages: int,
    through: int | None,
) -> None:
    """Report a consumer that is about to be deleted.

    why: the cause of the deletion. None is treated as an expiry.
    messages: how many messages the consumer is owed.
    through: see ``storage.api.Discard``.
    """
    if get_u64(txn, Space.CLIENT, key_of(REPORTING)) is None:
        return
    name = name_of(record, subs)
    is_notice = record.notice.is_reset and not (subs or progress.claims)
    if not name or is_notice or record.client_id.startswith(DROPPED_PREFIX):
        return
    why = why or Cause(LossKind.EXPIRED, 0, LossReason.EXPIRED_AT_CONNECT, writer.counters.seen_ms)
    if is_client_or_handler(record.client_id):
        store_report(txn, writer, SessionDeleted(name, record.user, why, messages))
    filters = receipt_filters(txn)
    pending = PendingMessages(
        name, from_cursor(subs, progress.cursor, filters), dropped_ms=why.at_ms
    )
    claims = _unacknowledged(progress) if filters else []
    reason = "session_reset" if why.code else _DELETION_REASONS.get(why.kind, "session_ended")
    if filters and (copies := _copies_of_groups(txn, progress)):
        messages_of = [(entry._replace(payload=b""), reason) for entry in copies]
        store_report(
            txn, writer, MessagesDeleted(messages_of, [PendingMessages(name, (), in_flight=(0,))])
        )
    _drop_backlog(txn, writer, pending, reason, claims=claims, through=through)


def _copies_of_groups(txn: WriteTxn, progress: ConsumerProgress) -> list[Entry]:
    """Return the unacknowledged messages that a session has taken over from groups. They are not in
    the history, so each has the offset 0."""
    deliveries = (one for claim in progress.claims.values() for one in claim.deliveries)
    numbers = [
        one.offset for one in deliveries if one.state & (GROUP_COPY | RECEIVED) == GROUP_COPY
    ]
    try:
        copies = copies_of(txn, progress.id) if numbers else {}
    except Damage:
        return []  # check reports it
    return [copies[number] for number in numbers if number in copies]


def _unacknowledged(progress: ConsumerProgress) -> list[Claim]:
    claims = (
        Claim(number, tuple(d for d in deliveries if not d.state & (RECEIVED | OWN_COPY)))
        for number, deliveries, _ in progress.claims.values()
    )
    return sorted(claim for claim in claims if claim.deliveries)


def subscriptions_given_up(
    txn: WriteTxn,
    writer: WriterState,
    record: ConsumerRow,
    cursor: int,
    names: Collection[bytes],
    *,
    through: int | None,
    reason: str = UNSUBSCRIBED,
    options: int = 0,
) -> None:
    """Create a dropped backlog for subscriptions that are about to lose their queued messages.

    names: the filters of these subscriptions.
    through: the last lost offset, or None if ``CloseBacklog`` will set that offset later.
    options: OWN_ONLY if only the consumer's own messages are lost, otherwise 0.

    Raises RecordDamaged before changing anything.
    """
    filters = receipt_filters(txn)
    if not any(overlap(name, one) for name in names for one in filters):
        return
    subs = subscriptions_of(txn, record.id)
    name = name_of(record, subs)
    subs = from_cursor(subs, cursor, filters)
    subs = [
        sub._replace(options=sub.options | options) if sub.filter in names else sub._replace(qos=0)
        for sub in subs
    ]
    if name:
        _drop_backlog(txn, writer, PendingMessages(name, subs), reason, through=through)


def replaced(
    txn: WriteTxn,
    writer: WriterState,
    record: ConsumerRow,
    cursor: int,
    *,
    had: Mapping[bytes, Subscription | None],
    wanted: Mapping[bytes, Subscription],
) -> None:
    """Create dropped backlogs for the messages that are lost when ``Subscribe`` replaces
    subscriptions.

    Switching No Local on drops the consumer's own messages. Raising the ``from_offset`` of a
    subscription that the ACL denies drops the messages up to that offset.
    """
    local = [
        name
        for name, new in wanted.items()
        if (old := had[name]) is not None and new.options & ~old.options & NO_LOCAL
    ]
    if local:
        subscriptions_given_up(
            txn, writer, record, cursor, local, through=writer.counters.head, options=OWN_ONLY
        )
    starts = {
        name: new.from_offset
        for name, new in wanted.items()
        if new.denied_ms
        and (old := had[name]) is not None
        and old.denied_ms
        and old.from_offset < new.from_offset
    }
    if starts:
        through = max(starts.values())
        subscriptions_given_up(
            txn, writer, record, cursor, starts, through=through, reason="forbidden"
        )


def _drop_backlog(
    txn: WriteTxn,
    writer: WriterState,
    pending: PendingMessages,
    reason: str,
    *,
    claims: Sequence[Claim] = (),
    through: int | None,
) -> None:
    """Store a dropped backlog. The subscriber has needed the same messages, so they are indexed as
    usual."""
    counters, subs = writer.counters, pending.subscriptions
    starts = [sub.from_offset for sub in subs if sub.qos]
    if not (starts or claims):
        return
    number = counters.take("consumer")
    record = ConsumerRow(
        id=number,
        client_id=backlog_name(number),
        user=b"",
        generation=writer.identity.generation,
        expiry_s=None,
        incarnation=DROPPED_INCARNATION,
        cursor=min(starts, default=counters.head),
        next_claim=claims[-1].number + 1 if claims else 1,
        detached_ms=max(counters.seen_ms, 1),
        created_ms=pending.dropped_ms or counters.seen_ms,
        subscriptions=len(subs),
        dropped=DroppedBacklog(pending.name, reason, through),
    )
    progress = ConsumerProgress.of(record)
    progress.claims = {claim.number: claim for claim in claims}
    for sub in subs:
        if sub.qos:
            writer.filter_states.count(txn, counters, sub.filter, 1)
        key = subscription_key(txn, number, sub.filter)
        txn.put(Space.SUBSCRIPTION, key, encode_subscription(number, sub))
    note_dropped(txn, writer, record, subs)
    take_offline(txn, writer, progress, subs)
    replace_rows(txn, {}, indexes(record))
    txn.put(Space.CONSUMER, U64.pack(number), record.pack())
    writer.reports.append(Snapshot(record.consumer, tuple(subs), tuple(claims), {}, frozenset()))
