"""Tracks the newest indexed message of each ``keep: latest`` topic, so that compaction can delete
older messages.

    LATEST  name -> u64 offset of the newest message, u64 offset of the newest with QoS >= 1,
                    hash of the topic; checksum

Any later message supersedes a QoS 0 message. A QoS 1 or 2 message is superseded only by a later QoS
1 or 2 message, because a QoS 0 replacement might never arrive. For example, a topic has offset 1
with QoS 1, and offsets 2 and 3 with QoS 0. Only offset 2 is superseded.

A row is deleted with its messages. If a row is missing or damaged, superseded messages stay on
disk, and nothing is lost.
"""

from typing import NamedTuple

from storage.rows.checksum import checked, with_crc
from storage.rows.kv import U64_U64, Space, WriteTxn
from storage.rows.names import filter_hash, topic_key


class _LatestRow(NamedTuple):
    """The offsets of a topic's newest message, and of its newest QoS 1 or 2 message. 0 means
    unknown."""

    of_all: int = 0
    promised: int = 0


class LatestOffsets:
    """Caches the LATEST rows during one operation. Call ``close`` to write the changes."""

    def __init__(self, txn: WriteTxn) -> None:
        self._txn = txn
        self._newest: dict[bytes, _LatestRow] = {}
        self._changed: dict[bytes, None] = {}

    def _get(self, topic: bytes) -> _LatestRow:
        if topic not in self._newest:
            raw = self._txn.get(Space.LATEST, topic_key(self._txn, topic))
            packed = None if raw is None else checked(raw, 0, U64_U64)
            if packed is not None and packed[U64_U64.size :] == filter_hash(topic):
                self._newest[topic] = _LatestRow(*U64_U64.unpack_from(packed))
        return self._newest.setdefault(topic, _LatestRow())

    def _set(self, topic: bytes, newest: _LatestRow) -> None:
        if newest != self._newest[topic]:
            self._newest[topic], self._changed[topic] = newest, None

    def supersedes(self, topic: bytes, offset: int, qos: int) -> bool:
        """Return whether a known later message supersedes the message at ``offset``."""
        newest = self._get(topic)
        return offset < (newest.promised if qos else newest.of_all)

    def note(self, topic: bytes, offset: int, qos: int) -> list[int]:
        """Record a message. Return the offsets of the previously newest messages that it
        supersedes."""
        before = self._get(topic)
        after = _LatestRow(max(before.of_all, offset), max(before.promised, offset if qos else 0))
        self._set(topic, after)
        return [one for one in before if one and one not in after]

    def forget(self, topic: bytes, offset: int) -> None:
        """Note that a message is deleted."""
        of_all, promised = self._get(topic)
        promised = 0 if promised == offset else promised
        self._set(topic, _LatestRow(promised if of_all == offset else of_all, promised))

    def close(self) -> None:
        """Write the rows that have changed."""
        for topic in self._changed:
            key, newest = topic_key(self._txn, topic), self._newest[topic]
            if newest.of_all:
                packed = U64_U64.pack(*newest) + filter_hash(topic)
                self._txn.put(Space.LATEST, key, with_crc(packed))
            else:
                self._txn.delete(Space.LATEST, key)
