"""Finds entries that nobody needs, although their filter's slowest subscriber has not passed them.

There are two cases:

- A dropped backlog (``storage.api.reports``) needs no message that was published after the drop. If
  the backlog covers offsets 5 to 10, and all real subscribers are at 30, nobody needs 11 to 30.
- Only sessions, including those of bridges, need QoS 0 messages, and only above their
  ``qos0_after``, the offset up to which their QoS 0 messages were dropped or already sent.

Such entries are not indexed, or leave the index when they become unneeded. A filter stores only the
end of its latest dropped backlog, so another drop can make the entries needed again
(``Removal.index_again``).
"""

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
"""How many of a filter's slowest subscribers are checked for whether they need QoS 0. The other
subscribers are assumed to need it."""

_QUEUE_QOS0: Final = {ConsumerKind.SESSION, ConsumerKind.BRIDGE}


class UnneededEntries:
    """Finds unneeded entries during one operation. No consumer may advance meanwhile.

    taken: returns, for a consumer id, the offset up to which QoS 0 counts as sent. The default
        counts nothing as sent, because a session may return unsent entries to its backlog.
    """

    def __init__(self, txn: ReadTxn, taken: Callable[[int], int] = lambda _: 0) -> None:
        self._txn = txn
        self._taken = taken
        self._behind_dropped: dict[FilterState, range] = {}
        self._qos0_through: dict[FilterState, int] = {}

    def others(self, filter_state: FilterState, block: Block, positions: list[int]) -> list[int]:
        """Return ``positions`` without the entries that the filter does not need."""
        offsets = block.offsets
        if unneeded := self._behind(filter_state):
            positions = [at for at in positions if offsets[at] not in unneeded]
        if not all(map(block.qos, positions)):
            through = self._qos0(filter_state)
            positions = [at for at in positions if offsets[at] > through or block.qos(at)]
        return positions

    def indexed(self, filter_state: FilterState, limit: int) -> Sequence[int]:
        """Return up to ``limit`` unneeded offsets from a filter's index. Raises IndexDamaged."""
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
        """Return the offsets after the filter's dropped backlogs that all other subscribers have
        passed."""
        if not filter_state.dropped_through:
            return range(0)
        if filter_state not in self._behind_dropped:
            first, last = filter_state.dropped_through + 1, filter_state.slowest_reader(self._txn)
            self._behind_dropped[filter_state] = range(first, last + 1)
        return self._behind_dropped[filter_state]

    def _qos0(self, filter_state: FilterState) -> int:
        """Return the offset up to which no subscriber needs QoS 0 messages."""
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
