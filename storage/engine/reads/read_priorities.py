"""Classifies reads, so that short reads and backends do not wait behind a returning fleet.

The priority decides only when a read is served (storage.disk.readers), never what the read returns.
So an estimate from the read's first few entries is enough. The index provides their offsets without
fetching a block. If the index has too few entries, a small trial read decides.
"""

from collections.abc import Sequence
from enum import Enum, auto
from itertools import islice
from typing import Final

from storage.api import HistoryRange
from storage.engine.indexing import index
from storage.engine.indexing.filter_state import FilterState, read_filter_state
from storage.engine.reads import shared_scans
from storage.engine.reads.block_ranges import UnindexedBlocks
from storage.engine.reads.reading import MANY_FILTERS, Query
from storage.rows.index import IndexDamaged
from storage.rows.kv import ReadTxn
from storage.topics.filters import covers

FEW_ENTRIES: Final = 8
FLEET_MIN: Final = 64
"""A filter counts as a backend's if it has fewer than this many subscribers, and matches at least
one in this many entries."""


class ReadPriority(Enum):
    """The classes of reads. Each class has its own queue."""

    FIRST = auto()
    """The reader's first read, which is limited to a few entries and needs no estimate."""
    SHORT = auto()
    """The read has few entries."""
    BACKEND = auto()
    """The read matches a large part of the history, through a filter with few subscribers."""
    FLEET = auto()
    """Any other read, typically that of a device with a backlog."""


def priorities_of(
    txn: ReadTxn, queries: Sequence[Query], unindexed: UnindexedBlocks
) -> list[ReadPriority]:
    """Return the priority of each query."""
    priorities = [_by_index(txn, query) for query in queries]
    unknown = [
        query._replace(entries_max=FEW_ENTRIES + 1)
        for query, priority in zip(queries, priorities, strict=True)
        if priority is None
    ]
    answers = zip(
        unknown, shared_scans.read(txn, unknown, unindexed) if unknown else (), strict=True
    )
    return [priority or _by_answer(txn, *next(answers)) for priority in priorities]


def _by_index(txn: ReadTxn, query: Query) -> ReadPriority | None:
    """Estimate a priority from the index. Return None if the index has too few entries to tell."""
    if not query.subscribed or len(query.filters) >= MANY_FILTERS:
        return ReadPriority.BACKEND
    entries = 0
    for state in _filter_states(txn, query):
        try:
            first = list(islice(index.places(txn, state.id, query.after), FEW_ENTRIES + 1))
        except IndexDamaged:
            return ReadPriority.FLEET
        is_many = len(first) > FEW_ENTRIES
        if is_many and state.subscribers < FLEET_MIN and _are_dense([at for at, _ in first]):
            return ReadPriority.BACKEND
        entries += len(first)
    return None if entries <= FEW_ENTRIES else ReadPriority.FLEET


def _by_answer(txn: ReadTxn, query: Query, answer: shared_scans.Answer) -> ReadPriority:
    """Estimate a priority from the result of a trial read."""
    if not isinstance(answer, HistoryRange) or not answer.entries or answer.through >= answer.head:
        return ReadPriority.SHORT
    shared = [one.filter for one in _filter_states(txn, query) if one.subscribers >= FLEET_MIN]
    own = [e.offset for e, _ in answer.entries if not any(covers(f, e.topic) for f in shared)]
    return ReadPriority.BACKEND if _are_dense(own) else ReadPriority.FLEET


def _filter_states(txn: ReadTxn, query: Query) -> list[FilterState]:
    return [state for name in query.filters if (state := read_filter_state(txn, name))]


def _are_dense(offsets: Sequence[int]) -> bool:
    return len(offsets) > FEW_ENTRIES // 2 and offsets[-1] - offsets[0] < len(offsets) * FLEET_MIN
