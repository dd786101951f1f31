"""Decides which filters needed the parts of the history that a repair cannot read.

The topics of an unreadable block are unknown. But the index lists every entry that a filter's
subscribers still need, so the index can prove that a filter needed nothing from that block. Without
such a proof, the filter has lost a message (P21). The proof requires that:

- compaction has indexed the block;
- the tree that contains the index is readable and in order;
- the filter's index rows have their checksums, and add up to the totals in the filter's last row;
- these totals agree with the filter's RANK rows. An index that is missing altogether would
  otherwise look like an empty backlog.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Sequence
from functools import cached_property, partial
from operator import attrgetter

from storage.engine.index_check import verified_sums
from storage.engine.indexing import index
from storage.maintenance.salvage import Salvage
from storage.rows.index import QOS0, IndexDamaged, IndexSums
from storage.rows.kv import U64, ReadTxn, Rows, Space


class LostRanges:
    """The offsets whose blocks are unreadable or missing.

    ranges: these offsets, in ascending order.
    indexed: the offset up to which the damaged database was indexed, or 0 if that is unknown.
    last: the highest of these offsets, or 0 if there is none.
    """

    def __init__(self, source: Salvage, ranges: Sequence[range], indexed: int) -> None:
        self._source = source
        self._ranges = [one for one in ranges if one]
        self._indexed = indexed
        self.last = self._ranges[-1][-1] if self._ranges else 0

    def __contains__(self, offset: int) -> bool:
        count = bisect_right(self._ranges, offset, key=attrgetter("start"))
        return count > 0 and offset in self._ranges[count - 1]

    def last_needed_by(self, filter_id: int) -> int:
        """Return the highest lost offset that a filter may have needed, or 0 if there is none."""
        if not 0 < self.last <= self._indexed or self._ranks is None:
            return self.last
        found = self._source.read(partial(self._last_listed, filter_id, self._ranks[filter_id]))
        return self.last if found is None else found

    @cached_property
    def _ranks(self) -> defaultdict[int, Rows] | None:
        """The RANK rows by filter id, or None if their tree, which has the index, is damaged."""
        return self._source.read(lambda txn: _read_ranks(txn) if txn.is_in_order() else None)

    def _last_listed(self, filter_id: int, ranks: Rows, txn: ReadTxn) -> int:
        """Return a filter's last lost entry with QoS 1 or 2, or 0. Raises IndexDamaged."""
        sums = verified_sums(txn, filter_id) if any(index.rows(txn, filter_id)) else IndexSums()
        if index.rank_rows(filter_id, sums) != ranks:
            raise IndexDamaged
        entries = (entry for row in index.rows(txn, filter_id) for entry in row.entries())
        promised = (entry.offset for entry in entries if not entry.kind & QOS0)
        return max((offset for offset in promised if offset in self), default=0)


def _read_ranks(txn: ReadTxn) -> defaultdict[int, Rows]:
    ranks: defaultdict[int, Rows] = defaultdict(dict)
    for key, raw in txn.scan(Space.RANK):
        ranks[int.from_bytes(key[-U64.size :], "big")][Space.RANK, key] = raw
    return ranks
