"""Makes the reports and dropped backlogs that ``storage.api.reports`` describes."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Final

from storage.api import (
    GROUP,
    RECEIVED,
    RETAINED_COPY,
    Cause,
    Claim,
    Entry,
    Subscription,
    Will,
)
from storage.api.errors import RecordDamaged
from storage.api.reports import (
    BRIDGE,
    DROPPED_INCARNATION,
    DROPPED_PREFIX,
    OPEN_ENDED,
    REPORT,
    REPORTING,
    Debt,
    DroppedBacklog,
    MessagesDeleted,
    SessionDeleted,
    StoredReport,
    encode_report,
)
from storage.engine.activity import take_offline
from storage.engine.filter_state import BUCKET, FilterState, needs, offsets_in_row, start_of
from storage.engine.history import WriterState
from storage.engine.journal import ConsumerProgress
from storage.engine.records import load, progress_of, subscriptions_by_name, subscriptions_of
from storage.rows.blocks import Block, Damage
from storage.rows.kv import U64, ReadTxn, Space, WriteTxn, get_u64, replace_rows
from storage.rows.names import key_of, subscription_key
from storage.rows.records import ConsumerRow, encode_subscription, encode_will, indexes
from storage.topics.filters import is_shared, matches, overlap

DEBTS_MAX: Final = 64
"""Subscribers in one report. The broker writes a report again after each page of its receipts."""

_KEY_PREFIX: Final = b"\x00report\x00"
_DELETION_REASONS: Final = {"reset": "session_reset", "expired": "session_expired"}


def _receipt_filters(txn: ReadTxn) -> list[bytes]:
    return [sub.filter for sub in subscriptions_by_name(txn, REPORTING)]


def _store(txn: WriteTxn, history: WriterState, report: SessionDeleted | MessagesDeleted) -> None:
    key = b""
    while not key or txn.get(Space.WILL, key) is not None:  # a repair may lower the numbers
        key = _KEY_PREFIX + U64.pack(history.ends.take("consumer"))
    will = Will(REPORT, key, b"", Entry(0, b"$", encode_report(report), 1))
    txn.put(Space.WILL, key, encode_will(will))
    history.reports.append(StoredReport(key, report))


def _name_of(record: ConsumerRow, subs: Iterable[Subscription]) -> bytes:
    """Return the name of a consumer in receipts, b"" = it gets none."""
    if record.client_id.startswith(GROUP):
        return next((sub.filter for sub in subs if is_shared(sub.filter)), b"")
    if record.client_id.startswith(DROPPED_PREFIX):
        return record.user
    is_session = record.client_id[:1] != b"\0" or record.client_id.startswith(BRIDGE)
    return record.client_id if is_session else b""


def _from_cursor(
    subs: Iterable[Subscription], cursor: int, filters: Collection[bytes]
) -> list[Subscription]:
    """Return the subscriptions that may be owed messages with receipts, as a ``Debt`` has them."""
    return [
        sub._replace(
            from_offset=start_of(sub, cursor),
            subscribed_at=sub.from_offset if sub.subscribed_at is None else sub.subscribed_at,
            denied_ms=0,
            retained=None,
        )
        for sub in subs
        if needs(sub) and any(overlap(sub.filter, one) for one in filters)
    ]


# ------------------------------------------------------------------------ what subscribers give up


def consumer_deleted(
    txn: WriteTxn,
    history: WriterState,
    record: ConsumerRow,
    progress: ConsumerProgress,
    subs: Sequence[Subscription],
    *,
    why: Cause | None,
    messages: int,
) -> None:
    """Report a consumer that is about to be deleted.

    why: None = the consumer has expired, and the operation has no cause.
    messages: how many messages the consumer is owed.
    """
    if get_u64(txn, Space.CLIENT, key_of(REPORTING)) is None:
        return
    name = _name_of(record, subs)
    is_notice = not (record.next_packet_id or subs or progress.claims)
    if not name or is_notice or record.client_id.startswith(DROPPED_PREFIX):
        return
    why = why or Cause("expired", 0, "session-expired", history.ends.seen_ms)
    if record.client_id[:1] != b"\0":
        _store(txn, history, SessionDeleted(name, record.user, why, messages))
    filters = _receipt_filters(txn)
    debt = Debt(name, _from_cursor(subs, progress.cursor, filters))
    claims = _unacknowledged(progress) if filters else []
    reason = "session_reset" if why.code else _DELETION_REASONS.get(why.kind, "session_ended")
    _drop_backlog(txn, history, debt, reason, claims=claims)


def _unacknowledged(progress: ConsumerProgress) -> list[Claim]:
    claims = (
        Claim(number, tuple(d for d in deliveries if not d.state & (RECEIVED | RETAINED_COPY)))
        for number, deliveries, _ in progress.claims.values()
    )
    return sorted(claim for claim in claims if claim.deliveries)


def subscriptions_given_up(
    txn: WriteTxn,
    history: WriterState,
    record: ConsumerRow,
    cursor: int,
    names: Collection[bytes],
    *,
    denied_through: int | None = None,
) -> None:
    """Keep the backlog of some subscriptions of a consumer, before they lose it.

    names: the filters of these subscriptions.
    denied_through: they stay, and lose their backlog up to this offset. None = they are deleted.
    Raises RecordDamaged, before any change.
    """
    filters = _receipt_filters(txn)
    if not any(overlap(name, one) for name in names for one in filters):
        return
    subs = subscriptions_of(txn, record.id)
    name = _name_of(record, subs)
    subs = _from_cursor(subs, cursor, filters)
    debt = Debt(name, [sub if sub.filter in names else sub._replace(qos=0) for sub in subs])
    if name and denied_through is None:
        _drop_backlog(txn, history, debt, "unsubscribed")
    elif name and denied_through is not None:
        _drop_backlog(txn, history, debt, "forbidden", through=denied_through)


def denied_backlogs(
    txn: WriteTxn,
    history: WriterState,
    record: ConsumerRow,
    cursor: int,
    *,
    had: Mapping[bytes, Subscription | None],
    wanted: Mapping[bytes, Subscription],
) -> None:
    """Keep the backlogs that a Subscribe drops: those of denied subscriptions whose start rises."""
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
        subscriptions_given_up(txn, history, record, cursor, starts, denied_through=through)


def _drop_backlog(
    txn: WriteTxn,
    history: WriterState,
    debt: Debt,
    reason: str,
    *,
    claims: Sequence[Claim] = (),
    through: int = OPEN_ENDED,
) -> None:
    """Make a dropped backlog. The subscriber still needs the same messages, so the index fits."""
    ends, subs = history.ends, debt.subscriptions
    starts = [sub.from_offset for sub in subs if sub.qos]
    if not (starts or claims):
        return
    number = ends.take("consumer")
    record = ConsumerRow(
        id=number,
        client_id=DROPPED_PREFIX + b"%d" % number,
        user=debt.name,
        generation=history.identity.generation,
        expiry_s=None,
        incarnation=DROPPED_INCARNATION,
        cursor=min(starts, default=ends.head),
        next_claim=claims[-1].number + 1 if claims else 1,
        detached_ms=max(ends.seen_ms, 1),
        created_ms=ends.seen_ms,
        qos0_after=through,
        subscriptions=len(subs),
        login=reason.encode(),
    )
    progress = ConsumerProgress.of(record)
    progress.claims = {claim.number: claim for claim in claims}
    for sub in subs:
        if sub.qos:
            history.filter_states.count(txn, ends, sub.filter, 1)
        key = subscription_key(txn, number, sub.filter)
        txn.put(Space.SUBSCRIPTION, key, encode_subscription(number, sub))
    take_offline(txn, history, progress, subs)
    replace_rows(txn, {}, indexes(record))
    txn.put(Space.CONSUMER, U64.pack(number), record.pack())
    history.reports.append(DroppedBacklog(number, record.client_id, through == OPEN_ENDED))


# -------------------------------------------------------------------------- what compaction deletes


class DeletionReports:
    """Reports the messages with receipts that one operation deletes although they are owed."""

    def __init__(self, txn: WriteTxn, history: WriterState) -> None:
        self._txn = txn
        self._history = history
        self._debts: dict[int, Debt | None] = {}

    @cached_property
    def _filters(self) -> list[bytes]:
        return _receipt_filters(self._txn)

    def stale(self, block: Block, expired: set[int], superseded: set[int]) -> int:
        """Report the entries at these positions. Returns how many subscribers were looked at."""
        if not ((expired or superseded) and self._filters):
            return 0
        reasons = dict.fromkeys(expired, "expired") | dict.fromkeys(superseded, "superseded")
        return self._add(block, reasons)

    def forced(self, block: Block, count: int, now_ms: int) -> int:
        """Report the first entries of a block, which a limit deletes. Returns as ``stale``."""
        if not self._filters:
            return 0
        deadlines = block.deadlines()
        reasons = {
            at: "expired" if 0 < deadlines.get(at, 0) <= now_ms else "retention"
            for at in range(count)
        }
        return self._add(block, reasons)

    def _add(self, block: Block, reasons: Mapping[int, str]) -> int:
        messages: list[tuple[Entry, str]] = []
        for at in sorted(reasons):
            if any(matches(one, block.topics[at]) for one in self._filters):
                with suppress(Damage):  # its subscribers are reset, or skip a gap
                    entry = block.entry(at)
                    if entry.qos:
                        messages.append((entry._replace(payload=b""), reasons[at]))
        if not messages:
            return 0
        candidates = self._candidates([entry for entry, _ in messages])
        debts = list(filter(None, map(self._debt, sorted(candidates))))
        for begin in range(0, len(debts), DEBTS_MAX):
            some = debts[begin : begin + DEBTS_MAX]
            names = {sub.filter for debt in some for sub in debt.subscriptions}
            in_flight = {offset for debt in some for offset in debt.in_flight}
            theirs = [
                (entry, reason)
                for entry, reason in messages
                if entry.offset in in_flight
                or any(
                    one.filter in names for one in self._history.filter_states.match(entry.topic)
                )
            ]
            if theirs:
                _store(self._txn, self._history, MessagesDeleted(theirs, some))
        return len(candidates)

    def _candidates(self, entries: Sequence[Entry]) -> set[int]:
        """Return the ids of the consumers that may be owed one of these entries."""
        txn, found = self._txn, set[int]()
        last_of: dict[FilterState, int] = {
            filter_state: entry.offset
            for entry in entries
            for filter_state in self._history.filter_states.match(entry.topic)
        }
        for filter_state, last in last_of.items():
            found.update(
                progress.id
                for progress, sub in (filter_state.online or {}).items()
                if progress.claims or start_of(sub, progress.cursor) < last
            )
            start = U64.pack(filter_state.id)
            found.update(_consumer_ids(txn.scan(Space.POSITION, start, start + U64.pack(last))))
        offsets = {entry.offset for entry in entries}
        for bucket in {offset // BUCKET for offset in offsets}:
            rows = txn.scan(Space.IN_FLIGHT, U64.pack(bucket), U64.pack(bucket + 1))
            found.update(
                _consumer_ids(
                    (key, raw)
                    for key, raw in rows
                    if any(bucket * BUCKET + rest in offsets for rest in offsets_in_row(raw))
                )
            )
        return found

    def _debt(self, consumer_id: int) -> Debt | None:
        if consumer_id not in self._debts:
            self._debts[consumer_id] = None
            with suppress(RecordDamaged):  # its CONNECT is refused, and check reports it
                self._debts[consumer_id] = self._read_debt(consumer_id)
        return self._debts[consumer_id]

    def _read_debt(self, consumer_id: int) -> Debt | None:
        record = load(self._txn, consumer_id)
        if record is None:
            return None
        subs = subscriptions_of(self._txn, consumer_id)
        name = _name_of(record, subs)
        if not name:
            return None
        progress = progress_of(self._txn, self._history.journal, record)
        owed = _from_cursor(subs, progress.cursor, self._filters)
        if record.client_id.startswith(DROPPED_PREFIX):
            # it is owed nothing behind its last offset, as if it had QoS 0 from there on
            ends_at = record.qos0_after
            owed = [
                sub._replace(downgraded_at=min(ends_at, sub.downgraded_at or ends_at))
                for sub in owed
            ]
            owed += [sub for sub in subs if not sub.qos]
        return Debt(name, owed, progress.unacknowledged())


def _consumer_ids(rows: Iterable[tuple[bytes, bytes]]) -> list[int]:
    """Return the consumer ids at the end of the keys of some rows."""
    return [int.from_bytes(key[-U64.size :], "big") for key, _ in rows]
