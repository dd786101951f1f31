"""Stores the newest lost backlogs, so that operators can see who lost what and why, even after a
restart.

The rows form two ring buffers. Losses that a client or operator requested have their own ring, so
that the clean starts of a fleet cannot evict the record of a reset.

key    number u64: from 1, or from _REQUESTED + 1
value  ``LostBacklog`` as an array of MessagePack; if it is requested, u64 number of the last loss
       in the other ring, which gives their order; checksum
"""

from itertools import accumulate, islice
from typing import Final

import msgspec

from storage.api import EXTENDED_MAX, LOSSES_MAX, LostBacklog
from storage.rows.checksum import CRC_BYTES, is_sound, with_crc
from storage.rows.kv import U64, ReadTxn, Space, WriteTxn

FILTERS_MAX: Final = 100
FILTERS_BYTES_MAX: Final = 4096

_REQUESTED: Final = 1 << 62
_decode: Final = msgspec.msgpack.Decoder(LostBacklog).decode


def add(txn: WriteTxn, lost: LostBacklog) -> LostBacklog:
    """Store a loss, and evict the oldest if the ring is full. Return the loss with its filters
    truncated as stored."""
    sizes = accumulate(len(name) for name, _ in lost.filters[:FILTERS_MAX])
    lost = lost._replace(filters=lost.filters[: sum(size <= FILTERS_BYTES_MAX for size in sizes)])
    packed = msgspec.msgpack.encode(lost)
    ring = _REQUESTED if lost.is_requested else 0
    if lost.is_requested:
        packed += U64.pack(_last(txn, 0))
    number = _last(txn, ring) + 1
    txn.put(Space.LOSS, U64.pack(number), with_crc(packed, _seed(number)))
    if number - ring > LOSSES_MAX:
        txn.delete(Space.LOSS, U64.pack(number - LOSSES_MAX))
    return lost


def extend(txn: WriteTxn, lost: LostBacklog) -> LostBacklog:
    """Merge a loss into a recent loss that it continues, or else store it. Return the unmerged
    loss."""
    rows = txn.scan(Space.LOSS, stop=U64.pack(_REQUESTED), reverse=True)
    for key, raw in list(islice(rows, EXTENDED_MAX)):
        if not fault(key, raw) and lost.continues(earlier := _decode(raw[:-CRC_BYTES])):
            packed = msgspec.msgpack.encode(earlier.plus(lost))
            txn.put(Space.LOSS, key, with_crc(packed, _seed(int.from_bytes(key, "big"))))
            return lost
    return add(txn, lost)


def _last(txn: ReadTxn, ring: int) -> int:
    start, stop = U64.pack(ring), U64.pack(ring + _REQUESTED - 1)
    key, _ = next(txn.scan(Space.LOSS, start, stop, reverse=True), (start, b""))
    return int.from_bytes(key, "big")


def _seed(number: int) -> int:
    """Return the checksum's initial value for a row. The shift moves the ring's bit into the low 32
    bits."""
    return number ^ (number >> 32)


def fault(key: bytes, raw: bytes) -> str:
    """Describe the damage of a row, or return an empty string if the row is intact."""
    return "" if is_sound(raw, _seed(int.from_bytes(key, "big"))) else "is damaged"


def read(txn: ReadTxn) -> list[LostBacklog]:
    """See storage.api.Store.losses. Damaged rows are left out."""
    rows: list[tuple[bytes, bytes, bytes]] = []
    for key, raw in txn.scan(Space.LOSS):
        if not fault(key, raw):
            place, packed = key, raw[:-CRC_BYTES]
            if key > U64.pack(_REQUESTED):
                place, packed = packed[-U64.size :], packed[: -U64.size]
            rows.append((place, key, packed))
    return [_decode(packed) for _, _, packed in sorted(rows)]
