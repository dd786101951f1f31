"""The newest indexed message of each topic that has ``keep: latest``.

    LATEST  name -> u64 offset, hash of the topic; checksum

A row lasts as long as its message. A row that is missing or damaged keeps one superseded message on
disk, and loses nothing.
"""

from __future__ import annotations

from storage.rows.checksum import checked, with_crc
from storage.rows.kv import U64, Space, WriteTxn
from storage.rows.names import filter_hash, topic_key


class LatestOffsets:
    """The rows, during one operation. Call ``close`` at its end."""

    def __init__(self, txn: WriteTxn) -> None:
        self._txn = txn
        self._offsets: dict[bytes, int] = {}
        self._changed: dict[bytes, None] = {}

    def get(self, topic: bytes) -> int:
        """Return the offset of the newest message, 0 = it is not known."""
        if topic not in self._offsets:
            raw = self._txn.get(Space.LATEST, topic_key(self._txn, topic))
            packed = None if raw is None else checked(raw, 0, U64)
            if packed is not None and packed[U64.size :] == filter_hash(topic):
                (self._offsets[topic],) = U64.unpack_from(packed)
        return self._offsets.setdefault(topic, 0)

    def note(self, topic: bytes, offset: int) -> int:
        """Note a message. Returns the offset of the one that it supersedes, 0 = none."""
        before = self.get(topic)
        if offset <= before:
            return 0
        self._offsets[topic], self._changed[topic] = offset, None
        return before

    def forget(self, topic: bytes, offset: int) -> None:
        """Note that a message is deleted."""
        if self.get(topic) == offset:
            self._offsets[topic], self._changed[topic] = 0, None

    def close(self) -> None:
        """Write the rows that have changed."""
        for topic in self._changed:
            key, offset = topic_key(self._txn, topic), self._offsets[topic]
            if offset:
                self._txn.put(Space.LATEST, key, with_crc(U64.pack(offset) + filter_hash(topic)))
            else:
                self._txn.delete(Space.LATEST, key)
