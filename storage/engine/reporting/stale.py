"""Reports queued messages that will never be delivered, so that each subscriber's receipt is
published once.

Such a message is *stale* (expired or superseded), or a limit deletes it. To *end* a message means
to store these reports. Only the store ends a queued message, for all subscribers at once. A reader
that finds a stale message submits ``EndStale``, and skips the message without a receipt. A stale
message may remain in the history, because of ``retain_for`` or because it is in flight. The marker
ENDED then prevents a second report.

A report lists its subscribers as ``PendingMessages``: the subscriptions, positions and
unacknowledged deliveries that show which messages each subscriber was owed. The report's ``Scope``
says whether it covers queued messages, messages in flight, or both.

Two kinds of report are stored, but not yet passed to the broker:

- AWAITED: an online consumer decides the outcome of its own deliveries, even if a limit deletes
  their messages. The report waits until the consumer settles the deliveries, returns them unsent,
  or goes offline.
- UNRESOLVED: one operation examines at most SUBSCRIBERS_MAX subscribers, and leaves the rest to
  later operations. The report must still describe each subscriber as it was when the message ended.
  So the positions of online consumers are saved, and a consumer's reports are resolved before any
  other change to that consumer.

For example, 1,000 offline devices have a command queued, and the command expires:

1. Compaction finds the expired command. The operation stores reports for the first 256 devices, and
   lists the other devices in UNRESOLVED reports. The broker publishes the first receipts.
2. One of the other devices connects. Its report is resolved first, so the device still counts as a
   subscriber that had the command queued.
3. Later operations resolve the remaining devices, 256 at a time.
4. If ``retain_for`` keeps the command in the history, the command is marked ENDED. Its deletion
   then causes no second receipt.

If instead a limit deletes the command while it is in flight to an online device, that device's
report is AWAITED. If the PUBACK still arrives, the command was delivered. If the device disconnects
first, the command is reported as dropped.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cache, cached_property, partial
from itertools import batched, groupby, islice, takewhile
from types import MappingProxyType
from typing import Final

from msgspec.structs import replace

from storage.api import EndStale, Entry
from storage.api.errors import RecordDamaged
from storage.api.reports import (
    AWAITED,
    UNRESOLVED,
    ConsumerPosition,
    MessagesDeleted,
    PendingMessages,
    Scope,
    Unresolved,
)
from storage.engine import states
from storage.engine.deletion.tasks import CompactionTask, is_ended, mark_ended
from storage.engine.indexing.filter_state import BUCKET, FilterState, offsets_in_row
from storage.engine.reads.block_ranges import block_range_at
from storage.engine.reporting.pending_messages import (
    new_key,
    pending_messages_of,
    receipt_filters,
    store_report,
)
from storage.engine.writer_state import WriterState
from storage.rows.blocks import Block, Damage
from storage.rows.kv import U64, Space, WriteTxn
from storage.topics.filters import matches

SUBSCRIBERS_MAX: Final = 256
"""How many subscribers one operation examines, which takes about 10 ms."""
REPORT_SUBSCRIBERS_MAX: Final = 64
"""The most subscribers in one report, which the broker rewrites after each page of receipts."""
UNRESOLVED_MAX: Final = 64
"""The most subscribers in one unresolved report, which is rewritten when any of them changes."""
EXPIRING_MAX: Final = 256
"""How many blocks with expired messages, and how many superseded messages, one operation
reports."""

_Messages = Sequence[tuple[Entry, str]]


def end_stale(txn: WriteTxn, writer: WriterState, op: EndStale) -> None:
    """See storage.api.EndStale."""
    reasons = dict.fromkeys(op.expired, "expired") | dict.fromkeys(op.superseded, "superseded")
    DeletionReports(txn, writer).end_in_place(reasons)


def unmark(txn: WriteTxn, block: Block, staying: Collection[int]) -> None:
    """Delete the ENDED markers of a block's entries, except at the positions in ``staying``."""
    marks = CompactionTask.ENDED.scan(txn, block.first)
    for offset, _ in list(takewhile(lambda mark: mark[0] <= block.last, marks)):
        if block.position_of(offset) not in staying:
            CompactionTask.ENDED.delete(txn, offset)


