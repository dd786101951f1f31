"""Moves a consumer between the journal and its rows, and keeps its filter states in line."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from storage.api import Loss, Subscription
from storage.api.errors import RecordDamaged
from storage.engine import index, marks
from storage.engine.filter_state import FilterState
from storage.engine.history import WriterState
from storage.engine.journal import ConsumerProgress
from storage.engine.owed import start_of
from storage.engine.records import client_id_of, subscriptions_of
from storage.engine.stale import DeletionReports
from storage.rows.kv import U64_U16, U64_U64, Rows, Space, WriteTxn
from storage.rows.meta import Ends
from storage.rows.records import ConsumerRow, encode_claim
from storage.topics.filters import matches
from storage.topics.prefilter import Prefilter


def _offline_rows(
    history: WriterState, progress: ConsumerProgress, subs: Sequence[Subscription]
) -> Rows:
    rows = history.filter_states.waiting_rows(progress, subs)
    for number, claim in progress.claims.items():
        rows[Space.CLAIM, U64_U64.pack(progress.id, number)] = encode_claim(progress.id, claim)
    for packet_id, fingerprint in progress.inbound.items():
        rows[Space.INBOUND, U64_U16.pack(progress.id, packet_id)] = fingerprint.to_bytes(8, "big")
    return rows


def wake(txn: WriteTxn, history: WriterState, consumer_id: int) -> None:
    """Have compaction look at the filters of an online consumer that changes (index, rule 3)."""
    if consumer_id in history.resting:
        history.resting.remove(consumer_id)
        with suppress(RecordDamaged):  # check reports it
            for filter_state, _ in history.filter_states.of(subscriptions_of(txn, consumer_id)):
                index.watch(txn, filter_state)


def bring_online(
    txn: WriteTxn, history: WriterState, progress: ConsumerProgress, subs: Sequence[Subscription]
) -> bool:
    """Move a consumer from its rows to the journal. For an online one, note its incarnation.

    Returns False if a row was missing. Retention has not waited for the consumer then, so its
    filter states may have a new loss.
    """
    if progress.id in history.awaited:
        DeletionReports(txn, history).follow(progress.id, has_left=True)
    if history.unresolved:
        DeletionReports(txn, history).resolve(progress.id)
    wake(txn, history, progress.id)
    is_whole = True
    if progress.id not in history.journal.online:
        for at in _offline_rows(history, progress, subs):
            is_whole &= txn.delete(*at)
        history.with_claims.discard(progress.id)
        filter_states = history.filter_states.of(subs)
        for filter_state, _ in filter_states:
            filter_state.offline_position = None
        if not is_whole:
            go_back(txn, history, subs, progress.position())
        for filter_state, sub in filter_states:
            index.watch(txn, filter_state)
            filter_state.join(progress, sub)
        for offset in progress.in_flight() if progress.claims else ():
            if offset <= history.ends.cleaned:  # compaction has not watched it meanwhile
                history.pins.add(txn, offset)
    progress.unsent_after = None
    history.journal.begin(progress)
    return is_whole


def take_offline(
    txn: WriteTxn, history: WriterState, progress: ConsumerProgress, subs: Sequence[Subscription]
) -> None:
    """Move a consumer to its rows. The caller writes its record."""
    if progress.id in history.journal.online:
        if progress.id in history.awaited:
            DeletionReports(txn, history).follow(progress.id, has_left=True)
        wake(txn, history, progress.id)
        history.journal.end(progress)
        if progress.claims:
            history.pins.loosen(progress.claims.values())
    progress.unsent_after = None
    for at, value in _offline_rows(history, progress, subs).items():
        txn.put(*at, value)
    if progress.claims or progress.inbound:
        history.with_claims.add(progress.id)
    for filter_state, _ in history.filter_states.of(subs):
        filter_state.leave(progress)
        filter_state.offline_position = None


def note_dropped(
    txn: WriteTxn, history: WriterState, record: ConsumerRow, subs: Sequence[Subscription]
) -> None:
    """If a record is a dropped backlog, have the filter states keep its messages.

    The broker closes an open backlog before compaction comes to a message above the current head.
    """
    if record.dropped is not None:
        for filter_state, _ in history.filter_states.of(subs):
            filter_state.note_dropped(txn, record.dropped.last_offset(history.ends.head))


def go_back(
    txn: WriteTxn, history: WriterState, subs: Sequence[Subscription], position: int
) -> None:
    """Prepare filter states for a subscriber that is about to be at ``position``.

    Retention takes it that positions only rise. Where one falls below the slowest of its filter
    state, the marks say what is lost, and the blocks from there on are indexed again.
    """
    ends = history.ends
    for filter_state, sub in history.filter_states.of(subs):
        start = start_of(sub, position)
        if start >= ends.watermark:
            continue
        if (own := filter_state.own_entries(txn)) is not None and start < own.through:
            if loss := _loss(txn, filter_state, own.through, max(start, own.after), ends):
                filter_state.lose(txn, ends, loss, client_id_of(txn, own.consumer_id))
            filter_state.sifted = 0, 0
            filter_state.write(txn)
        if start < (slowest := filter_state.slowest_reader(txn)):
            if loss := _loss(txn, filter_state, slowest, start, ends):
                filter_state.lose(txn, ends, loss)
            ends.indexed = min(ends.indexed, start)
            ends.cleaned = min(ends.cleaned, start)


def _loss(
    txn: WriteTxn, filter_state: FilterState, through: int, after: int, ends: Ends
) -> Loss | None:
    """Return the loss between two offsets. Above ``through`` every loss is noted already: a mark
    there is of a superseded entry, for which the other subscribers must not be reset."""

    def is_missed(topic: bytes, *_: object) -> bool:
        return not topic or matches(filter_state.filter, topic)

    prefilter = Prefilter([filter_state.filter])
    loss = marks.loss_after(txn, min(ends.coarse, through), after, prefilter, is_missed)
    return loss and Loss(loss.topic, min(loss.pruned_through, through))
