"""Tracks, for each filter with QoS 1 or 2, the positions of its subscribers and what they have
lost.

Compaction cannot check every subscriber for every message, so it asks for each filter's slowest
subscriber. An entry is *needed* if it matches a filter above that subscriber's position.
``OwnEntries`` and ``storage.engine.deletion.unneeded`` describe the exceptions. An entry in flight
is needed too, but does not keep any later entry.

When a needed entry is deleted, the filter records the offset. A subscriber at or above that offset
has lost nothing, so the resume check does not depend on the number of topics. For example, two
sessions subscribe to ``a/#``, at offsets 10 and 50. A limit deletes the matching entry 30, so the
filter records 30. The first session gets a 410, and the second resumes.

A subscriber with No Local cannot lose its own messages. So the filter also records the lost entry's
*origin*, the client id of its publisher, and the highest lost entry of any other origin.

    FILTER     name -> u64 id, u64 subscribers, u64 deleted, u64 dropped_through, u64 consumer id
                       and u64 offset of ``sifted``, u64 lost offset, u64 that of other origins,
                       u16 length of each of the next three: lost topic, its origin, topic of other
                       origins; filter; checksum
    POSITION   filter id u64, position u64, consumer id u64 -> nothing, or u8 1 with No Local,
                       or u64 ``own_after`` if No Local was switched off.
                       The position of a dropped backlog has the bit DROPPED, so these come last
    IN_FLIGHT  offset // BUCKET u64, consumer id u64 -> offset % BUCKET u16 of each delivery

POSITION and IN_FLIGHT describe offline consumers, which therefore need no memory. Online consumers
are in ``FilterState.online`` and in the journal.
"""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from heapq import merge, nsmallest
from itertools import islice, takewhile
from struct import Struct
from typing import Final, NamedTuple

from storage.api import NO_LOCAL, Loss, Subscription
from storage.api.reports import DROPPED_INCARNATION
from storage.engine.consumers.journal import ConsumerProgress
from storage.engine.owed import own_through_of, start_of
from storage.rows.blocks import Block
from storage.rows.checksum import checked, with_crc
from storage.rows.kv import MAX_OFFSET, U64, U64_U64, ReadTxn, Rows, Space, WriteTxn
from storage.rows.meta import MetaDamaged, StoreCounters
from storage.rows.names import NameCache, topic_key
from storage.topics.filters import Filters, is_shared

BUCKET: Final = 512
TOPICS_MAX: Final = 16_384
TOPICS_BYTES_MAX: Final = 2 << 20
"""The limits of the cache from topics to filter states. Adding or removing a filter clears the
cache."""
DROPPED: Final = MAX_OFFSET + 1
NO_LOSS: Final = Loss(b"", 0)

_FILTER_STATE: Final = Struct(">8Q3H")
_POSITION: Final = Struct(">QQQ")
_U16: Final = Struct(">H")
_NO_LOCAL: Final = b"\1"


class FilterLoss(NamedTuple):
    """The newest entries of a filter that were deleted while a subscriber needed them.

    last: the lost entry with the highest offset.
    origin: the publisher of that entry, or empty if unknown.
    of_others: the highest lost entry of any other publisher, which is what counts under No Local.
    """

    last: Loss = NO_LOSS
    origin: bytes = b""
    of_others: Loss = NO_LOSS

    def plus(self, loss: Loss, origin: bytes = b"") -> FilterLoss:
        """Return a copy that includes another lost entry, or ``self`` if nothing changes."""
        is_alike = origin == self.origin
        if loss.pruned_through > self.last.pruned_through:
            return FilterLoss(loss, origin, self.of_others if is_alike else self.last)
        if not is_alike and loss.pruned_through > self.of_others.pruned_through:
            return self._replace(of_others=loss)
        return self

    def of(self, client_id: bytes, sub: Subscription) -> Loss:
        """Return the highest lost entry that a subscription would have received."""
        is_own = self.origin and self.origin == client_id
        return (
            self.of_others if is_own and sub.leaves_out_own(self.last.pruned_through) else self.last
        )


_NOTHING_LOST: Final = FilterLoss()


class OwnEntries(NamedTuple):
    """The range in which a filter does not need the messages that its slowest subscriber has
    published.

    That subscriber has No Local, and all other subscribers have passed the range. The range begins
    above ``after`` and ends with ``through``.
    """

    consumer_id: int
    after: int
    through: int


