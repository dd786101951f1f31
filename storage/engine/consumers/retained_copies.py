"""Stores a copy of each retained message in flight, because the original may be replaced before a
resend.

A large payload is not copied for each consumer. Instead, the retained message *lends* its payload,
and the copy stores only the lender's sequence number. If the lender is replaced while copies still
need it, the lender moves to Space.LENT.

    HELD  consumer id u64, number u64 -> message, with its payload or the number of the lender
    LENT  number of the lender u64, consumer id u64, number u64 -> nothing
          number of the lender u64 -> the lender, when it is not retained any more
"""

from collections.abc import Iterator
from typing import Final

from storage.api import Entry
from storage.encryption.cipher import is_encrypted
from storage.rows.blocks import Damage, decode_message, encode_message, number_of
from storage.rows.kv import U64, U64_U64, ReadTxn, Space, WriteTxn
from storage.rows.names import topic_key

LENT_BYTES_MIN: Final = 1024
"""Smaller payloads are copied: that costs less than the rows in Space.LENT."""

LentPayloads = dict[tuple[int, bytes], bytes]
"""The payloads that one transaction has read, by the number and topic of their lender."""


def put_copy(txn: WriteTxn, consumer_id: int, number: int, message: Entry) -> bool:
    """Store a retained copy for a consumer. Returns whether its payload is lent.

    message: its offset is the number of the retained message, or 0 if there is none.
    """
    key = U64_U64.pack(consumer_id, number)
    retained = message.offset
    if len(message.payload) < LENT_BYTES_MIN or not (retained and _is_stored(txn, message)):
        txn.put(Space.HELD, key, encode_message(message))
        return False
    txn.put(Space.LENT, U64.pack(retained) + key, b"")
    txn.put(Space.HELD, key, encode_message(message._replace(payload=b""), retained))
    return True


def delete_copy(txn: WriteTxn, consumer_id: int, number: int) -> None:
    """Delete a retained copy."""
    key = U64_U64.pack(consumer_id, number)
    raw = txn.get(Space.HELD, key)
    if raw is None:
        return
    txn.delete(Space.HELD, key)
    if retained := number_of(raw):
        txn.delete(Space.LENT, U64.pack(retained) + key)
        if not any(_borrowers(txn, retained)):
            txn.delete(Space.LENT, U64.pack(retained))


def copies_of(
    txn: ReadTxn, consumer_id: int, known: LentPayloads | None = None
) -> dict[int, Entry]:
    """Return a consumer's retained copies by number. Raises Damage."""
    rows = txn.scan(Space.HELD, U64.pack(consumer_id), U64.pack(consumer_id + 1))
    return {int.from_bytes(key[8:], "big"): whole(txn, raw, known) for key, raw in list(rows)}


def whole(txn: ReadTxn, raw: bytes, known: LentPayloads | None = None) -> Entry:
    """Decode a retained copy, and find its payload. Raises Damage."""
    message = decode_message(raw)
    if not message.offset:
        return message
    known = {} if known is None else known
    key = message.offset, message.topic
    if key not in known:
        known[key] = _lent_payload(txn, message)
    return message._replace(offset=0, payload=known[key])


def _lent_payload(txn: ReadTxn, message: Entry) -> bytes:
    kept = txn.get(Space.LENT, U64.pack(message.offset))
    if kept is None:
        kept = txn.get(Space.RETAINED, topic_key(txn, message.topic))
    lender = decode_message(kept or b"")
    if lender.offset != message.offset:
        raise Damage
    return lender.payload


def keep_lent(txn: WriteTxn, key: bytes) -> None:
    """Keep the retained message at ``key``, which is replaced now, for the copies that need it."""
    raw = txn.get(Space.RETAINED, key)
    if raw is None:
        return
    number = number_of(raw)
    if number and any(_borrowers(txn, number)):
        txn.put(Space.LENT, U64.pack(number), raw)


def _is_stored(txn: ReadTxn, message: Entry) -> bool:
    """Return whether the retained message is still there: it may have been replaced just now."""
    if any(_borrowers(txn, message.offset)):
        return True
    raw = txn.get(Space.RETAINED, topic_key(txn, message.topic))
    return raw is not None and number_of(raw) == message.offset


def _borrowers(txn: ReadTxn, retained: int) -> Iterator[bytes]:
    """Yield the keys of the copies that borrow the payload of the retained message with this
    number."""
    for key, _ in txn.scan(Space.LENT, U64.pack(retained) + b"\0", U64.pack(retained + 1)):
        yield key[8:]


def lent_faults(txn: ReadTxn) -> Iterator[str]:
    """Compare the rows in Space.LENT with the retained copies."""
    if any(is_encrypted(raw) for _, raw in txn.scan(Space.HELD)):
        return
    lent = {(key[8:], key[:8]) for key, _ in txn.scan(Space.LENT) if len(key) > 8}
    borrowed = {
        (key, U64.pack(number)) for key, raw in txn.scan(Space.HELD) if (number := number_of(raw))
    }
    if lent != borrowed:
        yield f"{len(lent)} payloads are lent, {len(borrowed)} held messages have none"
    kept = {key for key, _ in txn.scan(Space.LENT) if len(key) == 8}
    if kept - {number for _, number in lent}:
        yield "a payload is kept for nobody"
