"""The history: blocks are appended and read.

A read costs what a consumer has missed, not what is stored. It goes through blocks in order: either
through all of them, or only through those that the index by topic names. The planner chooses the
cheaper way.

Rule 1. A read returns every matching entry, or raises EntryDamaged. Only a damaged entry with QoS 0
        is skipped, because nobody was promised it. If a block is damaged, the index knows its
        topics. A block that the index does not know counts as matching.
Rule 2. A read calls ``accept`` once for each topic.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import chain
from typing import Final, TypeVar

from storage.api import Accept, Chunk, Entry, Missed
from storage.engine.index import (
    TAIL_BLOCKS_MAX,
    Matches,
    Tail,
    candidates,
    density,
    last_block_of,
    topics_of,
)
from storage.engine.marks import loss_after
from storage.errors import EntryDamaged, EntryGone
from storage.kv import U64, Database, ReadTxn, Space, WriteTxn
from storage.rows.blocks import GRAVESTONE, Block, Damage, encode_block
from storage.rows.meta import Ends, Identity, read_ends, read_identity
from storage.rows.names import exact_topics, topic_id

T = TypeVar("T")

SLICE_BYTES_MAX: Final = 4 << 20
"""Blocks that one transaction reads. A longer search goes on in the next one, so that other reads
get their turn, and old pages of the database can be used again."""

_DENSITY_MAX: Final = 0.5
"""Matching topics in an average block (storage.engine.index.density). Above that the scan is
cheaper."""

SHARED_BLOCKS_MAX: Final = 256
SHARED_BYTES_MAX: Final = 64 << 10
"""Decoded blocks that stay in memory, and the size of the largest: 16 MiB at most."""

_NAMES_FEW: Final = 3
"""If a block has so few names, most of its entries match, and each is looked at."""

_LOOKS_PER_BLOCK: Final = 50
_LOOK_MAX: Final = 100_000
"""Topic names to compare with a wildcard before the scan is cheaper: a name takes 2 us, a block
without matching entries 100 us or more. So other reads wait 0.2 s at most, once: matches are
remembered."""
_TOPICS_PER_BLOCK: Final = 10
"""Matching topics for each block. Above that the scan is cheaper, since each topic has its own
rows."""


class History:
    """The state of the history in the memory of the writer.

    lends: held messages may need payloads of retained ones (storage.engine.held).
    """

    __slots__ = ("_before", "_is_changing", "ends", "identity", "lends", "tail")

    def __init__(self, identity: Identity, ends: Ends) -> None:
        self.identity = identity
        self.ends = ends
        self.tail = Tail()
        self.lends = True
        self._before = identity, ends.values()
        self._is_changing = False

    @classmethod
    def of(cls, txn: ReadTxn) -> History:
        """Read the state from a database. Raises MetaDamaged."""
        history = cls(read_identity(txn), read_ends(txn))
        history.tail.read(txn, history.ends)
        history.lends = any(txn.scan(Space.LENT))
        return history

    def change(
        self, database: Database, work: Callable[[WriteTxn], T], *, frees: bool = False
    ) -> T:
        """Run ``work`` in a transaction and commit it. If anything raises, neither the database nor
        this state changes."""
        self._before = self.identity, self.ends.values()

        def begin(txn: WriteTxn) -> T:
            if self._is_changing:  # the database runs ``work`` again
                self._undo()
            self._is_changing = True
            return work(txn)

        try:
            result = database.write(begin, frees=frees)
        except BaseException:
            self._undo()
            raise
        self.tail.committed()
        self._is_changing = False
        return result

    def _undo(self) -> None:
        self.identity, ends = self._before
        self.ends = Ends(*ends)
        self.tail.aborted()
        self._is_changing = False

    def save(self, txn: WriteTxn) -> None:
        """Write the ends, if they have changed."""
        self.ends.write(txn, self._before[1])

    def append(self, txn: WriteTxn, entries: Sequence[Entry], stored_ms: int) -> list[bytes]:
        """Append entries, in as many blocks as they need. Returns the blocks."""
        ends = self.ends
        blocks: list[bytes] = []
        at = 0
        while at < len(entries):
            first = entries[at].offset
            raw, count, sizes = encode_block(entries, at, stored_ms)
            at += count
            last = entries[at - 1].offset
            if first != ends.head + 1 or last != ends.head + count:
                msg = f"entries {first} to {last} cannot follow the head {ends.head}"
                raise AssertionError(msg)
            txn.put(Space.HISTORY, U64.pack(first), raw)
            self._follow(txn, first, last, sizes, len(raw))
            blocks.append(raw)
        return blocks

    def append_block(self, txn: WriteTxn, raw: bytes) -> None:
        """Append a block of another copy. Raises Damage if it does not follow the head."""
        block = Block(self.ends.head + 1, raw)
        txn.put(Space.HISTORY, U64.pack(block.first), raw)
        self.take_up(txn, block)

    def take_up(self, txn: WriteTxn, block: Block) -> None:
        """Count and index a block that is in its place behind the head."""
        self.ends.gone += block.gone(self.ends.floor)
        self._follow(txn, block.first, block.last, block.sizes(), block.raw_bytes)

    def _follow(
        self, txn: WriteTxn, first: int, last: int, sizes: Mapping[bytes, int], raw_bytes: int
    ) -> None:
        ends = self.ends
        ends.head = last
        ends.blocks += 1
        ends.bytes += raw_bytes
        self.tail.add(first, sizes, raw_bytes)
        if self.tail.is_long():
            self.tail.index(txn, ends)


# ------------------------------------------------------------------------------------ reading


def first_block(txn: ReadTxn, offset: int) -> int:
    """Return the first offset of the block with ``offset``; ``offset`` if there is none."""
    for key, _ in txn.scan(Space.HISTORY, stop=U64.pack(offset + 1), reverse=True):
        return int.from_bytes(key, "big")
    return offset


def read(
    txn: ReadTxn,
    after: int,
    accept: Accept,
    *,
    filters: Sequence[bytes],
    entries_max: int,
    bytes_max: int,
    missed: Missed | None = None,
    matches: Matches | None = None,
) -> Chunk:
    """See storage.api.Store.read; but it also stops after SLICE_BYTES_MAX. So a chunk may be empty
    although the read is not at the head."""
    ends = read_ends(txn)
    granted: dict[bytes, int] = {}

    def grant(topic: bytes) -> int:
        if (qos := granted.get(topic)) is None:
            granted[topic] = qos = accept(topic)
        return qos

    loss = None
    if after < ends.head:
        is_missed = missed or (lambda topic, _: not topic or grant(topic) > 0)
        loss = loss_after(txn, ends, after, filters, is_missed)
    start = max(after, ends.floor)
    if start >= ends.head:
        return Chunk([], ends.head, ends.head, loss)
    reading = _Reading(txn, ends, grant, start, entries_max, bytes_max, exact_topics(filters))
    through = reading.run(_plan(txn, ends, start, grant, filters, matches or Matches()))
    return Chunk(reading.taken, through, ends.head, loss)


@dataclass(slots=True)
class _Reading:
    """A read of some blocks.

    start: the entries above it are read. exact: the topics that can match, None = not known.
    """

    txn: ReadTxn
    ends: Ends
    grant: Accept
    start: int
    entries_max: int
    bytes_left: int
    exact: Collection[bytes] | None
    taken: list[tuple[Entry, int]] = field(default_factory=list)

    def run(self, blocks: Iterator[tuple[int, Block | None]]) -> int:
        """Take the matching entries. Returns the offset up to which everything was read."""
        read_bytes = 0
        for first, block in blocks:
            if read_bytes > SLICE_BYTES_MAX:
                return first - 1
            if block is None:
                self.look_into_damage(first)
                continue
            read_bytes += block.raw_bytes
            if (stopped := self.take(block)) is not None:
                return stopped
        return self.ends.head

    def take(self, block: Block) -> int | None:
        """Take the matching entries of a block. Returns where to stop, if the chunk is full."""
        for position in self.matching(block):
            try:
                entry = block.entry(position)
            except Damage as damage:
                if not block.is_promised(position):
                    continue
                topic = block.names[block.rows()[position][3]]
                raise EntryDamaged(damage.offset, topic) from None
            if (stopped := self.took(entry, self.grant(entry.topic))) is not None:
                return stopped
        return None

    def matching(self, block: Block) -> Iterable[int]:
        """Return the positions of the matching entries in a block, in order."""
        begin = max(self.start + 1 - block.first, 0)
        if len(block.names) <= _NAMES_FEW:
            qos_of = [self.grant(name) for name in block.names]
            if all(qos_of):
                return range(begin, block.count)
            if not any(qos_of):
                return ()
            rows = block.rows()
            return [at for at in range(begin, block.count) if qos_of[rows[at][3]]]
        positions = block.positions()
        exact = self.exact
        topics = positions if exact is None or len(exact) > len(positions) else exact
        found = [positions[name] for name in topics if name in positions and self.grant(name)]
        some = found[0] if len(found) == 1 else sorted(chain.from_iterable(found))
        return [at for at in some if at >= begin] if begin else some

    def took(self, entry: Entry, qos: int) -> int | None:
        """Take an entry. If the chunk is full, returns where to stop instead."""
        self.bytes_left -= len(entry.topic) + len(entry.payload)
        if self.taken and (len(self.taken) == self.entries_max or self.bytes_left < 0):
            return entry.offset - 1
        self.taken.append((entry, qos))
        return None

    def look_into_damage(self, first: int) -> None:
        """Raise EntryDamaged if a damaged block may have matching entries."""
        offset = max(first, self.start + 1)
        if first > self.ends.indexed:
            raise EntryDamaged(offset)
        known = False
        for _, topic in topics_of(self.txn, first):
            known = True
            if topic == b"" or self.grant(topic):
                raise EntryDamaged(offset, topic)
        if not known:
            raise EntryDamaged(offset)


# ----------------------------------------------------------------------------------- planning


def _plan(
    txn: ReadTxn, ends: Ends, start: int, grant: Accept, filters: Sequence[bytes], matches: Matches
) -> Iterator[tuple[int, Block | None]]:
    """Return the blocks to read, in order: by topic if that is cheaper, else all of them.

    (first offset, None) = the block is damaged or missing.
    """
    missed = ends.head - start
    blocks = ends.blocks * missed // max(1, ends.head - ends.floor)
    if filters and blocks > TAIL_BLOCKS_MAX:
        look_max = min(blocks * _LOOKS_PER_BLOCK, _LOOK_MAX)
        ids = matches.of(txn, ends.next_topic, filters, grant, look_max)
        per_block = max(1.0, missed / blocks)
        if (
            ids is not None
            and len(ids) <= blocks * _TOPICS_PER_BLOCK
            and density(txn, ids, start + 1, per_block) < _DENSITY_MAX
        ):
            return _by_topic(txn, ends, start, ids)
    return _scan(txn, ends, start)


def _by_topic(
    txn: ReadTxn, ends: Ends, start: int, ids: Sequence[int]
) -> Iterator[tuple[int, Block | None]]:
    """Return the blocks of these topics, then the newest blocks, which the index does not know."""
    for first in candidates(txn, ids, first_block(txn, start + 1), ends.indexed):
        yield first, _block(first, txn.get(Space.HISTORY, U64.pack(first)))
    yield from _scan(txn, ends, max(start, ends.indexed))


def _block(first: int, raw: bytes | None) -> Block | None:
    raw = raw or b""
    try:
        return Block(first, raw) if len(raw) > SHARED_BYTES_MAX else _shared(first, raw)
    except Damage:
        return None


@lru_cache(maxsize=SHARED_BLOCKS_MAX)
def _shared(first: int, raw: bytes) -> Block:
    """Decode a block once for many readers: if 500 sessions return at once, each reads the same
    newest blocks. The key has the bytes, so the result is never old."""
    return Block(first, raw)


def _scan(txn: ReadTxn, ends: Ends, start: int) -> Iterator[tuple[int, Block | None]]:
    """Return every block from the one with start + 1 on. A gap between two blocks is damage."""
    expected = start + 1
    if expected > ends.head:
        return
    begin = first_block(txn, expected)
    for key, raw in txn.scan(Space.HISTORY, U64.pack(begin), U64.pack(ends.head + 1)):
        first = int.from_bytes(key, "big")
        if first > expected and expected:
            yield expected, None
        block = _block(first, raw)
        yield first, block
        expected = block.last + 1 if block else 0  # nobody knows where a damaged block ends
    if 0 < expected <= ends.head:
        yield expected, None


# ------------------------------------------------------------------------------------ fetching


def fetch(txn: ReadTxn, offsets: Sequence[int]) -> list[Entry]:
    """See storage.api.Store.fetch."""
    ends = read_ends(txn)
    found: dict[int, Entry] = {}
    block: Block | None = None
    for offset in sorted(set(offsets)):
        if not ends.floor < offset <= ends.head:
            raise EntryGone(offset)
        if block is None or offset > block.last:
            block = _block_with(txn, offset)
        try:
            entry = block.entry(offset - block.first)
        except Damage:
            raise EntryDamaged(offset) from None
        if entry.topic == GRAVESTONE:
            raise EntryGone(offset)
        found[offset] = entry
    return [found[offset] for offset in offsets]


def newest(txn: ReadTxn, topics: Sequence[bytes], _filters: Sequence[bytes] = ()) -> list[int]:
    """See storage.api.Store.newest."""
    ends = read_ends(txn)
    found: dict[bytes, int] = {}
    wanted = set(topics)
    for _, block in _scan(txn, ends, max(ends.floor, ends.indexed)):  # the tail has no index
        found.update(_last_of(block, wanted))
    for topic in wanted - found.keys():
        number = topic_id(txn, topic)
        if number is not None and (first := last_block_of(txn, number)):
            block = _block(first, txn.get(Space.HISTORY, U64.pack(first)))
            found.update(_last_of(block, {topic}))
    return [found.get(topic, 0) if found.get(topic, 0) > ends.floor else 0 for topic in topics]


def stored_ms(txn: ReadTxn, offset: int) -> int:
    """See storage.api.Store.stored_ms."""
    ends = read_ends(txn)
    if not ends.floor < offset <= ends.head:
        return 0
    try:
        return _block_with(txn, offset).stored_ms
    except EntryDamaged:
        return 0


def _last_of(block: Block | None, topics: set[bytes]) -> dict[bytes, int]:
    """Return topic -> its last offset in a block, for some topics."""
    if block is None or topics.isdisjoint(block.names):
        return {}
    last = block.last_of_topics(block.last)
    return {topic: offset for topic, offset in last.items() if offset and topic in topics}


def _block_with(txn: ReadTxn, offset: int) -> Block:
    first = first_block(txn, offset)
    raw = txn.get(Space.HISTORY, U64.pack(first))
    try:
        block = Block(first, raw or b"")
    except Damage:
        raise EntryDamaged(offset) from None
    if offset > block.last:
        raise EntryDamaged(offset)
    return block
