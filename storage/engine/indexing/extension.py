"""Indexes the newest blocks in memory, for subscribers that read the history in one shared pass.

The stored index does not cover these blocks yet. A single subscriber finds its entries there by
substring search. For many subscribers, matching each topic once against all their filters is
cheaper.
"""

from bisect import bisect_left
from collections.abc import Iterable
from typing import Final

from storage.engine.reads.block_ranges import block_ranges_after
from storage.rows.kv import ReadTxn
from storage.rows.meta import StoreCounters
from storage.topics.filters import Filters, unshared

EFFORT_MAX: Final = 1 << 17
"""The budget for examined entries plus recorded matches. Readers search the remaining blocks
themselves."""
BLOCK_EFFORT: Final = 16
BYTES_FOR_EFFORT: Final = 512
"""Each block also costs BLOCK_EFFORT, plus 1 for every BYTES_FOR_EFFORT bytes."""


class IndexExtension:
    """A temporary index of the unindexed entries that match the given filters.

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
        """Return a filter's entries above ``after``, as (offset, distance from the block's first
        offset)."""
        places = self._places[unshared(topic_filter)]
        return map(places.__getitem__, range(bisect_left(places, (after + 1, 0)), len(places)))
