"""Entries that nobody needs, although the slowest subscriber of their filter has not passed them.

Rule 1. A dropped backlog needs nothing that was published after it was dropped.
Rule 2. Only a session needs QoS 0, above its ``qos0_after``.

Such entries are not indexed, or leave the index when they become unneeded. A filter knows only the
end of its last dropped backlog, so a further one may bring them back (``Removal.index_again``).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import islice, takewhile
from typing import Final

from storage.api import ConsumerKind
from storage.engine.consumers.records import records
from storage.engine.indexing import index
from storage.engine.indexing.filter_state import FilterState
from storage.rows.blocks import Block
from storage.rows.kv import MAX_OFFSET, U64, ReadTxn

READERS_MAX: Final = 16
"""Subscribers of a filter that are asked about QoS 0. The next one is taken to need all."""

_QUEUE_QOS0: Final = {ConsumerKind.SESSION, ConsumerKind.BRIDGE}


class UnneededEntries:
    """The unneeded entries during one operation, in which no consumer moves.

    taken: returns the offset up to which a consumer id is being sent QoS 0. It may give those
        entries back, so by default it still needs them.
    """

    def __init__(self, txn: ReadTxn, taken: Callable[[int], int] = lambda _: 0) -> None:
        self._txn = txn
        self._taken = taken
        self._behind_dropped: dict[FilterState, range] = {}
        self._qos0_through: dict[FilterState, int] = {}

    def others(self, filter_state: FilterState, block: Block, positions: list[int]) -> list[int]:
        """Return those of some entries of a filter that are needed."""
        offsets = block.offsets
        if unneeded := self._behind(filter_state):
            positions = [at for at in positions if offsets[at] not in unneeded]
        if not all(map(block.qos, positions)):
            through = self._qos0(filter_state)
            positions = [at for at in positions if offsets[at] > through or block.qos(at)]
        return positions

    def indexed(self, filter_state: FilterState, limit: int) -> Sequence[int]:
        """Return the offsets of some that the index of a filter has. Raises IndexDamaged."""
        txn, found = self._txn, list[int]()
        if unneeded := self._behind(filter_state):
            offsets = (one for one, _ in index.places(txn, filter_state.id, unneeded.start - 1))
            found += islice(takewhile(unneeded.__contains__, offsets), limit)
        if filter_state.has_qos0:
            offsets = (entry.offset for entry in index.qos0_entries(txn, filter_state.id, 0))
            passed = takewhile(lambda one: one <= self._qos0(filter_state), offsets)
            found += islice(passed, limit - len(found))
        return found

    def _behind(self, filter_state: FilterState) -> range:
        """Return the offsets of rule 1."""
        if not filter_state.dropped_through:
            return range(0)
        if filter_state not in self._behind_dropped:
            first, last = filter_state.dropped_through + 1, filter_state.slowest_reader(self._txn)
            self._behind_dropped[filter_state] = range(first, last + 1)
        return self._behind_dropped[filter_state]

    def _qos0(self, filter_state: FilterState) -> int:
        """Return the offset up to which no subscriber needs QoS 0 (rule 2)."""
        if filter_state not in self._qos0_through:
            readers = filter_state.first_readers(self._txn, READERS_MAX + 1)
            through = readers.pop()[0] if len(readers) > READERS_MAX else MAX_OFFSET
            for position, consumer_id in readers:
                if position >= through:
                    break
                for record in records(self._txn, [U64.pack(consumer_id)]):
                    if ConsumerKind.of(record.client_id) in _QUEUE_QOS0:
                        passed = max(position, record.qos0_after, self._taken(consumer_id))
                        through = min(through, passed)
            self._qos0_through[filter_state] = through
        return self._qos0_through[filter_state]
