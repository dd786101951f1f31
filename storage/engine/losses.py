"""The newest lost backlogs, so that a restart does not forget who lost what, and why.

key    number u64
value  ``LostBacklog`` as an array of MessagePack; checksum
"""

from __future__ import annotations

from itertools import accumulate
from typing import Final

import msgspec

from storage.api import LOSSES_MAX, LostBacklog
from storage.kv import U64, ReadTxn, Space, WriteTxn
from storage.rows.checksum import CRC_BYTES, is_sound, with_crc

FILTERS_MAX: Final = 100
FILTERS_BYTES_MAX: Final = 4096

_decode: Final = msgspec.msgpack.Decoder(LostBacklog).decode


def add(txn: WriteTxn, lost: LostBacklog) -> LostBacklog:
    """Store a loss, and forget the oldest. Returns it as it is stored."""
    sizes = accumulate(len(name) for name, _ in lost.filters[:FILTERS_MAX])
    lost = lost._replace(filters=lost.filters[: sum(size <= FILTERS_BYTES_MAX for size in sizes)])
    key, _ = next(txn.scan(Space.LOSS, reverse=True), (b"", b""))
    number = int.from_bytes(key, "big") + 1
    txn.put(Space.LOSS, U64.pack(number), with_crc(msgspec.msgpack.encode(lost), number))
    if number > LOSSES_MAX:
        txn.delete(Space.LOSS, U64.pack(number - LOSSES_MAX))
    return lost


def fault(key: bytes, raw: bytes) -> str:
    """Return the fault of a row, "" = it has none."""
    return "" if is_sound(raw, int.from_bytes(key, "big")) else "is damaged"


def read(txn: ReadTxn) -> list[LostBacklog]:
    """See storage.api.Store.losses. Damaged rows are left out."""
    return [_decode(raw[:-CRC_BYTES]) for key, raw in txn.scan(Space.LOSS) if not fault(key, raw)]
