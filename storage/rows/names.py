"""Turns names (client ids, topics and filters) into database keys, and provides a bounded cache.

A name has up to 65,535 bytes, but a key at most 510. So the key of a long name consists of its
beginning and a hash, and the row's value has the whole name. Names are compared as bytes.
"""

from hashlib import blake2b
from typing import Final

from storage.rows.kv import U64, ReadTxn, blinded

KEPT_BYTES: Final = 400
"""A name up to this length is its own key. A longer name keeps this many bytes, so that prefix
searches work."""


_EMPTY: Final = b"\x00"
"""The key of the empty name. A key cannot be empty, and no MQTT string contains NUL
[MQTT-1.5.4-2]."""


def key_of(name: bytes) -> bytes:
    """Return the key of a name, 1..432 bytes."""
    if len(name) > KEPT_BYTES:
        return name[:KEPT_BYTES] + blake2b(name, digest_size=32).digest()
    return name or _EMPTY


def topic_key(txn: ReadTxn, topic: bytes) -> bytes:
    """Return the key of a topic or a filter."""
    return blinded(txn, key_of(topic))


def filter_hash(topic_filter: bytes) -> bytes:
    """Return 16 bytes that stand for a name in a key, so that the row is small."""
    return blake2b(topic_filter, digest_size=16).digest()


def subscription_key(txn: ReadTxn, consumer_id: int, topic_filter: bytes) -> bytes:
    """Return the key of a subscription."""
    return U64.pack(consumer_id) + blinded(txn, filter_hash(topic_filter))


class NameCache[K, V](dict[K, V]):
    """A cache that limits both its number of items and their total size (P12).

    A full cache forgets everything, so that a look-up needs no bookkeeping.
    """

    __slots__ = ("_bytes", "_bytes_max", "_names_max")

    def __init__(self, names_max: int, bytes_max: int) -> None:
        super().__init__()
        self._bytes = 0
        self._bytes_max = bytes_max
        self._names_max = names_max

    def keep(self, key: K, value: V, name_bytes: int) -> None:
        """Add a value.

        name_bytes: the size of the names in the key.
        """
        self._bytes += name_bytes
        if len(self) >= self._names_max or self._bytes > self._bytes_max:
            super().clear()
            self._bytes = name_bytes
        self[key] = value

    def clear(self) -> None:
        """Forget everything."""
        super().clear()
        self._bytes = 0
