"""Tells the reads of a returning fleet from those that must not wait behind it.

The lane of a read decides only when it is served (storage.disk.readers), never what it finds. So it
is estimated, from the first entries of the index and without a block.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from itertools import islice
from typing import Final

from storage.engine import index
from storage.engine.filter_state import read_filter_state
from storage.engine.reading import MANY_FILTERS, Query
from storage.rows.index import IndexDamaged
from storage.rows.kv import ReadTxn
from storage.rows.meta import read_ends

FEW_ENTRIES: Final = 16
FLEET_MIN: Final = 64
"""A filter is a backend's if it has fewer subscribers, and one in so many entries or more."""


class Lane(Enum):
    """Reads that wait for each other."""

    SHORT = auto()
    """The read has few entries, or only the newest ones."""
    BACKEND = auto()
    """The reader takes much of the history, as only few can."""
    FLEET = auto()


def lanes_of(txn: ReadTxn, queries: Sequence[Query]) -> list[Lane]:
    """Return the lane of each query."""
    indexed = read_ends(txn).indexed
    return [Lane.SHORT if query.after >= indexed else _by_index(txn, query) for query in queries]


def _by_index(txn: ReadTxn, query: Query) -> Lane:
    if not query.subscribed or len(query.filters) >= MANY_FILTERS:
        return Lane.BACKEND
    entries = 0
    for name in query.filters:
        if (state := read_filter_state(txn, name)) is None:
            continue
        try:
            first = list(islice(index.places(txn, state.id, query.after), FEW_ENTRIES + 1))
        except IndexDamaged:
            return Lane.FLEET
        entries += len(first)
        is_dense = len(first) > FEW_ENTRIES and first[-1][0] - first[0][0] < FEW_ENTRIES * FLEET_MIN
        if is_dense and state.subscribers < FLEET_MIN:
            return Lane.BACKEND
    return Lane.SHORT if entries <= FEW_ENTRIES else Lane.FLEET
