"""Serves many reads in one pass over the history, so that each block is fetched and decoded once.

The backlogs of a fleet are interleaved: a device needs one entry from each of many blocks. So each
search (storage.engine.reads.reading) waits for the block that it needs next, and the pass always
fetches the lowest requested block. A single read takes the same path.

Sharing a pass never changes which entries a reader gets, only how many it gets at a time. The reads
have equal shares of the limits, so no read can starve another.
"""

from collections.abc import Callable, Generator, Sequence
from functools import cache, partial
from heapq import heappop, heappush
from typing import Final

from storage.api import HistoryRange
from storage.api.errors import EntryDamaged
from storage.engine.indexing.extension import IndexExtension
from storage.engine.reads.block_ranges import UnindexedBlocks, indexed_block_range
from storage.engine.reads.reading import ROW_BYTES, Given, Query, Search, Wanted
from storage.rows.blocks import PICK_PART
from storage.rows.kv import ReadTxn
from storage.rows.meta import StoreCounters, read_counters
from storage.system.clock import let_threads_run

MEMORY_BYTES_MAX: Final = 8 << 20
"""The memory for the entries that one pass returns. Each read may exceed its share by its first
entry."""
FETCHED_BYTES_MAX: Final = 128 << 20
"""How many bytes of blocks one pass fetches. The reads that need a block share its cost."""
PAUSE_STEPS: Final = 64
"""After handing out this many blocks (about 0.5 ms), the pass lets other threads run. The pauses
must be frequent, because a live message changes threads about ten times."""
SHARED_MIN: Final = 16
"""If at least this many entries of a block are requested, the block is cached for later passes."""
EXTEND_MIN: Final = 32
"""From this many subscribers on, indexing the newest blocks in memory pays off."""

type Answer = HistoryRange | EntryDamaged
type _Running = Generator[Wanted, Given, Answer]
type _Waiting = tuple[int, _Running, list[int] | None]
"""The number of a query, its search, and the offsets that it wants of a block."""


def read(txn: ReadTxn, queries: Sequence[Query], unindexed: UnindexedBlocks) -> list[Answer]:
    """Answer each query, in their order."""
    searches = _Searches(txn)
    memory_bytes, slice_bytes = MEMORY_BYTES_MAX // len(queries), FETCHED_BYTES_MAX // len(queries)
    extension: Callable[[], IndexExtension | None]
    extension = partial(_extension, txn, searches.counters, queries)
    # Fewer reads get no extension, and creating the cache would cost a single read 10 us.
    if len(queries) >= EXTEND_MIN:
        extension = cache(extension)
    for number, query in enumerate(queries):
        search = Search(
            txn,
            searches.counters,
            unindexed,
            query,
            extension=extension,
            memory_bytes=memory_bytes,
            slice_bytes=slice_bytes,
        )
        searches.go_on(number, search.run(), None)
    searches.run()
    return [searches.answers[number] for number in range(len(queries))]


def _extension(
    txn: ReadTxn, counters: StoreCounters, queries: Sequence[Query]
) -> IndexExtension | None:
    subscribers = [query for query in queries if query.subscribed]
    if len(subscribers) < EXTEND_MIN:
        return None
    filters = (name for query in subscribers for name in query.filters)
    return IndexExtension(txn, counters, filters, min(query.after for query in subscribers))


class _Searches:
    """The searches of one transaction, by the block that each waits for."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        self.counters = read_counters(txn)
        self.answers: dict[int, Answer] = {}
        self._waiting: dict[int, list[_Waiting]] = {}
        self._keys: list[int] = []
        """The keys of ``_waiting``, as a heap."""
        self._since_pause = 0

    def go_on(self, number: int, search: _Running, given: Given | None) -> None:
        """Run a search until it requests another block or ends. Pass None as ``given`` to start the
        search."""
        try:
            key, offsets = next(search) if given is None else search.send(given)
        except StopIteration as end:
            self.answers[number] = end.value
            return
        if key not in self._waiting:
            self._waiting[key] = []
            heappush(self._keys, key)
        self._waiting[key].append((number, search, offsets))

    def run(self) -> None:
        """Serve blocks until all searches have ended."""
        while self._keys:
            key = heappop(self._keys)
            self._serve(key, self._waiting.pop(key))

    def _serve(self, key: int, waiting: list[_Waiting]) -> None:
        txn, counters, wanted = self._txn, self.counters, 0
        for _, _, offsets in waiting:
            wanted += len(offsets or ())
        given: Given | None = None
        for number, search, offsets in waiting:
            offset = offsets[0] if offsets else key
            # the range is the same for all, unless damage has hidden where the block ends
            if given is None or not given[0].first <= offset <= given[0].last:
                is_shared = wanted >= SHARED_MIN
                block_range = indexed_block_range(txn, counters, offset, key, is_shared=is_shared)
                block = block_range.block
                are_few = block is not None and wanted * PICK_PART < block.count
                given = block_range, are_few, (len(block_range.raw) + ROW_BYTES) // len(waiting)
            self.go_on(number, search, given)
            self._since_pause += 1
            if self._since_pause >= PAUSE_STEPS:
                self._since_pause = 0
                let_threads_run()
