"""Moves a consumer's progress when the consumer comes online or goes offline.

*Progress* is the cursor, the claims and the inbound packet ids. All online consumers save their
progress together, in one row per commit (``journal``). An offline consumer has its own rows. These
functions also update the filter states, from which compaction learns which messages the consumer
needs.
"""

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
    """Schedule compaction of an online consumer's filters, if compaction had stopped checking them.

    Call when the consumer changes, because index entries may then become unneeded.
    """
    if consumer_id in writer.resting:
        writer.resting.remove(consumer_id)
        with suppress(RecordDamaged):  # check reports it
            for filter_state, _ in writer.filter_states.of(subscriptions_of(txn, consumer_id)):
                index.watch(txn, filter_state)


def bring_online(
    txn: WriteTxn, writer: WriterState, progress: ConsumerProgress, subs: Sequence[Subscription]
) -> bool:
    """Move a consumer from its rows to the journal. If it is already online, record its new
    incarnation.

    Return False if a row was missing. Compaction may then have deleted messages that the consumer
    needed, so its filter states may show a new loss.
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
            # Compaction watches in-flight entries (``deletion.pins``) only for online consumers.
            if offset <= writer.counters.cleaned:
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
    """Prepare the filter states for a subscriber that is about to move back to ``position``.

    Compaction assumes that positions only rise. If the new position is below that of the filter's
    slowest subscriber, messages in between may be deleted or unindexed. So the loss is looked up in
    the watermarks, and the blocks from that position on are indexed again.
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
    """Return a filter's highest deleted entry above ``after``, with its offset capped at
    ``through``.

    Real losses above ``through`` are already recorded. Any other watermark there comes from a
    superseded entry, which must not reset the other subscribers.
    """

    def is_missed(topic: bytes, *_: object) -> bool:
        return not topic or matches(filter_state.filter, topic)

    prefilter = Prefilter([filter_state.filter])
    loss = watermarks.loss_after(txn, min(counters.coarse, through), after, prefilter, is_missed)
    return loss and Loss(loss.topic, min(loss.pruned_through, through))
