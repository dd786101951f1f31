"""Watermarks let a follower find out whether it has missed a deleted message.

A *watermark* is the highest deleted offset of a topic. If topic ``a`` has the watermark 7, a
follower of ``a`` can resume from offset 7, but gets a 410 from offset 6. Stored subscriptions use
their filter states instead (storage.engine.indexing.filter_state). Watermarks are written often and
seldom read, so many share a row:

    key    the highest offset in the row u64
    value  topic -> offset, in MessagePack; checksum

A topic may be in several rows, which are merged from time to time. A client can invent a topic for
each message, so a merge keeps at most ``marks_max`` watermarks. The lowest watermarks collapse into
``StoreCounters.coarse``, which applies to all topics. A damaged row also applies to all topics.
Both can cause a needless 410, but cannot hide a loss.
"""

from collections.abc import Iterator, Mapping
from itertools import islice
from operator import itemgetter
from typing import Final

import msgspec

from storage.api import Loss, Missed
from storage.rows.checksum import CRC_BYTES, is_sound, with_crc
from storage.rows.kv import U64, ReadTxn, Space, WriteTxn
from storage.rows.meta import StoreCounters
from storage.topics.prefilter import Prefilter

type TopicWatermarks = dict[bytes, int]

ROW_WATERMARKS: Final = 512
"""The maximum number of watermarks in a row. Long rows would fragment an LMDB file."""
MERGE_WATERMARKS: Final = 4096
"""The unit for the number of extra watermarks that ``fold`` tolerates before merging."""
OPEN_BYTES: Final = 4096
"""New watermarks are added to the last row while that row is smaller than this."""
MARK_BYTES: Final = 64
"""With long topics, this many bytes count as one watermark."""

_decode: Final = msgspec.msgpack.Decoder(TopicWatermarks).decode


def unpack(key: bytes, raw: bytes) -> TopicWatermarks:
    """Decode a row. A damaged row gives a watermark for the empty topic, which stands for all
    topics."""
    highest = int.from_bytes(key, "big")
    return _decode(raw[:-CRC_BYTES]) if is_sound(raw, highest) else {b"": highest}


def weight(watermarks: TopicWatermarks) -> int:
    """Return how much a row adds to ``StoreCounters.marks``."""
    return max(len(watermarks), sum(map(len, watermarks)) // MARK_BYTES)


def merge_into(watermarks: TopicWatermarks, others: Mapping[bytes, int]) -> None:
    """Add ``others`` to ``watermarks``, keeping the higher offset of each topic."""
    for topic, offset in others.items():
        if watermarks.get(topic, 0) < offset:
            watermarks[topic] = offset


def add(txn: WriteTxn, counters: StoreCounters, watermarks: TopicWatermarks) -> None:
    """Store watermarks. This may modify the given dictionary."""
    if watermarks:
        last = next(txn.scan(Space.MARK, reverse=True), None)
        if last is not None and len(last[1]) < OPEN_BYTES:
            _absorb(txn, counters, watermarks, last[0])
        rest = iter(watermarks.items())
        while row := dict(islice(rest, ROW_WATERMARKS)):
            _put(txn, counters, row)


def _absorb(
    txn: WriteTxn, counters: StoreCounters, watermarks: TopicWatermarks, key: bytes
) -> None:
    """Delete the row at ``key``, if it exists, and merge its contents into ``watermarks``."""
    if (raw := txn.get(Space.MARK, key)) is not None:
        found = unpack(key, raw)
        txn.delete(Space.MARK, key)
        counters.marks = max(counters.marks - weight(found), 0)
        counters.coarse = max(counters.coarse, found.pop(b"", 0))
        merge_into(watermarks, found)


def _put(txn: WriteTxn, counters: StoreCounters, watermarks: TopicWatermarks) -> None:
    highest = max(watermarks.values())
    _absorb(txn, counters, watermarks, U64.pack(highest))
    txn.put(Space.MARK, U64.pack(highest), with_crc(msgspec.msgpack.encode(watermarks), highest))
    counters.marks += weight(watermarks)


def fold(txn: WriteTxn, counters: StoreCounters, marks_max: int) -> None:
    """Merge the rows once the number of watermarks has about doubled. Keep the highest
    ``marks_max``."""
    slack = marks_max - marks_max % MERGE_WATERMARKS
    if counters.marks <= min(marks_max + slack, 2 * counters.marks_merged + 4 * MERGE_WATERMARKS):
        return
    watermarks: TopicWatermarks = {}
    for key in [key for key, _ in txn.scan(Space.MARK)]:
        _absorb(txn, counters, watermarks, key)
    ordered = sorted(watermarks.items(), key=itemgetter(1))
    counters.marks = 0
    while ordered and counters.marks < marks_max:
        capacity = min(ROW_WATERMARKS, marks_max - counters.marks)
        row = dict(ordered[-capacity:])
        while len(row) > 1 and weight(row) > capacity:  # long topics
            row = dict(ordered[-(len(row) // 2) :])
        del ordered[-len(row) :]
        _put(txn, counters, row)
    if ordered:
        counters.coarse = max(counters.coarse, ordered[-1][1])
    counters.marks_merged = counters.marks


def losses(txn: ReadTxn) -> Iterator[Loss]:
    """Yield all watermarks."""
    for key, raw in txn.scan(Space.MARK):
        yield from map(Loss._make, unpack(key, raw).items())


def loss_after(
    txn: ReadTxn, coarse: int, after: int, prefilter: Prefilter, is_missed: Missed
) -> Loss | None:
    """Return the highest deleted entry above ``after`` that a reader would have received."""
    found = None
    if coarse > after and is_missed(b"", coarse, b""):
        found, after = Loss(b"", coarse), coarse
    for key, raw in txn.scan(Space.MARK, U64.pack(after + 1), reverse=True):
        highest = int.from_bytes(key, "big")
        if highest <= after:
            break
        if prefilter.excludes(raw) and is_sound(raw, highest):
            continue
        for topic, offset in reversed(unpack(key, raw).items()):
            if offset > after and is_missed(topic, offset, b""):
                found, after = Loss(topic, offset), offset
    return found
