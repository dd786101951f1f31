"""Finds the consumers that may have the largest backlogs, without counting every backlog.

A backlog is large because one of its filters has many index entries, because it has many filters,
or because many deliveries are in flight. Two key spaces keep rankings for the first two causes:

    RANK  see storage.engine.indexing.index
    WIDE  subscriptions u64, consumer id u64 -> nothing: consumers with several subscriptions

Only indexed messages count, and an online consumer is found only through its deliveries. So the
caller must have the history indexed first, and add the lagging online consumers.
"""

from collections import Counter
from collections.abc import Iterator
from heapq import nsmallest
from itertools import islice, takewhile
from operator import attrgetter
from typing import Final

from storage.api import BacklogOrder
from storage.engine.consumers.journal import Journal
from storage.engine.indexing import index
from storage.engine.indexing.filter_state import BUCKET, offsets_in_row
from storage.engine.indexing.index import Measure
from storage.engine.reads.block_ranges import BlockFinder
from storage.rows.kv import U64, ReadTxn, Space
from storage.rows.meta import read_counters

WIDE_MIN: Final = 16
"""``candidates_above`` returns every consumer with at least this many subscriptions."""
IN_FLIGHT_FACTOR: Final = 40
"""A quick search examines this many deliveries for each requested consumer."""
LOOKS_MAX: Final = 4096
"""For how many deliveries one search looks up the message size."""

_MEASURES: Final = {
    BacklogOrder.MESSAGES: Measure.MESSAGES,
    BacklogOrder.BYTES: Measure.BYTES,
    BacklogOrder.AGE: Measure.OLDEST,
}


def first_candidates(
    txn: ReadTxn, journal: Journal, order: BacklogOrder, limit: int, *, is_quick: bool = False
) -> list[int]:
    """See storage.api.Store.first_candidates."""
    if order is BacklogOrder.EXPIRY:
        return [_last_number(key) for key, _ in islice(txn.scan(Space.EXPIRY), limit)]
    filter_ids = [number for _, number in islice(index.ranked(txn, _MEASURES[order]), limit)]
    found: dict[int, None] = {}
    for rank, filter_id in enumerate(filter_ids):
        # Every filter contributes its slowest subscriber, and the top filters contribute more.
        # Until the limit is reached, all subscribers are included, so that a smaller backlog cannot
        # displace a larger backlog.
        share = max(limit - len(found), limit // len(filter_ids), limit // (2 * rank + 2), 1)
        found |= dict.fromkeys(islice(_offline_subscribers(txn, filter_id), share))
    deliveries = _in_flight(txn, journal)
    if is_quick:
        deliveries = islice(deliveries, IN_FLIGHT_FACTOR * limit)
    found |= dict.fromkeys(_most_in_flight(txn, order, deliveries, limit))
    busy = (progress for progress in journal.online.values() if progress.claims)
    found |= {progress.id: None for progress in nsmallest(limit, busy, key=attrgetter("cursor"))}
    if order is not BacklogOrder.AGE:
        found |= dict.fromkeys(number for _, number in islice(_widest(txn), limit))
    return list(found)


def candidates_above(txn: ReadTxn, journal: Journal, messages: int, size: int) -> list[int]:
    """See storage.api.Store.candidates_above."""
    found = dict.fromkeys(_last_number(key) for key, _ in txn.scan(Space.IN_FLIGHT))
    found |= {number: None for number, progress in journal.online.items() if progress.claims}
    width = 1
    for subscriptions, number in _widest(txn):
        if subscriptions < WIDE_MIN:
            width = subscriptions
            break
        found[number] = None
    for measure, limit in ((Measure.MESSAGES, messages), (Measure.BYTES, size)):
        for value, filter_id in index.ranked(txn, measure):
            if value * width <= limit:
                break
            found |= dict.fromkeys(_offline_subscribers(txn, filter_id))
    return list(found)


def _last_number(key: bytes) -> int:
    return int.from_bytes(key[-U64.size :], "big")


def _offline_subscribers(txn: ReadTxn, filter_id: int) -> Iterator[int]:
    """Yield the offline subscribers that have not passed the index of a filter, slowest first."""
    last = index.last_offset(txn, filter_id)
    keys = (
        key for key, _ in txn.scan(Space.POSITION, U64.pack(filter_id), U64.pack(filter_id + 1))
    )
    return map(_last_number, takewhile(lambda key: key[8:16] < U64.pack(last), keys))


def _widest(txn: ReadTxn) -> Iterator[tuple[int, int]]:
    """Yield (subscriptions, consumer id), the most subscriptions first."""
    for key, _ in txn.scan(Space.WIDE, reverse=True):
        yield int.from_bytes(key[:8], "big"), _last_number(key)


def _in_flight(txn: ReadTxn, journal: Journal) -> Iterator[tuple[int, int]]:
    """Yield (consumer id, offset) of all deliveries: those of offline consumers first."""
    for key, raw in txn.scan(Space.IN_FLIGHT):
        number, first = _last_number(key), int.from_bytes(key[:8], "big") * BUCKET
        yield from ((number, first + rest) for rest in offsets_in_row(raw))
    for progress in journal.online.values():
        if progress.claims:
            yield from ((progress.id, offset) for offset in progress.in_flight())


def _most_in_flight(
    txn: ReadTxn, order: BacklogOrder, deliveries: Iterator[tuple[int, int]], limit: int
) -> list[int]:
    if order is BacklogOrder.AGE:
        oldest_first = sorted(deliveries, key=lambda delivery: delivery[1])
        return list(dict.fromkeys(number for number, _ in oldest_first))[:limit]
    listed = list(deliveries)
    amounts = Counter(number for number, _ in listed)
    if order is not BacklogOrder.BYTES or len(amounts) <= limit:
        return [number for number, _ in amounts.most_common(limit)]
    # Sizes must be read from the blocks. Consumers with deliveries beyond LOOKS_MAX become
    # candidates unchecked.
    blocks, sizes = BlockFinder(txn, read_counters(txn)), Counter[int]()
    listed.sort(key=lambda delivery: (amounts[delivery[0]], delivery[0]))
    for number, offset in sorted(listed[:LOOKS_MAX], key=lambda delivery: delivery[1]):
        if found := blocks.entry_at(offset):
            sizes[number] += found.index_entry.bytes
    unknown = {number for number, _ in listed[LOOKS_MAX:]}
    return [*(number for number, _ in sizes.most_common(limit)), *unknown]