@dataclass(slots=True, eq=False)
class FilterState:
    """The state of a filter that has subscribers with QoS 1 or 2. Fields from ``online`` on are not
    stored.

    lost: reaches at least the highest entry that was deleted while a subscriber needed it.
    deleted: the highest matching entry that was deleted, needed or not. It is kept only for the
        filters of ``history_filters``.
    dropped_through: no dropped backlog needs an entry above this offset. 0 if none was dropped.
    sifted: a consumer id, and the offset up to which compaction has looked for its ``OwnEntries``.
    online: the online subscribers.
    no_local: how many online subscribers have or have had No Local.
    offline_position: the lowest position of the offline subscribers, or None if not cached.
    offline_own_through: the offset up to which No Local applies to the subscriber at that position.
    is_indexed: whether the filter has index entries, or None if not cached.
    has_qos0: False if the filter's index is known to have no QoS 0 entry.
    first_indexed: the lowest offset in the filter's index, or 0 if not cached.
    """

    id: int
    filter: bytes
    subscribers: int = 0
    lost: FilterLoss = _NOTHING_LOST
    deleted: int = 0
    sifted: tuple[int, int] = 0, 0
    dropped_through: int = 0
    online: dict[ConsumerProgress, Subscription] | None = None
    no_local: int = 0
    offline_position: int | None = None
    offline_own_through: int = 0
    is_indexed: bool | None = None
    first_indexed: int = 0
    has_qos0: bool = True

    @classmethod
    def unpack(cls, raw: bytes) -> FilterState:
        """Decode a row. Damage raises MetaDamaged, because messages for a missing filter would not
        be stored."""
        packed = checked(raw, 0, _FILTER_STATE)
        if packed is None:
            raise MetaDamaged("a filter of its sessions is damaged")
        number, subscribers, deleted, dropped, sifted_for, sifted, last, other, *lengths = (
            _FILTER_STATE.unpack_from(packed)
        )
        names, at = [], _FILTER_STATE.size
        for length in lengths:
            names.append(packed[at : at + length])
            at += length
        lost = FilterLoss(Loss(names[0], last), names[1], Loss(names[2], other))
        lost = lost if last else _NOTHING_LOST
        return cls(number, packed[at:], subscribers, lost, deleted, (sifted_for, sifted), dropped)

    def write(self, txn: WriteTxn) -> None:
        """Write the filter's row."""
        (topic, last), origin, (other_topic, other) = self.lost
        names = topic, origin, other_topic
        numbers = (
            self.id,
            self.subscribers,
            self.deleted,
            self.dropped_through,
            *self.sifted,
            last,
            other,
        )
        packed = _FILTER_STATE.pack(*numbers, *map(len, names)) + b"".join(names) + self.filter
        txn.put(Space.FILTER, topic_key(txn, self.filter), with_crc(packed))

    def lose(self, txn: WriteTxn, counters: StoreCounters, loss: Loss, origin: bytes = b"") -> None:
        """Note that an entry was deleted which a subscriber had not passed."""
        if (lost := self.lost.plus(loss, origin)) is not self.lost:
            self.lost = lost
            counters.lost = max(counters.lost, loss.pruned_through)
            self.write(txn)

    def note_deletion(self, txn: WriteTxn, offset: int) -> None:
        """Note that a matching entry was deleted."""
        if offset > self.deleted:
            self.deleted = offset
            self.write(txn)

    def note_dropped(self, txn: WriteTxn, through: int) -> None:
        """Note a dropped backlog that needs entries up to an offset."""
        if through > self.dropped_through or not self.dropped_through:
            self.dropped_through, self.offline_position = max(through, 1), None
            self.write(txn)

    def join(self, progress: ConsumerProgress, sub: Subscription) -> None:
        """Add an online subscriber, or replace its subscription."""
        if self.online is None:
            self.online = {}
        if self.no_local or sub.options & NO_LOCAL or sub.own_after:
            self.no_local += _has_own(sub) - _has_own(self.online.get(progress))
        self.online[progress] = sub

    def leave(self, progress: ConsumerProgress) -> None:
        """Remove a consumer from the online subscribers, if present."""
        if self.online is not None:
            sub = self.online.pop(progress, None)
            if self.no_local:
                self.no_local -= _has_own(sub)
            self.online = self.online or None

    def slowest_offline(self, txn: ReadTxn) -> int:
        """Return the lowest position of the offline subscribers, or MAX_OFFSET if there are
        none."""
        if self.online is not None and len(self.online) == self.subscribers:
            return MAX_OFFSET
        if self.offline_position is None:
            slowest = next(self._offline(txn), (MAX_OFFSET, 0, 0))
            self.offline_position, _, self.offline_own_through = slowest
        return self.offline_position

    def _offline(self, txn: ReadTxn) -> Iterator[tuple[int, int, int]]:
        """Yield position, id and ``own_through_of`` of its offline subscribers, slowest first."""
        if not self.dropped_through:
            return self._positions(txn, 0)
        return merge(self._positions(txn, 0), self._positions(txn, DROPPED))

    def _positions(self, txn: ReadTxn, bit: int) -> Iterator[tuple[int, int, int]]:
        start, stop = U64_U64.pack(self.id, bit), U64_U64.pack(self.id, bit | MAX_OFFSET)
        for key, value in txn.scan(Space.POSITION, start, stop):
            _, position, consumer_id = _POSITION.unpack(key)
            own_through = MAX_OFFSET if value == _NO_LOCAL else int.from_bytes(value)
            yield position ^ bit, consumer_id, own_through

    def offline_behind(self, txn: ReadTxn, offset: int) -> list[int]:
        """Return the ids of the offline subscribers whose position is below ``offset``."""
        return [one[1] for one in takewhile(lambda one: one[0] < offset, self._offline(txn))]

    def first_readers(self, txn: ReadTxn, count: int) -> list[tuple[int, int]]:
        """Return position and consumer id of its slowest subscribers, without dropped backlogs."""
        readers = [one[:2] for one in islice(self._positions(txn, 0), count)]
        readers += (
            (start_of(sub, progress.position()), progress.id)
            for progress, sub in (self.online or {}).items()
        )
        return nsmallest(count, readers)

    def slowest_reader(self, txn: ReadTxn) -> int:
        """Return what ``slowest`` would be without dropped backlogs."""
        return next((position for position, _ in self.first_readers(txn, 1)), MAX_OFFSET)

    def slowest(self, txn: ReadTxn) -> int:
        """Return the offset up to which no subscriber needs its entries."""
        lowest = self.slowest_offline(txn)
        if self.online is not None:
            for progress, sub in self.online.items():
                lowest = min(lowest, start_of(sub, progress.position()))
        return lowest

    def own_entries(self, txn: ReadTxn) -> OwnEntries | None:
        """Return the range that No Local makes unneeded, or None if the slowest subscriber does not
        use No Local."""
        has_offline = self.slowest_offline(txn) < MAX_OFFSET
        if not (self.no_local or (has_offline and self.offline_own_through)):
            return None
        subscribers = list(islice(self._offline(txn), 2)) if has_offline else []
        subscribers += (
            (start_of(sub, progress.position()), progress.id, own_through_of(sub))
            for progress, sub in (self.online or {}).items()
        )
        (position, consumer_id, own_through), *second = nsmallest(2, subscribers)
        through = min(second[0][0], own_through) if second else own_through
        return OwnEntries(consumer_id, position, through) if own_through > position else None


