"""Moves a consumer between the journal and its rows, and keeps its accounts in line."""

from __future__ import annotations

from collections.abc import Sequence

from storage.api import Loss, Subscription
from storage.engine import index, marks
from storage.engine.filter_state import FilterState, start_of
from storage.engine.history import WriterState
from storage.engine.journal import ConsumerProgress
from storage.rows.kv import U64_U16, U64_U64, Rows, Space, WriteTxn
from storage.rows.records import encode_claim
from storage.topics.filters import matches
from storage.topics.prefilter import Prefilter


def _rows_at_rest(
    history: WriterState, progress: ConsumerProgress, subs: Sequence[Subscription]
) -> Rows:
    rows = history.accounts.waiting_rows(progress, subs)
    for number, claim in progress.claims.items():
        rows[Space.CLAIM, U64_U64.pack(progress.id, number)] = encode_claim(progress.id, claim)
    for packet_id in progress.inbound:
        rows[Space.INBOUND, U64_U16.pack(progress.id, packet_id)] = b""
    return rows


def activate(
    txn: WriteTxn, history: WriterState, progress: ConsumerProgress, subs: Sequence[Subscription]
) -> bool:
    """Move a consumer from its rows to the journal. For an active one, note its incarnation.

    Returns False if a row was missing. Retention has not waited for the consumer then, so its
    accounts may have a new loss.
    """
    is_whole = True
    if progress.id not in history.journal.active:
        for at in _rows_at_rest(history, progress, subs):
            is_whole &= txn.delete(*at)
        for account, _ in history.accounts.of(subs):
            account.resting = None
        if not is_whole:
            go_back(txn, history, subs, progress.position())
        for account, sub in history.accounts.of(subs):
            index.watch(txn, account)
            account.join(progress, sub)
    history.journal.begin(progress)
    return is_whole


def rest(
    txn: WriteTxn, history: WriterState, progress: ConsumerProgress, subs: Sequence[Subscription]
) -> None:
    """Move a consumer to its rows. The caller writes its record."""
    if progress.id in history.journal.active:
        history.journal.end(progress)
    for at, value in _rows_at_rest(history, progress, subs).items():
        txn.put(*at, value)
    for account, _ in history.accounts.of(subs):
        account.leave(progress)
        account.resting = None


def go_back(
    txn: WriteTxn, history: WriterState, subs: Sequence[Subscription], position: int
) -> None:
    """Prepare accounts for a subscriber that is about to be at ``position``.

    Retention takes it that positions only rise. Where one falls below the slowest of its account,
    the marks say what is lost, and the blocks from there on are indexed again.
    """
    ends = history.ends
    for account, sub in history.accounts.of(subs):
        start = start_of(sub, position)
        if start < ends.judged and start < (slowest := account.slowest(txn)):
            if loss := _loss(txn, account, min(ends.coarse, slowest), start):
                account.lose(txn, loss)
            ends.indexed = min(ends.indexed, start)
            ends.cleaned = min(ends.cleaned, start)


def _loss(txn: WriteTxn, account: FilterState, coarse: int, after: int) -> Loss | None:
    def is_missed(topic: bytes, _: int) -> bool:
        return not topic or matches(account.filter, topic)

    return marks.loss_after(txn, coarse, after, Prefilter([account.filter]), is_missed)
