"""The base class and the shared layouts for reading older store formats. Numbers are big-endian.

    meta        b"format" -> u32; b"identity" -> 16s db_id, 16s generation, u64 boot
    mark        topic id u64 -> last deleted offset u64; up to format 12
    topic_name  topic id u64 -> topic; up to format 12
    inbound     consumer id u64, packet id u16 -> nothing
    will        incarnation -> u32 delay_s, u64 due_ms, number, u16 client_bytes, user_bytes,
                client id, user, message
    audit       number u64 -> u64 at_ms, message id, new id, u8 queue_bytes, queue, actor

A *record* ends with a CRC-32 that starts from the numbers in its key. A *block* has a header, names
(u16 length, bytes), a table (ENTRY) and the bodies. A single message is a block at offset 0.
An encrypted row is bound to the database, the number of its space and its key. These layouts are
released, so they must not change.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from struct import Struct
from typing import Any, ClassVar, Final, NamedTuple
from zlib import crc32

from storage.api import (
    NO_NOTICE,
    SESSION_GONE,
    Claim,
    Consumer,
    Delivery,
    Entry,
    Headroom,
    Loss,
    LostBacklog,
    PutState,
    Subscription,
    Will,
)
from storage.api.errors import SealKeyMissing, SealKeyWrong
from storage.api.outbox import AuditRecord
from storage.encryption.cipher import is_encrypted, number_in
from storage.encryption.keys import Keyring
from storage.encryption.xaes import Xaes
from storage.upgrade.trees import Damaged, Trees

NONE: Final = 0xFFFF_FFFF_FFFF_FFFF
"""Stands for None in a u64."""
ALL_OFFSETS: Final = (1 << 63) - 1
MASK: Final = 0xFFFF_FFFF

IDENTITY: Final = Struct(">16s16sQ")
ENTRY: Final = Struct(">IIBHH")
"""Size and CRC of the body, bits, and the numbers of topic and origin among the names."""
_DELIVERY: Final = Struct(">QHBBB")
_WILL: Final = Struct(">IQQHH")
_AUDIT: Final = Struct(">QQQB")
_QOS, _RETAINED, _HAS_EXPIRY, _HAS_PROPERTIES = 0x03, 0x04, 0x10, 0x20
_NO_ORIGIN: Final = 0xFFFF
_TOMBSTONE: Final = b"$\x00gone"
"""The topic of an entry that stands for a deleted one."""

SPACES: Final = {
    "meta": 0,
    "history": 1,
    "topic_name": 4,
    "mark": 5,
    "chore": 6,
    "consumer": 8,
    "subscription": 9,
    "filter": 10,
    "claim": 11,
    "held": 12,
    "inbound": 13,
    "retained": 17,
    "will": 18,
    "outbox": 19,
    "outbox_body": 20,
    "outbox_queue": 21,
    "audit": 26,
    "lent": 27,
    "loss": 28,
    "state": 32,
}
"""The spaces that cannot be derived, as formats 12 to 15 number them. Format 3 needs the numbers
of its encrypted spaces only, which are the same."""
MESSAGE_SPACES: Final = frozenset({"history", "held", "retained", "will", "outbox_body", "lent"})


class OldBlock(NamedTuple):
    """A decoded block: the range of offsets that it covers, and its remaining entries."""

    first: int
    last: int
    stored_ms: int
    entries: list[Entry]


class FixedLayout:
    """A fixed layout with named fields: ``FixedLayout("cursor:Q version:B")``."""

    def __init__(self, layout: str) -> None:
        fields = [field.split(":") for field in layout.split()]
        self._names = [name for name, _ in fields]
        self._struct = Struct(">" + "".join(code for _, code in fields))

    def read(self, packed: bytes) -> tuple[dict[str, Any], bytes]:
        """Return the fields, without those named ``_``, and the bytes after them."""
        fields = dict(zip(self._names, self._struct.unpack_from(packed), strict=True))
        fields.pop("_", None)
        return fields, packed[self._struct.size :]


def checked(raw: bytes, seed: int, what: str) -> bytes:
    """Return a record without its checksum. Raises Damaged."""
    packed = raw[:-4]
    if not packed or crc32(packed, seed & MASK).to_bytes(4) != raw[-4:]:
        raise Damaged(f"{what} is damaged")
    return packed


def format_of(trees: Trees) -> int:
    """Read the format number. Raises Damaged."""
    raw = dict(trees.scan("meta", b"format")).get(b"format", b"")
    return int.from_bytes(checked(raw, 0, "its format"))


def decode_entries(
    first: int,
    packed_names: bytes,
    table: bytes,
    bodies: bytes,
    *,
    seed_of: Callable[[int, int, int, int], int] | None = None,
    distances: Sequence[int] | None = None,
    flag_bits: int = _RETAINED,
) -> list[Entry]:
    """Decode the parts of a block, without tombstones. Raises Damaged.

    seed_of: computes a body's initial CRC from offset, bits, topic and origin. The default is 0.
    distances: each entry's distance from the first offset, or None if there are no gaps.
    flag_bits: the bits that are ``Entry.flags``.
    """
    names: list[bytes] = []
    at = 0
    while at < len(packed_names):
        start = at + 2
        at = start + int.from_bytes(packed_names[at:start])
        names.append(packed_names[start:at])
    entries: list[Entry] = []
    at = 0
    for position, (size, crc, bits, topic, origin) in enumerate(ENTRY.iter_unpack(table)):
        offset = first + (distances[position] if distances else position)
        body = bodies[at : at + size]
        at += size
        if crc32(body, seed_of(offset, bits, topic, origin) if seed_of else 0) != crc:
            raise Damaged(f"message {offset} is damaged" if first else "a message is damaged")
        expires_ms, properties = 0, b""
        if bits & _HAS_EXPIRY:
            expires_ms, body = int.from_bytes(body[:8]), body[8:]
        if bits & _HAS_PROPERTIES:
            end = 4 + int.from_bytes(body[:4])
            properties, body = body[4:end], body[end:]
        if (name := names[topic]) != _TOMBSTONE:
            client = b"" if origin == _NO_ORIGIN else names[origin]
            qos, flags = bits & _QOS, bits & flag_bits
            entries.append(Entry(offset, name, body, qos, flags, client, expires_ms, properties))
    return entries


class OldStore(ABC):
    """Reads a store of a released format. Every method may raise Damaged.

    counters: the store's counters, by their names in storage.rows.meta.StoreCounters.
    messages: how many entries the history has.
    encrypted: for each encrypted space, whether it may also have plain rows. Set by ``unlock``.
    """

    FORMAT: ClassVar[int]
    CONSUMER: ClassVar[FixedLayout]
    OUTBOX: ClassVar[FixedLayout]

    def __init__(self, trees: Trees) -> None:
        self.trees = trees
        self.encrypted: dict[str, bool] = {}
        self._ciphers: dict[int, Xaes] = {}
        db_id, generation, boot = IDENTITY.unpack(self._meta(b"identity"))
        self.identity: tuple[str, str, int] = db_id.hex(), generation.hex(), boot
        self._bound_id: bytes = db_id
        self.counters = self._read_counters()
        self.messages = (
            self.counters["head"] - self.counters["floor"] - self.counters.pop("deleted", 0)
        )

    # ------------------------------------------------------------------- what the formats differ in

    @abstractmethod
    def _place(self, space: str) -> tuple[str, bytes]:
        """Return the tree of a space, and the prefix of its keys there."""

    @abstractmethod
    def _read_counters(self) -> dict[str, int]:
        """Return ``counters``, and under "deleted" how many entries above the floor are gone."""

    @abstractmethod
    def _record(self, raw: bytes, seed: int, what: str) -> bytes:
        """Return the fields of a record."""

    @abstractmethod
    def _block(self, first: int, raw: bytes) -> OldBlock: ...

    @abstractmethod
    def _member(self, claim: bytes) -> tuple[int, bytes]:
        """Split a claim into the group member that has it, and its deliveries."""

    @abstractmethod
    def _subscription(self, packed: bytes) -> Subscription: ...

    @abstractmethod
    def unlock(self, keyring: Keyring | None, path: str) -> None:
        """Find the keys of an encrypted store. Raises SealKeyMissing, SealKeyWrong."""

    def applied(self) -> tuple[int, bytes] | None:
        """Return the last log record that a replica has applied, or None outside a cluster."""
        return None

    def lent(self) -> Iterator[tuple[bytes, Entry | None]]:
        """Return the rows of the payloads that several in-flight retained messages share.

        See storage.engine.consumers.retained_copies.
        """
        return iter(())

    def filter_losses(self) -> dict[bytes, tuple[Loss, bytes, Loss]]:
        """Return what each filter has lost. Filters that are left out use the watermarks.

        Each value has the last lost entry, that entry's publisher, and the last lost entry of any
        other publisher.
        """
        return {}

    def filter_deletions(self) -> dict[bytes, int]:
        """Return each filter's last deleted offset. The default is the filter's last loss."""
        return {}

    def timeline(self) -> bytes:
        """Return the timeline's row, whose layout is still current, or b"" if it is missing."""
        return b""

    def lost_backlogs(self) -> list[LostBacklog]:
        """Return the recorded losses of consumers, the oldest first."""
        return []

    def states(self) -> Iterator[PutState]:
        """Return the rows of typed states. Formats up to 14 store states among the wills."""
        return iter(())

    def ended(self) -> Iterator[int]:
        """Return the offsets of the stale entries that have had their receipts."""
        return iter(())

    def _sent_qos0_through(self, consumer_id: int) -> int:  # noqa: ARG002
        """Return how far a connected session may have been sent QoS 0, whatever its cursor is."""
        return ALL_OFFSETS

    def headroom(self) -> Headroom | None:
        """Return the raised default limits, or None if the store has not raised them."""
        return None

    # -------------------------------------------------------------------------------------- rows

    def _rows(self, space: str, prefix: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        tree, before = self._place(space)
        for stored_key, raw in self.trees.scan(tree, before + prefix):
            key = stored_key[len(before) :]
            is_plain = space not in self.encrypted or (
                self.encrypted[space] and not is_encrypted(raw)
            )
            yield key, raw if is_plain else self._decrypt(space, key, raw)

    def _get(self, space: str, key: bytes) -> bytes:
        """Return the value of a row, or b"" if the row is missing."""
        return dict(self._rows(space, key)).get(key, b"")

    def _meta(self, key: bytes) -> bytes:
        return checked(self._get("meta", key), 0, f"its row {key.decode()!r}")

    def _decrypt(self, space: str, key: bytes, raw: bytes) -> bytes:
        bound = self._bound_id + bytes((SPACES[space],)) + key
        cipher = self._ciphers.get(number_in(raw))
        value = None if cipher is None else cipher.try_decrypt(raw, bound)
        if value is None:
            raise Damaged(f"a row of kind {space} cannot be decrypted")
        return value

    @property
    def key_ids(self) -> list[str]:
        """The keys that ``unlock`` has found in use."""
        return [cipher.id for cipher in self._ciphers.values()]

    def _key_rows(self) -> list[tuple[bytes, bytes]]:
        rows = self._rows("meta", b"key/")
        return [(key, checked(raw, crc32(key), "the list of its keys")) for key, raw in rows]

    def _add_key(self, key: bytes, encrypted: bytes, keyring: Keyring | None, path: str) -> bytes:
        """Find the key that a key row names. Returns the decrypted row."""
        key_id = key.removeprefix(b"key/").decode("ascii", "replace")
        known = keyring and keyring.get(key_id)
        if not known:
            reason = (
                f"reading an encrypted store of format {self.FORMAT} needs all its keys; name them"
                " with seal_key_file or seal_key_env, for a command with --key-file or --key-env"
            )
            raise SealKeyMissing(path, reason, key_id)
        self._ciphers[number_in(encrypted)] = Xaes(known, number_in(encrypted))
        try:
            return self._decrypt("meta", key, encrypted)
        except Damaged:
            reason = "the store was encrypted with another key of this id"
            raise SealKeyWrong(path, reason, key_id) from None

    def _message(self, raw: bytes) -> Entry:
        """Decode a single message, whose number is stored in the block's time field."""
        block = self._block(0, raw)
        return block.entries[0]._replace(offset=block.stored_ms)

    # ------------------------------------------------------------------------------------ values

    def count(self, space: str) -> int:
        """Count the rows of a space."""
        return sum(1 for _ in self.trees.scan(*self._place(space)))

    def _count_own(self, space: str, owner: int) -> int:
        """Count the rows of a consumer in a space."""
        tree, prefix = self._place(space)
        return sum(1 for _ in self.trees.scan(tree, prefix + owner.to_bytes(8)))

    def blocks(self) -> Iterator[OldBlock]:
        """Return the history above the floor."""
        through = floor = self.counters["floor"]
        for key, raw in self._rows("history"):
            block = self._block(int.from_bytes(key), raw)
            if block.first > through + 1:
                break
            if block.last > floor:
                through = block.last
                yield block._replace(entries=[one for one in block.entries if one.offset > floor])
        if through != self.counters["head"]:
            raise Damaged(f"messages after {through} are missing")

    def marks(self) -> Iterator[tuple[bytes, int]]:
        """Return the last deleted offset of each topic."""
        for topic_id, offset in self._rows("mark"):
            if not (topic := self._get("topic_name", topic_id)):
                raise Damaged("the name of a topic is missing")
            yield topic, int.from_bytes(offset)

    def consumers(self) -> Iterator[Consumer]:
        """Return the records of sessions, groups and sinks.

        Up to format 13, next_packet_id 0 means Session Present 0 only in a record that is empty.
        """
        for consumer in self._records():
            number = consumer.id
            is_present = consumer.notice.is_reset and (
                self._count_own("subscription", number)
                or any(self.claims(number))
                or self.inbound(number)
            )
            yield replace(consumer, notice=NO_NOTICE) if is_present else consumer

    def _records(self) -> Iterator[Consumer]:
        for key, raw in self._rows("consumer"):
            number = int.from_bytes(key)
            packed = self._record(raw, number, f"consumer {number}")
            fields = self._consumer_fields(number, packed)
            if not fields["detached_ms"]:  # the next start lowers this to the head
                fields["qos0_after"] = max(fields["qos0_after"], self._sent_qos0_through(number))
            if fields["next_packet_id"] == 0:  # up to format 15, this marks a pending reset
                fields["next_packet_id"] = 1
                fields.setdefault("notice", SESSION_GONE)
            yield Consumer(number, **fields)

    def _consumer_fields(self, number: int, packed: bytes) -> dict[str, Any]:  # noqa: ARG002
        """Return the fields of the consumer with this id, by their names in ``Consumer``."""
        fields, names = self.CONSUMER.read(packed)
        user_bytes = fields.pop("user_bytes")
        fields.update(user=names[:user_bytes], client_id=names[user_bytes:])
        fields["generation"] = fields["generation"].hex()
        if fields["expiry_s"] == NONE:
            fields["expiry_s"] = None
        return fields

    def subscriptions(self, owner: int) -> list[Subscription]:
        """Return the subscriptions of a consumer."""
        rows = self._rows("subscription", owner.to_bytes(8))
        return sorted(
            self._subscription(self._record(raw, owner, f"consumer {owner}")) for _, raw in rows
        )

    def claims(self, owner: int) -> Iterator[Claim]:
        """Return the deliveries in flight of a consumer."""
        for key, raw in self._rows("claim", owner.to_bytes(8)):
            number = int.from_bytes(key[8:])
            member, packed = self._member(checked(raw, owner ^ number, f"consumer {owner}"))
            deliveries = tuple(Delivery(*fields) for fields in _DELIVERY.iter_unpack(packed))
            yield Claim(number, deliveries, member)

    def copies(self) -> Iterator[tuple[int, int, Entry]]:
        """Return (consumer id, number, retained message in flight)."""
        for key, raw in self._rows("held"):
            yield int.from_bytes(key[:8]), int.from_bytes(key[8:]), self._message(raw)

    def inbound(self, owner: int) -> list[int]:
        """Return the packet ids of a consumer's QoS 2 messages that await their PUBREL."""
        return [int.from_bytes(key[8:]) for key, _ in self._rows("inbound", owner.to_bytes(8))]

    def retained(self) -> Iterator[Entry]:
        """Return the retained messages."""
        return (self._message(raw) for _, raw in self._rows("retained"))

    def wills(self) -> Iterator[Will]:
        """Return the wills."""
        for incarnation, raw in self._rows("will"):
            packed = self._record(raw, crc32(incarnation), "a will")
            delay_s, due_ms, number, client_bytes, user_bytes = _WILL.unpack_from(packed)
            user_at = _WILL.size + client_bytes
            message_at = user_at + user_bytes
            client_id, user = packed[_WILL.size : user_at], packed[user_at:message_at]
            message = self._message(packed[message_at:])
            yield Will(client_id, incarnation, user, message, delay_s, due_ms, number)

    def queues(self) -> dict[int, bytes]:
        """Return the name of each outbox queue, by its number."""
        return {int.from_bytes(number): key[1:] for key, number in self._rows("outbox_queue", b"n")}

    def outbox(self) -> Iterator[tuple[dict[str, Any], Entry | None, bytes]]:
        """Yield the fields, the body and the receiver's response of each outbox message.

        The fields are named as in storage.outbox.rows.MessageRow.
        """
        for key, raw in self._rows("outbox"):
            number = int.from_bytes(key)
            packed = self._record(raw, number, f"message {number} of the outbox")
            fields, destination = self.OUTBOX.read(packed)
            body, said = None, b""
            if fields["has_body"]:
                body, *notes = self._block(0, self._get("outbox_body", key)).entries
                said = notes[0].payload if notes else b""
                fields.setdefault("body_bytes", body.size)
            yield {"id": number, "destination": destination, **fields}, body, said

    def audit(self) -> Iterator[AuditRecord]:
        """Return the audit records of the outbox."""
        for key, raw in self._rows("audit"):
            number = int.from_bytes(key)
            packed = self._record(raw, number, f"audit record {number}")
            at_ms, message_id, new_id, queue_bytes = _AUDIT.unpack_from(packed)
            names = packed[_AUDIT.size :]
            queue, actor = names[:queue_bytes], names[queue_bytes:]
            yield AuditRecord(number, at_ms, actor, queue, message_id, new_id)