class DeletionReports:
    """Creates the reports of one operation. ``reasons`` arguments give the reason for each entry's
    receipts.

    has_more: whether work remains that the next operation could do immediately.
    """

    def __init__(self, txn: WriteTxn, writer: WriterState) -> None:
        self._txn = txn
        self._writer = writer
        self._pending_by_subscriber: dict[
            tuple[int, ConsumerPosition | None], PendingMessages | None
        ] = {}
        self.has_more = False

    @property
    def is_spent(self) -> bool:
        """Whether the operation has looked at as many subscribers as it may."""
        return len(self._pending_by_subscriber) >= SUBSCRIBERS_MAX

    @property
    def are_wanted(self) -> bool:
        """Whether any messages get receipts."""
        return bool(self._filters)

    @cached_property
    def _filters(self) -> list[bytes]:
        return receipt_filters(self._txn)

    # ------------------------------------------------------------------------- for compaction

    def watch(self, block: Block, now_ms: int, after_ms: int = 0) -> None:
        """Schedule a report for the block's next expiry, so that receipts do not wait for the
        block's deletion."""
        deadlines = block.deadlines()
        if deadlines and self._filters:
            later = (at for at, expires_ms in deadlines.items() if expires_ms > after_ms)
            if due := [deadlines[at] for at in later if self._has_receipts(block, at)]:
                CompactionTask.END.add(self._txn, min(due), block.last)
                self.has_more |= min(due) <= now_ms

    def catch_up(self, now_ms: int) -> None:
        """Continue the postponed reports, and report the messages that have expired by
        ``now_ms``."""
        for key, consumer_ids in sorted(self._writer.unresolved.items()):
            if not (taken := self._take(sorted(consumer_ids))):
                break
            self._resolve(key, taken)
        for consumer_id in sorted(self._writer.awaited.difference(self._writer.journal.online)):
            self.follow(consumer_id)  # a repair or a split has taken it offline
        counters, tasks = self._writer.counters, CompactionTask.END.scan(self._txn)
        due = list(islice(takewhile(lambda task: task[0] <= now_ms, tasks), EXPIRING_MAX))
        self.has_more |= len(due) == EXPIRING_MAX
        for expires_ms, last in due:
            if self.is_spent:
                self.has_more = True
                return
            CompactionTask.END.delete(self._txn, expires_ms, last)
            block = (
                block_range_at(self._txn, counters, last).block if last > counters.floor else None
            )
            if block is not None:
                expired = [at for at, ms in block.deadlines().items() if expires_ms <= ms <= now_ms]
                self.end(block, dict.fromkeys(expired, "expired"), staying=set(expired))
                self.watch(block, now_ms, after_ms=now_ms)

    def note_superseded(self, topic: bytes, offsets: Iterable[int]) -> None:
        """Schedule reports for superseded messages, so that receipts do not wait for their
        deletion."""
        if any(matches(one, topic) for one in self._filters):
            for offset in offsets:
                CompactionTask.SUPERSEDED.add(self._txn, offset)
                self.has_more = True

    def end_superseded(self) -> None:
        """Report the oldest messages that ``note_superseded`` has scheduled."""
        tasks = CompactionTask.SUPERSEDED.scan(self._txn)
        due = [offset for offset, _ in islice(tasks, EXPIRING_MAX)]
        if due and self.is_spent:
            self.has_more = True
            return
        for offset in due:
            CompactionTask.SUPERSEDED.delete(self._txn, offset)
        self.end_in_place(dict.fromkeys(due, "superseded"))
        self.has_more |= len(due) == EXPIRING_MAX

    def end_in_place(self, reasons: Mapping[int, str]) -> None:
        """Report the stale entries at these offsets. The entries stay in the history."""
        counters, asked = self._writer.counters, self._writer.asked_to_end
        done, offsets = counters.floor, sorted(reasons)
        for offset in sorted(reasons.keys() - asked):
            asked.add(offset)
            if not done < offset <= counters.head:
                continue
            # each device of a fleet asks for its own entry of the same blocks
            _, done, _, block = block_range_at(self._txn, counters, offset, is_shared=True)
            if block is not None:
                inside = offsets[bisect_left(offsets, block.first) : bisect_right(offsets, done)]
                theirs = {
                    at: reasons[one] for one in inside if (at := block.position_of(one)) is not None
                }
                self.end(block, theirs, staying=theirs)

    def end(self, block: Block, reasons: Mapping[int, str], staying: Collection[int]) -> None:
        """Report the entries at these positions, once, for the subscribers that have them queued.

        staying: the positions of the entries that remain in the history, and so need a marker.
        """
        messages = [one for one in self._messages(block, reasons) if not self._is_ended(one[0])]
        for entry, _ in messages:
            if block.position_of(entry.offset) in staying:
                mark_ended(self._txn, self._writer.counters, entry.offset)
        self._add(messages, Scope.QUEUED)

    def forced(self, block: Block, reasons: Mapping[int, str]) -> None:
        """Report the entries at these positions, which a limit deletes, whether queued or in
        flight."""
        messages = self._messages(block, reasons) if self._filters else ()
        for was_ended, same in groupby(messages, lambda one: self._is_ended(one[0])):
            self._add(list(same), Scope.IN_FLIGHT if was_ended else Scope.ALL)

    def with_receipts(self, block: Block, positions: set[int]) -> set[int]:
        """Return the positions whose entries get receipts."""
        if not self._filters:
            return set()
        return {at for at in positions if block.qos(at) and self._has_receipts(block, at)}

    def _has_receipts(self, block: Block, at: int) -> bool:
        return any(matches(one, block.topics[at]) for one in self._filters)

    def _is_ended(self, entry: Entry) -> bool:
        return is_ended(self._txn, self._writer.counters, entry.offset)

    def _messages(self, block: Block, reasons: Mapping[int, str]) -> _Messages:
        """Return the entries of ``reasons`` that get receipts, each with its reason and without its
        payload."""
        messages: list[tuple[Entry, str]] = []
        for at in sorted(reasons):
            if self._has_receipts(block, at):
                with suppress(Damage):  # its subscribers are reset, or skip a gap
                    entry = block.entry(at)
                    if entry.qos:
                        messages.append((entry._replace(payload=b""), reasons[at]))
        return messages

    # ----------------------------------------------------------------------- their subscribers

    def _add(self, messages: _Messages, scope: Scope) -> None:
        """Find the subscribers of these messages, and store or postpone their reports."""
        if not messages:
            return
        online, offline = self._candidates([entry for entry, _ in messages], scope)
        offsets = frozenset(entry.offset for entry, _ in messages)
        by_awaited: dict[frozenset[int], list[int]] = defaultdict(list)
        for consumer_id in online:
            by_awaited[offsets & self._undecided_offsets(consumer_id, scope)].append(consumer_id)
        by_awaited[frozenset()] += offline
        for left, consumer_ids in by_awaited.items():
            awaited, others = _split(messages, left)
            if awaited:
                self._await(awaited, scope, consumer_ids)
            if others:
                taken = self._take(consumer_ids)
                self._report(others, scope, taken)
                self._postpone(others, scope, consumer_ids[len(taken) :])

    def _await(self, messages: _Messages, scope: Scope, consumer_ids: Sequence[int]) -> None:
        """Postpone the reports until these online consumers have finished with their deliveries."""
        for consumer_id in consumer_ids:
            key = new_key(self._txn, self._writer, AWAITED.prefix + U64.pack(consumer_id))
            states.put(self._txn, AWAITED.put(Unresolved(messages, scope, [consumer_id]), key))
        self._writer.awaited.update(consumer_ids)

    def _postpone(self, messages: _Messages, scope: Scope, consumer_ids: Sequence[int]) -> None:
        """Store unresolved reports for these consumers, with the current positions of the online
        consumers."""
        online, offsets = self._writer.journal.online, {entry.offset for entry, _ in messages}
        for some in batched(consumer_ids, UNRESOLVED_MAX, strict=False):
            consumer_positions = {
                one.id: (one.cursor, tuple(at for at in one.unacknowledged() if at in offsets))
                for one in filter(None, map(online.get, some))
            }
            key = new_key(self._txn, self._writer, UNRESOLVED.prefix)
            self._put(key, Unresolved(messages, scope, some, consumer_positions))

    def _take(self, consumer_ids: Sequence[int]) -> Sequence[int]:
        """Return as many of the first consumers as this operation may still examine."""
        count = max(SUBSCRIBERS_MAX - len(self._pending_by_subscriber), 0)
        self.has_more |= len(consumer_ids) > count
        return consumer_ids[:count]

    def _candidates(self, entries: Sequence[Entry], scope: Scope) -> tuple[list[int], list[int]]:
        """Return the ids of the online and of the offline consumers that may be owed an entry."""
        txn, online, offline = self._txn, set[int](), set[int]()
        last_of: dict[FilterState, int] = {
            filter_state: entry.offset
            for entry in entries
            for filter_state in self._writer.filter_states.match(entry.topic)
        }
        for filter_state, last in last_of.items():
            online.update(
                progress.id
                for progress, sub in (filter_state.online or {}).items()
                if sub.denied_ms or progress.position() < last
            )
            offline.update(filter_state.offline_behind(txn, last))
        offsets = {entry.offset for entry in entries if Scope.IN_FLIGHT in scope}
        for offset in offsets:  # also of subscriptions that are gone
            online.update(self._in_flight_online.get(offset, ()))
        for bucket in {offset // BUCKET for offset in offsets}:
            rows = txn.scan(Space.IN_FLIGHT, U64.pack(bucket), U64.pack(bucket + 1))
            offline.update(
                _consumer_ids(
                    (key, raw)
                    for key, raw in rows
                    if any(bucket * BUCKET + rest in offsets for rest in offsets_in_row(raw))
                )
            )
        return sorted(online), sorted(offline)

    @cached_property
    def _in_flight_online(self) -> dict[int, list[int]]:
        """Offset -> the ids of the online consumers that have not acknowledged it."""
        found = defaultdict(list)
        for progress in self._writer.journal.online.values():
            for offset in progress.unacknowledged():
                found[offset].append(progress.id)
        return found

    def _undecided_offsets(self, consumer_id: int, scope: Scope) -> set[int]:
        """Return the offsets of the deliveries whose outcome an online consumer has yet to
        decide."""
        progress = self._writer.journal.online.get(consumer_id)
        if progress is None:
            return set()
        sent_through = 0 if Scope.IN_FLIGHT in scope else progress.position()
        return {offset for offset in progress.unacknowledged() if offset > sent_through}

    def _report(
        self,
        messages: _Messages,
        scope: Scope,
        consumer_ids: Sequence[int],
        consumer_positions: Mapping[int, ConsumerPosition] = MappingProxyType({}),
    ) -> None:
        """Store the reports for these consumers, using their saved positions or else their current
        positions."""
        if not messages:
            return
        subscribers = list(
            filter(
                None, (self._pending_of(one, consumer_positions.get(one)) for one in consumer_ids)
            )
        )
        match = self._writer.filter_states.match
        for some in batched(subscribers, REPORT_SUBSCRIBERS_MAX, strict=False):
            names = {sub.filter for pending in some for sub in pending.subscriptions}
            in_flight = {offset for pending in some for offset in pending.in_flight}
            theirs = [
                (entry, reason)
                for entry, reason in messages
                if entry.offset in in_flight or any(s.filter in names for s in match(entry.topic))
            ]
            if theirs:
                store_report(self._txn, self._writer, MessagesDeleted(theirs, some, scope))

    def _pending_of(
        self, consumer_id: int, position: ConsumerPosition | None
    ) -> PendingMessages | None:
        if (key := (consumer_id, position)) not in self._pending_by_subscriber:
            self._pending_by_subscriber[key] = None
            with suppress(RecordDamaged):  # its CONNECT is refused, and check reports it
                journal = self._writer.journal
                self._pending_by_subscriber[key] = pending_messages_of(
                    self._txn, journal, consumer_id, self._filters, position
                )
        return self._pending_by_subscriber[key]

    # ---------------------------------------------------------------------- unresolved reports

    def resolve(self, consumer_id: int) -> None:
        """Complete a consumer's unresolved reports. Call before changing the consumer."""
        for key in sorted(k for k, ids in self._writer.unresolved.items() if consumer_id in ids):
            self._resolve(key, [consumer_id])

    def follow(self, consumer_id: int, *, has_left: bool = False) -> None:
        """Complete a consumer's awaited reports for the deliveries that it no longer has.

        has_left: the consumer's connection has ended, so all its awaited reports are completed.
        """
        undecided_offsets = cache(partial(self._undecided_offsets, consumer_id))
        self._writer.awaited.discard(consumer_id)
        for key, report in states.of_kind(self._txn, AWAITED, U64.pack(consumer_id)):
            awaited, others = _split(
                report.messages, () if has_left else undecided_offsets(report.scope)
            )
            self._report(others, report.scope, [consumer_id])
            if not awaited:
                states.drop(self._txn, key)
                continue
            self._writer.awaited.add(consumer_id)
            if others:
                states.put(self._txn, AWAITED.put(replace(report, messages=awaited), key))

    def _resolve(self, key: bytes, consumer_ids: Sequence[int]) -> None:
        resolved, report = set(consumer_ids), UNRESOLVED.decode(states.read(self._txn, key))
        del self._writer.unresolved[key]
        if report is None:
            return  # it is damaged, and check reports it
        self._report(report.messages, report.scope, consumer_ids, report.consumer_positions)
        if left := [one for one in report.consumer_ids if one not in resolved]:
            self._put(key, replace(report, consumer_ids=left))
        else:
            states.drop(self._txn, key)

    def _put(self, key: bytes, report: Unresolved) -> None:
        states.put(self._txn, UNRESOLVED.put(report, key))
        self._writer.unresolved[key] = frozenset(report.consumer_ids)


def _split(messages: _Messages, offsets: Container[int]) -> tuple[_Messages, _Messages]:
    """Return the messages with these offsets, and the others."""
    if not offsets:
        return (), messages
    theirs = [one for one in messages if one[0].offset in offsets]
    return theirs, [one for one in messages if one[0].offset not in offsets]


def _consumer_ids(rows: Iterable[tuple[bytes, bytes]]) -> list[int]:
    """Return the consumer ids at the end of the keys of some rows."""
    return [int.from_bytes(key[-U64.size :], "big") for key, _ in rows]
