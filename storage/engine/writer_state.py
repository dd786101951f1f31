"""Keeps the data that most batches need in the writer's memory, and appends blocks to the history.

The *writer* is the thread that commits batches. Reading counters, filters and online consumers for
every commit would be too slow. All this data can be derived from the rows, so the writer reloads it
after a failed transaction.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from storage.api import Entry, Subscription
from storage.api.errors import RecordDamaged
from storage.api.reports import AWAITED, UNRESOLVED, Reported
from storage.engine import states
from storage.engine.consumers.journal import Journal
from storage.engine.consumers.records import subscriptions_of
from storage.engine.consumers.retained_copies import LentPayloads
from storage.engine.deletion.block_heads import BlockHeads
from storage.engine.deletion.pins import Pins
from storage.engine.indexing.filter_state import FilterState, FilterStates
from storage.engine.reads.block_ranges import BlockRange, UnindexedBlocks
from storage.rows.blocks import Block, encode_block
from storage.rows.kv import U64, Database, ReadTxn, Space, WriteTxn
from storage.rows.meta import Identity, StoreCounters, read_counters, read_identity
from storage.rows.names import NameCache
from storage.rows.records import ConsumerRow

ACQUIRED_MAX: Final = 1024
ACQUIRED_SUBSCRIPTIONS_MAX: Final = 16_384
"""The limits of the cache ``WriterState.acquired``, which serves devices that connect only
briefly."""


class WriterState:
    """The writer's in-memory view of the database.

    lends: whether any retained copy may share the payload of a retained message
        (storage.engine.consumers.retained_copies).
    unresolved: the consumer ids of each unresolved report, by key (storage.engine.reporting.stale).
    awaited: the consumers that may have awaited reports (storage.engine.reporting.stale).
    resting: the online consumers that may have an indexed filter without a RELEASE task. When such
        a consumer changes, the task must be stored again (``transitions.wake``).
    with_claims: the consumers that may have rows in CLAIM or INBOUND. Most consumers have none.
    acquired: caches the record and subscriptions from Acquire, so that Detach need not read them.
        Code that changes these rows must remove the consumer from the cache.
    """

    def __init__(self, identity: Identity, counters: StoreCounters) -> None:
        self.identity = identity
        self.counters = counters
        self.filter_states = FilterStates()
        self.journal = Journal()
        self.pins = Pins()
        self.unindexed = UnindexedBlocks()
        self.heads = BlockHeads()
        self.lends = True
        self.lent: LentPayloads = {}
        """Sessions that resume in one transaction share the read of a retained payload."""
        self.unresolved: dict[bytes, frozenset[int]] = {}
        self.awaited: set[int] = set()
        self.resting: set[int] = set()
        self.with_claims: set[int] = set()
        self.acquired: NameCache[int, tuple[ConsumerRow, Sequence[Subscription]]] = NameCache(
            ACQUIRED_MAX, ACQUIRED_SUBSCRIPTIONS_MAX
        )
        self.reports: list[Reported] = []
        """``Batch.reports`` of the batch that is being applied."""
        self.effort = 0
        """The effort that the current batch has spent on counting backlogs."""
        self.asked_to_end: set[int] = set()
        """The offsets in the current batch's ``EndStale`` operations. Each reader of a broadcast
        submits the same offset."""
        self._before = identity, counters.values()
        self._saved = counters.values()
        self._is_dirty = False

    @classmethod
    def of(cls, txn: ReadTxn) -> WriterState:
        """Read the state from a database. Raises MetaDamaged."""
        writer = cls(read_identity(txn), read_counters(txn))
        writer._load(txn)
        return writer

    def _load(self, txn: ReadTxn) -> None:
        self.filter_states = FilterStates(
            FilterState.unpack(raw) for _, raw in txn.scan(Space.FILTER)
        )
        self.journal = Journal().follow(txn, self.counters)
        self.pins = Pins(txn)
        self.unindexed = UnindexedBlocks()
        self.heads = BlockHeads()
        self.lends = any(txn.scan(Space.LENT))
        self.unresolved = {
            key: frozenset(report.consumer_ids) for key, report in states.of_kind(txn, UNRESOLVED)
        }
        self.awaited = {report.consumer_ids[0] for _, report in states.of_kind(txn, AWAITED)}
        self.resting = set(self.journal.online)
        self.with_claims = {
            int.from_bytes(key[: U64.size], "big")
            for space in (Space.CLAIM, Space.INBOUND)
            for key, _ in txn.scan(space)
        }
        self.acquired.clear()
        for progress in self.journal.online.values():
            with suppress(RecordDamaged):  # it is refused when it returns, and check reports it
                for filter_state, sub in self.filter_states.of(subscriptions_of(txn, progress.id)):
                    filter_state.join(progress, sub)

    def change[T](
        self, database: Database, work: Callable[[WriteTxn], T], *, frees: bool = False
    ) -> T:
        """Run ``work`` in a transaction and commit it. If anything raises, neither the database nor
        this state changes."""
        self._before = self.identity, self.counters.values()

        def begin(txn: WriteTxn) -> T:
            if self._is_dirty:  # the last transaction failed, or the database runs ``work`` again
                self._undo()
                self._load(txn)
            self._is_dirty, self._saved = True, self._before[1]
            return work(txn)

        try:
            result = database.write(begin, frees=frees)
        except BaseException:
            self._undo()
            raise
        finally:
            self.lent.clear()
        self._is_dirty = False
        return result

    def _undo(self) -> None:
        self.identity, counters = self._before
        self.counters = StoreCounters(*counters)

    def save(self, txn: WriteTxn) -> None:
        """Write the journal and the counters, if they have changed."""
        self.journal.save(txn, self.counters)
        self.counters.write(txn, self._saved)
        self._saved = self.counters.values()

    def append(
        self, txn: WriteTxn, entries: Sequence[Entry], stored_ms: int, *, keeps_blocks: bool = False
    ) -> list[bytes]:
        """Append entries, in as many blocks as they need.

        keeps_blocks: return the blocks, which are a second copy of the payloads.
        """
        counters = self.counters
        blocks: list[bytes] = []
        at = 0
        while at < len(entries):
            first = entries[at].offset
            raw, count = encode_block(entries, at, stored_ms)
            at += count
            last = entries[at - 1].offset
            if first != counters.head + 1 or last != counters.head + count:
                msg = f"entries {first} to {last} cannot follow the head {counters.head}"
                raise AssertionError(msg)
            self.put_block(txn, first, raw)
            counters.head = last
            counters.messages += count
            if keeps_blocks:
                blocks.append(raw)
        return blocks

    def append_block(self, txn: WriteTxn, raw: bytes) -> None:
        """Append a block of another replica. Raises Damage if it does not follow the head."""
        block = Block(self.counters.head + 1, raw)
        self.put_block(txn, block.first, raw)
        self.counters.head = block.last
        self.counters.messages += block.count

    def put_block(self, txn: WriteTxn, first: int, raw: bytes) -> None:
        """Add a row to the history."""
        txn.put(Space.HISTORY, U64.pack(first), raw)
        self.counters.blocks += 1
        self.counters.bytes += len(raw)
        self.heads.remember(first, raw)

    def delete_block(self, txn: WriteTxn, block_range: BlockRange) -> None:
        """Delete a row of the history, which may be damaged or missing."""
        first, _, raw, block = block_range
        self.heads.forget(first)
        if txn.delete(Space.HISTORY, U64.pack(first)):
            self.counters.blocks -= 1
            self.counters.bytes -= len(raw) if block is None else block.raw_bytes
