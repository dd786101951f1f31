"""Remembers clients whose reset notice has expired unread, so that they can still be told of the
reset.

``Expire`` writes the state in the transaction that deletes the notice. The broker deletes the state
when the client returns, or when there are too many.
"""

from hashlib import sha256
from typing import Final

from storage.api.states import StateKind

EXPIRED_NOTICES: Final = StateKind[bool](b"\x00expired-notice\x00", bool)
"""One state for each expired notice. The key has all the data, so a start needs no reads: the
prefix, the time in milliseconds (8 bytes), and the digest of the client id."""
DIGEST_BYTES: Final = 16


def client_digest(client_id: bytes) -> bytes:
    """Return the bytes with which the key for a client ends."""
    return sha256(client_id).digest()[:DIGEST_BYTES]


def expired_notice_key(client_id: bytes, at_ms: int) -> bytes:
    """Return the key for a client whose notice has expired at ``at_ms``."""
    return EXPIRED_NOTICES.prefix + at_ms.to_bytes(8) + client_digest(client_id)
