"""Records what sinks and bridges lose when a limit deletes messages.

A sink or bridge may be cut off from its destination for days. So its losses are counted and
recorded at the deletion, instead of at its next read. There are few such consumers, so each can be
checked against each deleted entry.
"""

from functools import cached_property
from typing import NamedTuple

from storage.api import SINK_PREFIX, ConsumerKind, LossKind, LostBacklog, Subscription
from storage.api.errors import RecordDamaged
from storage.engine.consumers.journal import Journal
from storage.engine.consumers.records import progress_of, records, subscriptions_of
from storage.engine.owed import at_cursor, is_owed
from storage.rows.blocks import Block
from storage.rows.kv import MAX_OFFSET, ReadTxn, Space
from storage.topics.filters import Filters


class SinkConsumer(NamedTuple):
    """A sink or a bridge.

    subscriptions: each subscription needs the matching entries above its ``from_offset``.
    """

    client_id: bytes
    subscriptions: Filters[Subscription]

    @property
    def position(self) -> int:
        """The offset up to which the consumer needs no entry."""
        return min((sub.from_offset for sub in self.subscriptions.values()), default=MAX_OFFSET)

    def needs(self, block: Block, at: int) -> bool:
        """Return whether the entry at position ``at`` of a block is queued for the consumer."""
        matching = self.subscriptions.match(block.topics[at])
        if not (matching and block.qos(at)):
            return False
        return is_owed(matching, block.offsets[at], is_own=block.origin(at) == self.client_id)


class SinkLosses:
    """Collects the losses of sinks and bridges during one operation.

    lost: the losses so far, by the consumer's client id.
    """

    def __init__(self, txn: ReadTxn, journal: Journal) -> None:
        self._txn = txn
        self._journal = journal
        self.lost: dict[bytes, LostBacklog] = {}

    @cached_property
    def sinks(self) -> dict[int, SinkConsumer]:
        """The sinks by consumer id, without bridges."""
        return self._read(ConsumerKind.SINK)

    @cached_property
    def _all(self) -> list[SinkConsumer]:
        return [*self.sinks.values(), *self._read(ConsumerKind.BRIDGE).values()]

    def _read(self, kind: ConsumerKind) -> dict[int, SinkConsumer]:
        txn, found = self._txn, {}
        names = txn.scan(Space.CLIENT, kind.value, kind.value + b"\xff")
        for record in records(txn, [packed_id for _, packed_id in names]):
            subs: Filters[Subscription] = Filters()
            try:
                cursor = progress_of(txn, self._journal, record).cursor
                for sub in at_cursor(subscriptions_of(txn, record.id), cursor):
                    subs[sub.filter] = sub
            except RecordDamaged:
                continue  # it cannot resume, and check reports it
            found[record.id] = SinkConsumer(record.client_id, subs)
        return found

    def sinks_that_need(self, block: Block, at: int) -> list[int]:
        """Return the consumer ids of the sinks that have an entry queued."""
        return [number for number, sink in self.sinks.items() if sink.needs(block, at)]

    def lose(
        self, block: Block, fresh: set[int], superseded: set[int], limit: str, now_ms: int
    ) -> None:
        """Record the losses when a limit deletes entries of a block.

        fresh: the positions of the deleted entries that are neither expired nor superseded.
        superseded: the positions of the superseded entries, which only a sink would have sent.
        limit: the name of the option that was exceeded.
        """
        for one in self._all:
            positions = fresh | superseded if one.client_id.startswith(SINK_PREFIX) else fresh
            if offsets := [block.offsets[at] for at in positions if one.needs(block, at)]:
                filters = tuple((sub.filter, sub.from_offset) for sub in one.subscriptions.values())
                cause = one.client_id, now_ms, LossKind.SKIPPED, 410, limit
                lost = LostBacklog(*cause, one.position, max(offsets), len(offsets), filters)
                earlier = self.lost.get(one.client_id)
                self.lost[one.client_id] = lost if earlier is None else earlier.plus(lost)
