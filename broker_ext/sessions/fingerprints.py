"""Fingerprints of QoS 2 messages, which tell a new message from a retransmission.

A publisher that restarts without its state begins its packet ids again, while its session still
has unreleased ids. By the id alone, its new messages would be acknowledged and discarded. So the
store keeps a fingerprint of the topic and payload with each unreleased id.

Packet ids are not encrypted at rest, and a plain checksum would reveal a short payload. So a
fingerprint is a keyed hash, and the key is a state, which is encrypted. A fingerprint begins with
a tag of its key, because a repair or a crash may lose the key.
"""

import os
from hashlib import blake2s
from typing import Final
from zlib import crc32

from storage.api import StateKind
from storage.commit.committer import Committer

FINGERPRINT_KEY: Final = StateKind[bytes](b"\x00fingerprint-key", bytes)
_KEY_BYTES: Final = 32
_TAG_BYTES: Final = 2
_HASH_BYTES: Final = 6


class Fingerprints:
    """Makes and compares the fingerprints of one store."""

    def __init__(self, committer: Committer) -> None:
        self._committer = committer
        self._key: bytes | None = None

    async def load(self) -> None:
        """Read the key, if the store has a key. Raises StoreError."""
        self._key = await FINGERPRINT_KEY.read(self._committer.store)

    def of(self, packet_id: int, topic: bytes, payload: bytes) -> int:
        """Return the fingerprint of a message. The first call adds a key to the open batch."""
        if self._key is None:
            self._key = os.urandom(_KEY_BYTES)
            self._committer.submit(FINGERPRINT_KEY.put(self._key))
        # CRC-32 is several times faster than the hash for a large payload
        content = b"%d %d %b" % (packet_id, crc32(payload), topic)
        digest = blake2s(self._key + content).digest()
        return int.from_bytes(self._key[:_TAG_BYTES] + digest[:_HASH_BYTES])

    def differs(self, stored: int, packet_id: int, topic: bytes, payload: bytes) -> bool:
        """Return whether a stored fingerprint is known to be that of another message."""
        found = self.of(packet_id, topic, payload)
        has_same_key = found >> 8 * _HASH_BYTES == stored >> 8 * _HASH_BYTES
        return has_same_key and found != stored
