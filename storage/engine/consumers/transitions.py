"""Moves a consumer between the journal and its rows, and keeps its filter states in line."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from storage.api import Loss, Subscription
from storage.api.errors import RecordDamaged
from storage.engine.consumers.journal import ConsumerProgress
from storage.engine.consumers.records import client_id_of, subscriptions_of
from storage.engine.deletion import watermarks
from storage.engine.indexing import index
from storage.engine.indexing.filter_state import FilterState
from storage.engine.owed import start_of
from storage.engine.reporting.stale import DeletionReports
from storage.engine.writer_state import WriterState
from storage.rows.kv import U64_U16, U64_U64, Rows, Space, WriteTxn
from storage.rows.meta import StoreCounters
from storage.rows.records import ConsumerRow, encode_claim
from storage.topics.filters import matches
from storage.topics.prefilter import Prefilter


def _offline_rows(
    writer: WriterState, progress: ConsumerProgress, subs: Sequence[Subscription]
) -> Rows:
    rows = writer.filter_states.waiting_rows(progress, subs)
    for number, claim in progress.claims.items():
        rows[Space.CLAIM, U64_U64.pack(progress.id, number)] = encode_claim(progress.id, claim)
    for packet_id, fingerprint in progress.inbound.items():
        rows[Space.INBOUND, U64_U16.pack(progress.id, packet_id)] = fingerprint.to_bytes(8, "big")
    return rows


def wake(txn: WriteTxn, writer: WriterState, consumer_id: int) -> None:
    """Have compaction look at the filters of an online consumer that changes (index, rule 3)."""
    if consumer_id in writer.resting:
        writer.resting.remove(consumer_id)
        with suppress(RecordDamaged):  # check reports it
            for filter_state, _ in writer.filter_states.of(subscriptions_of(txn, consumer_id)):
                index.watch(txn, filter_state)


def bring_online(
    txn: WriteTxn, writer: WriterState, progress: ConsumerProgress, subs: Sequence[Subscription]
) -> bool:
    """Move a consumer from its rows to the journal. For an online one, note its incarnation.

    Returns False if a row was missing. Retention has not waited for the consumer then, so its
    filter states may have a new loss.
    """
    if progress.id in writer.awaited:
        DeletionReports(txn, writer).follow(progress.id, has_left=True)
    if writer.unresolved:
        DeletionReports(txn, writer).resolve(progress.id)
    wake(txn, writer, progress.id)
    is_whole = True
    if progress.id not in writer.journal.online:
        for at in _offline_rows(writer, progress, subs):
            is_whole &= txn.delete(*at)
        writer.with_claims.discard(progress.id)
        filter_states = writer.filter_states.of(subs)
        for filter_state, _ in filter_states:
            filter_state.offline_position = None
        if not is_whole:
            go_back(txn, writer, subs, progress.position())
        for filter_state, sub in filter_states:
            index.watch(txn, filter_state)
            filter_state.join(progress, sub)
        for offset in progress.in_flight() if progress.claims else ():
            if offset <= writer.counters.cleaned:  # compaction has not watched it meanwhile
                writer.pins.add(txn, offset)
    progress.unsent_after = None
    writer.journal.begin(progress)
    return is_whole


def take_offline(
    txn: WriteTxn, writer: WriterState, progress: ConsumerProgress, subs: Sequence[Subscription]
) -> None:
    """Move a consumer to its rows. The caller writes its record."""
    if progress.id in writer.journal.online:
        if progress.id in writer.awaited:
            DeletionReports(txn, writer).follow(progress.id, has_left=True)
        wake(txn, writer, progress.id)
        writer.journal.end(progress)
        if progress.claims:
            writer.pins.loosen(progress.claims.values())
    progress.unsent_after = None
    for at, value in _offline_rows(writer, progress, subs).items():
        txn.put(*at, value)
    if progress.claims or progress.inbound:
        writer.with_claims.add(progress.id)
    for filter_state, _ in writer.filter_states.of(subs):
        filter_state.leave(progress)
        filter_state.offline_position = None


def note_dropped(
    txn: WriteTxn, writer: WriterState, record: ConsumerRow, subs: Sequence[Subscription]
) -> None:
    """If a record is a dropped backlog, have the filter states keep its messages.

    The broker closes an open backlog before compaction comes to a message above the current head.
    """
    if record.dropped is not None:
        for filter_state, _ in writer.filter_states.of(subs):
            filter_state.note_dropped(txn, record.dropped.last_offset(writer.counters.head))


def go_back(
    txn: WriteTxn, writer: WriterState, subs: Sequence[Subscription], position: int
) -> None:
    """Prepare filter states for a subscriber that is about to be at ``position``.

    Retention takes it that positions only rise. Where one falls below the slowest of its filter
    state, the marks say what is lost, and the blocks from there on are indexed again.
    """
    counters = writer.counters
    for filter_state, sub in writer.filter_states.of(subs):
        start = start_of(sub, position)
        if start >= counters.watermark:
            continue
        if (own := filter_state.own_entries(txn)) is not None and start < own.through:
            if loss := _loss(txn, filter_state, own.through, max(start, own.after), counters):
                filter_state.lose(txn, counters, loss, client_id_of(txn, own.consumer_id))
            filter_state.sifted = 0, 0
            filter_state.write(txn)
        if start < (slowest := filter_state.slowest_reader(txn)):
            if loss := _loss(txn, filter_state, slowest, start, counters):
                filter_state.lose(txn, counters, loss)
            counters.indexed = min(counters.indexed, start)
            counters.cleaned = min(counters.cleaned, start)


def _loss(
    txn: WriteTxn, filter_state: FilterState, through: int, after: int, counters: StoreCounters
) -> Loss | None:
    """Return the loss between two offsets. Above ``through`` every loss is noted already: a mark
    there is of a superseded entry, for which the other subscribers must not be reset."""

    def is_missed(topic: bytes, *_: object) -> bool:
        return not topic or matches(filter_state.filter, topic)

    prefilter = Prefilter([filter_state.filter])
    loss = watermarks.loss_after(txn, min(counters.coarse, through), after, prefilter, is_missed)
    return loss and Loss(loss.topic, min(loss.pruned_through, through))