def _has_own(sub: Subscription | None) -> bool:
    return sub is not None and own_through_of(sub) > 0


def _position_value(sub: Subscription) -> bytes:
    if sub.options & NO_LOCAL:
        return _NO_LOCAL
    return U64.pack(sub.own_after) if sub.own_after else b""


def read_filter_state(txn: ReadTxn, topic_filter: bytes) -> FilterState | None:
    """Read the filter state of a filter, without its online subscribers. Raises MetaDamaged."""
    raw = txn.get(Space.FILTER, topic_key(txn, topic_filter))
    return None if raw is None else FilterState.unpack(raw)


class FilterStates:
    """All filter states, in the memory of the writer."""

    __slots__ = ("_matched", "_of_topic", "_shared", "by_id")

    def __init__(self, filter_states: Iterable[FilterState] = ()) -> None:
        self.by_id: dict[int, FilterState] = {}
        self._matched: Filters[FilterState] = Filters()
        self._shared: Filters[FilterState] = Filters()
        self._of_topic: NameCache[bytes, tuple[FilterState, ...]] = NameCache(
            TOPICS_MAX, TOPICS_BYTES_MAX
        )
        for filter_state in filter_states:
            self._add(filter_state)

    def _table(self, topic_filter: bytes) -> Filters[FilterState]:
        return self._shared if is_shared(topic_filter) else self._matched

    def _add(self, filter_state: FilterState) -> FilterState:
        self._of_topic.clear()
        self.by_id[filter_state.id] = self._table(filter_state.filter)[filter_state.filter] = (
            filter_state
        )
        return filter_state

    def get(self, topic_filter: bytes) -> FilterState | None:
        """Return the filter state of a filter."""
        return self._matched.get(topic_filter) or self._shared.get(topic_filter)

    def count(
        self, txn: WriteTxn, counters: StoreCounters, topic_filter: bytes, change: int
    ) -> FilterState:
        """Add ``change`` to a filter's subscriber count. The state exists only while the count is
        positive."""
        filter_state = self.get(topic_filter) or self._add(
            FilterState(counters.take("filter"), topic_filter, is_indexed=False)
        )
        filter_state.subscribers += change
        if filter_state.subscribers > 0:
            filter_state.write(txn)
        else:
            self._of_topic.clear()
            del self.by_id[filter_state.id]
            self._table(topic_filter).drop(topic_filter)
            txn.delete(Space.FILTER, topic_key(txn, topic_filter))
        return filter_state

    def of(self, subs: Iterable[Subscription]) -> list[tuple[FilterState, Subscription]]:
        """Return the subscriptions that need history, with their filter states."""
        found = []
        for sub in subs:
            if sub.qos and (filter_state := self._matched.get(sub.filter)) is not None:
                found.append((filter_state, sub))  # noqa: PERF401 - that would be a call more
        return found

    def match(self, topic: bytes) -> list[FilterState]:
        """Return the filter states of a topic. b"" stands for any topic."""
        return self._matched.match(topic) if topic else list(self._matched.values())

    def of_topics(self, topics: Collection[bytes]) -> list[tuple[FilterState, ...]]:
        """Return the filter states of each topic."""
        known = self._of_topic.get
        return [known(topic) or self._remember(topic) for topic in topics]

    def _remember(self, topic: bytes) -> tuple[FilterState, ...]:
        found = tuple(self._matched.match(topic))
        self._of_topic.keep(topic, found, len(topic) + 8 * len(found))
        return found

    def in_block(self, block: Block) -> dict[FilterState, list[int]]:
        """Return the positions in a block of the entries of each filter state, in order."""
        found: dict[FilterState, list[int]] = {}
        by_topic = block.positions()
        for positions, filter_states in zip(
            by_topic.values(), self.of_topics(by_topic), strict=True
        ):
            for filter_state in filter_states:
                found.setdefault(filter_state, []).extend(positions)
        for positions in found.values():
            positions.sort()
        return found

    def waiting_rows(self, progress: ConsumerProgress, subs: Iterable[Subscription]) -> Rows:
        """Return the POSITION and IN_FLIGHT rows that keep an offline consumer's messages in the
        history."""
        position = progress.position()
        bit = DROPPED if progress.incarnation == DROPPED_INCARNATION else 0
        rows: Rows = {}
        for filter_state, sub in self.of(subs):
            key = _POSITION.pack(filter_state.id, start_of(sub, position) | bit, progress.id)
            rows[Space.POSITION, key] = _position_value(sub)
        for offset in sorted(progress.in_flight()) if progress.claims else ():
            at = Space.IN_FLIGHT, U64_U64.pack(offset // BUCKET, progress.id)
            rows[at] = rows.get(at, b"") + _U16.pack(offset % BUCKET)
        return rows


def in_flight_offline(txn: ReadTxn, bucket: int) -> set[int]:
    """Return the offsets in a bucket that are in flight to offline consumers."""
    rows = {raw for _, raw in txn.scan(Space.IN_FLIGHT, U64.pack(bucket), U64.pack(bucket + 1))}
    return {bucket * BUCKET + rest for raw in rows for rest in offsets_in_row(raw)}


def offsets_in_row(raw: bytes) -> Iterator[int]:
    """Decode a row of IN_FLIGHT: offset % BUCKET of each delivery."""
    return (rest for (rest,) in _U16.iter_unpack(raw))
