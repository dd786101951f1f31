"""Reads store format 12 for an upgrade. The format is released, so these layouts must not change.

Each key space with messages has its own tree (a SQLite table, or a named LMDB database). The other
spaces share one tree, `meta` in SQLite and `shared` in LMDB, in which a key begins with 0x7f plus
the number of its space.
"""

from collections.abc import Iterator
from struct import Struct
from typing import Final
from zlib import crc32

from storage.api import Entry, RetainedDue, Subscription
from storage.encryption.keys import Keyring
from storage.upgrade.layouts import (
    ENTRY,
    MASK,
    MESSAGE_SPACES,
    NONE,
    SPACES,
    FixedLayout,
    OldBlock,
    OldStore,
    checked,
    decode_entries,
)
from storage.upgrade.trees import Damaged

_COUNTERS: Final = FixedLayout(
    "head:Q floor:Q coarse:Q _:16s next_consumer:Q _:24s seen_ms:Q bytes_max:Q deleted:Q"
    " next_message:Q next_claim:Q next_queue:Q next_audit:Q"
)
_SUBSCRIPTION: Final = Struct(">BBIQQQH")
_BLOCK: Final = Struct(">BHQII")
_ALL_DELETED: Final = 1
"""Flag of a block that has neither names nor a table."""


class Format12(OldStore):
    """The reader for format 12."""

    FORMAT = 12
    CONSUMER = FixedLayout(
        "generation:16s expiry_s:Q user_bytes:H incarnation:16s cursor:Q next_claim:Q next_copy:Q"
        " next_packet_id:H detached_ms:Q created_ms:Q version:B qos0_after:Q _:24s"
    )
    OUTBOX = FixedLayout(
        "state:B failure:B has_body:B attempts:H attempts_max:H queue:Q created_ms:Q due_ms:Q"
        " until_ms:Q ended_ms:Q expires_ms:Q offset:Q claim:Q reissue_of:Q reissued_as:Q"
        " body_bytes:Q key:16s supersede:16s"
    )

    def _place(self, space: str) -> tuple[str, bytes]:
        if space == "meta" or space in MESSAGE_SPACES:
            return space, b""
        return "shared" if self.trees.kind == "lmdb" else "meta", bytes((0x7F + SPACES[space],))

    def _read_counters(self) -> dict[str, int]:
        return _COUNTERS.read(self._meta(b"ends"))[0]

    def _record(self, raw: bytes, seed: int, what: str) -> bytes:
        return checked(raw, seed, what)

    def _block(self, first: int, raw: bytes) -> OldBlock:
        flags, count, stored_ms, names_bytes, crc = _BLOCK.unpack_from(raw.ljust(_BLOCK.size))
        table_at = _BLOCK.size + names_bytes
        bodies_at = table_at + (0 if flags & _ALL_DELETED else count * ENTRY.size)
        names, table = raw[_BLOCK.size : table_at], raw[table_at:bodies_at]
        if crc32(raw[: _BLOCK.size - 4] + names + table, first & MASK) != crc:
            raise Damaged(f"the block at offset {first} is damaged")
        entries = decode_entries(first, names, table, raw[bodies_at:])
        return OldBlock(first, first + count - 1, stored_ms, entries)

    def _member(self, claim: bytes) -> tuple[int, bytes]:
        return int.from_bytes(claim[:8]), claim[8:]

    def _subscription(self, packed: bytes) -> Subscription:
        qos, options, identifier, start, behind, through, size = _SUBSCRIPTION.unpack_from(packed)
        names = packed[_SUBSCRIPTION.size :]
        due = None if behind == NONE else RetainedDue(behind, through, names[:size])
        return Subscription(names[size:], qos, start, options, identifier, due)

    def unlock(self, keyring: Keyring | None, path: str) -> None:
        """Find the keys of an encrypted store.

        A key row contains the id that rows are bound to, and an encrypted byte that is 1 if there
        may be plaintext rows.
        """
        has_plain = False
        for key, packed in self._key_rows():
            self._bound_id = packed[:16]
            has_plain |= self._add_key(key, packed[16:], keyring, path) != b"\x00"
            self.encrypted = dict.fromkeys(MESSAGE_SPACES, has_plain)

    def applied(self) -> tuple[int, bytes] | None:
        if not self._get("meta", b"applied"):
            return None
        packed = self._meta(b"applied")
        return int.from_bytes(packed[:8]), packed[8:]

    def lent(self) -> Iterator[tuple[bytes, Entry | None]]:
        return ((key, self._message(raw) if raw else None) for key, raw in self._rows("lent"))
