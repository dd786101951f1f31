"""Reads store format 3 for an upgrade. The format is released, so these layouts must not change.

Each space has a tree of its name, and each record begins with a version byte. With `seal_topics`,
topics and filters are encrypted too, and keys hold hashes of them: so names are read from values.
"""

from collections.abc import Iterator
from functools import cached_property
from struct import Struct
from typing import Final
from zlib import crc32

from storage.api import Entry, RetainedDue, Subscription
from storage.encryption.keys import Keyring
from storage.upgrade.layouts import (
    ENTRY,
    MASK,
    MESSAGE_SPACES,
    FixedLayout,
    OldBlock,
    OldStore,
    checked,
    decode_entries,
)
from storage.upgrade.trees import Damaged

_COUNTERS: Final = FixedLayout("head:Q floor:Q coarse:Q _:16s next_consumer:Q _:24s seen_ms:Q")
_OUTBOX_COUNTERS: Final = FixedLayout("next_message:Q next_claim:Q next_queue:Q next_audit:Q")
_SUBSCRIPTION: Final = Struct(">BBIQ")
_BLOCK: Final = Struct(">2xHQIII")
_CLAIM_OF_MEMBER: Final = 2
"""The version byte of a claim that names a group member."""
_RETAINED_DUE: Final = 0x40
"""Subscription option: its retained messages were not all sent, and a resume starts them over."""
_PLAIN_MESSAGES, _PLAIN_NAMES = 0x01, 0x02


def _body_seed(offset: int, bits: int, topic: int, origin: int) -> int:
    return (offset ^ origin ^ topic << 8 ^ bits << 24) & MASK


class Format3(OldStore):
    """The reader for format 3."""

    FORMAT = 3
    CONSUMER = FixedLayout(
        "version:B next_packet_id:H incarnation:16s generation:16s cursor:Q next_claim:Q"
        " next_copy:Q expiry_s:Q detached_ms:Q created_ms:Q _:24s qos0_after:Q user_bytes:H"
    )
    OUTBOX = FixedLayout(
        "state:B failure:B has_body:B attempts:H attempts_max:H queue:Q created_ms:Q due_ms:Q"
        " until_ms:Q ended_ms:Q expires_ms:Q offset:Q claim:Q reissue_of:Q reissued_as:Q"
        " _:16s key:16s supersede:16s"
    )

    def _place(self, space: str) -> tuple[str, bytes]:
        return space, b""

    def _read_counters(self) -> dict[str, int]:
        counters, _ = _COUNTERS.read(self._meta(b"ends"))
        if raw := self._get("outbox_queue", b"e"):
            counters |= _OUTBOX_COUNTERS.read(self._record(raw, 0, "its outbox"))[0]
        return counters

    def _record(self, raw: bytes, seed: int, what: str) -> bytes:
        return checked(raw, seed, what)[1:]

    def _block(self, first: int, raw: bytes) -> OldBlock:
        count, stored_ms, names_bytes, *crcs = _BLOCK.unpack_from(raw.ljust(_BLOCK.size))
        table_at = _BLOCK.size + names_bytes
        bodies_at = table_at + count * ENTRY.size
        names, table = raw[_BLOCK.size : table_at], raw[table_at:bodies_at]
        if crcs != [crc32(part, first & MASK) for part in (raw[: _BLOCK.size - 8] + names, table)]:
            raise Damaged(f"the block at offset {first} is damaged")
        entries = decode_entries(first, names, table, raw[bodies_at:], seed_of=_body_seed)
        return OldBlock(first, first + count - 1, stored_ms, entries)

    def _member(self, claim: bytes) -> tuple[int, bytes]:
        if claim[0] == _CLAIM_OF_MEMBER:
            return int.from_bytes(claim[1:9]), claim[9:]
        return 0, claim[1:]

    def _subscription(self, packed: bytes) -> Subscription:
        qos, options, identifier, start = _SUBSCRIPTION.unpack_from(packed)
        due = None
        if options & _RETAINED_DUE:
            due = RetainedDue(self.counters["head"], self._retained_count)
        name = packed[_SUBSCRIPTION.size :]
        return Subscription(name, qos, start, options & ~_RETAINED_DUE, identifier, due)

    @cached_property
    def _retained_count(self) -> int:
        return self.count("retained")

    def unlock(self, keyring: Keyring | None, path: str) -> None:
        """Find the keys of an encrypted store.

        The encrypted row b"seal" has u8 version, u8 flags, and the key that hashes topics.
        """
        rows = self._key_rows()
        if not rows:
            return
        for key, encrypted in rows:
            self._add_key(key, encrypted, keyring, path)
        encrypted = checked(self._get("meta", b"seal"), crc32(b"seal"), "the list of its keys")
        _, flags, *topic_key = self._decrypt("meta", b"seal", encrypted)
        self.encrypted = dict.fromkeys(MESSAGE_SPACES, bool(flags & _PLAIN_MESSAGES))
        if topic_key:
            self.encrypted |= dict.fromkeys(
                ("topic_name", "subscription"), bool(flags & _PLAIN_NAMES)
            )

    def retained(self) -> Iterator[Entry]:
        """Yield the retained messages, and number them, because format 3 stored no numbers."""
        for number, message in enumerate(super().retained(), start=1):
            yield message._replace(offset=number)
