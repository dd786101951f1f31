"""Extends the index over the newest blocks, in memory, for the filters of one pass.

A lone subscriber finds its unindexed entries by substring search in each block. For many it costs
less to match each topic once against all their filters.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from typing import Final

from storage.engine.reads.block_ranges import block_ranges_after
from storage.rows.kv import ReadTxn
from storage.rows.meta import StoreCounters
from storage.topics.filters import Filters, unshared

EFFORT_MAX: Final = 1 << 17
"""Entries that are looked at, and places that are noted. Later blocks are searched."""
BLOCK_EFFORT: Final = 16
BYTES_FOR_EFFORT: Final = 512
"""What a block counts for, and its size."""


class IndexExtension:
    """The places of the entries of some filters, as ``storage.engine.indexing.index.places`` has
    them.

    after: the lowest position of a subscriber of these filters.
    through: the last offset that is covered. The extension ends before a damaged block.
    """

    def __init__(
        self, txn: ReadTxn, counters: StoreCounters, filters: Iterable[bytes], after: int
    ) -> None:
        self._places: Filters[list[tuple[int, int]]] = Filters()
        for topic_filter in filters:
            self._places[unshared(topic_filter)] = []
        self.through = max(after, counters.indexed)
        match, effort = self._places.match, 0
        for first, last, raw, block in block_ranges_after(txn, counters, self.through):
            if block is None or effort > EFFORT_MAX:
                break
            effort += BLOCK_EFFORT + len(raw) // BYTES_FOR_EFFORT + block.count
            for offset, topic in zip(block.offsets, block.topics, strict=True):
                for places in match(topic):
                    places.append((offset, offset - first))
                    effort += 1
            self.through = last

    def places(self, topic_filter: bytes, after: int) -> Iterable[tuple[int, int]]:
        """Return offset and distance of each entry of a filter above an offset."""
        places = self._places[unshared(topic_filter)]
        return map(places.__getitem__, range(bisect_left(places, (after + 1, 0)), len(places)))
