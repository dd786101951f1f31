"""A batch as a record of the log, and back.

    u8   FORMAT
    u8   flags: 1 = the batch continues in the next record, 2 = it is encrypted, 4 = rule 6
    16s  digest of the record before
    8s   mark of the node that wrote it, a new one for each of its runs
    16s  digest of everything else in this record (the first ones of SHA-256)
    u16  format of the store, which is the layout of the blocks and the meaning of the operations.
         Records of FORMAT 1 lack it, and are of store format 12
    ...  its fragment of the batch: in MessagePack, [stored_ms, blocks, [[kind, fields], ..]], and
         that compressed (LZ4), because many messages of one device are much alike

A batch is encrypted as a whole, if the store is: then its fragments are those of

    u8   length of the id of the key
    ...  id of the key
    ...  the batch, encrypted as a row is (storage.encryption.cipher); the number of the key is 0

Rule 1. A batch that does not fit in one record goes into several. It counts when the last one is
        there; if another node writes before that, it never happened.
Rule 2. The digests make a chain: a replica that has record n, and finds another digest in record
        n + 1, is no replica of this log.
Rule 3. Nodes of the version before have written records, and are still there during an upgrade.
        Numbers of kinds are never given again; a new field has a default, and stands behind the
        others in what has no names (Entry, Claim, ...). What is new is refused by who does not know
        it.
Rule 4. The owner has made the blocks of history, and every replica stores the same bytes.
Rule 5. An encrypted batch is bound to the digest of the record before: in another place it cannot
        be decrypted. A node with keys takes plain batches, too: they may be older than its keys.
Rule 6. Replicas that were upgraded at different records have the same messages in different rows.
        So the first takeover in a new store format is marked, and the others fetch a snapshot.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import MISSING, fields
from functools import lru_cache
from hashlib import sha256
from struct import Struct
from typing import Any, Final, NamedTuple, get_args, get_type_hints

import msgspec
from cryptography.exceptions import InvalidTag

from storage import api
from storage.api import Batch, Op, outbox
from storage.api.errors import SealKeyMissing, SealKeyWrong
from storage.encryption.cipher import Xaes
from storage.encryption.keys import Key, Keyring
from storage.log.retired import LAST_WITH_QOS0_POSITION, take_qos0_position, upgrade_notice
from storage.rows import meta

FORMAT: Final = 2
"""Every format begins with the same fields, up to the record's own digest."""

_HEAD: Final = Struct(">BB16s8s")
_DIGEST_BYTES: Final = 16
_CONTINUES: Final = 1
_ENCRYPTED: Final = 2
_UPGRADES: Final = 4
_STORE_FORMAT_OF_1: Final = 12
_LOG: Final = "the log of the cluster"
HEAD_BYTES: Final = _HEAD.size + _DIGEST_BYTES
_FRAGMENT_AT: Final = HEAD_BYTES + 2

NUMBERED: Final = (
    "TakeOver",
    "Acquire",
    "Advance",
    "Subscribe",
    "Unsubscribe",
    "Bind",
    "Detach",
    "Discard",
    "Expire",
    "Retain",
    "StoreWill",
    "DelayWill",
    "DropWill",
    "Prune",
    "Erase",
    "Enqueue",
    "ClaimNext",
    "Extend",
    "Settle",
    "Release",
    "Reap",
    "Reissue",
    "Purge",
    "Trim",
    "Drop",
    "RecordLoss",
    "Assign",
    "DropQos0",
    "SaveTimeline",
    "EndStale",
    "Notify",
    "PutState",
    "DropState",
    "PassQos0",
    "CloseBacklog",
    "MoveCursors",
    "ChangeExpiry",
    "ExpireWaiting",
)
"""The place of an operation is its number in a record. One that is retired keeps its place."""
KINDS: Final[tuple[type, ...]] = get_args(Op)


class Head(NamedTuple):
    """What a record says of itself.

    format: the format of the record.
    continues: the batch continues in the next record (rule 1).
    before: the digest of the record before this one.
    mark: the mark of the node that wrote the record.
    store_format: the format of that node's store.
    upgrades: the record is the first takeover in a new store format (rule 6).
    """

    format: int
    continues: bool
    before: bytes
    mark: bytes
    store_format: int
    upgrades: bool


class _Kind:
    """How one kind of operation is written and read: its fields by name, without defaults."""

    def __init__(self, number: int, kind: type) -> None:
        hints = get_type_hints(kind, localns={**vars(api), **vars(outbox), "Sequence": Sequence})
        about: list[Any] = [
            (one.name, hints[one.name], *(() if one.default is MISSING else (one.default,)))
            for one in fields(kind)
        ]
        self.number = number
        self._kind = kind
        self._names = tuple(hints)
        self._layout = msgspec.defstruct(
            kind.__name__, about, omit_defaults=True, forbid_unknown_fields=True
        )
        self._read = msgspec.msgpack.Decoder(self._layout).decode

    def written(self, op: Op) -> msgspec.Struct:
        """What stands for an operation."""
        return self._layout(*[getattr(op, name) for name in self._names])

    def read(self, raw: msgspec.Raw) -> Any:
        """The operation. Raises msgspec.DecodeError."""
        found = self._read(raw)
        return self._kind(*[getattr(found, name) for name in self._names])


_OF: Final = {kind: _Kind(NUMBERED.index(kind.__name__), kind) for kind in KINDS}
_KINDS: Final = {kind.number: kind for kind in _OF.values()}

_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(
    tuple[int, list[bytes], list[tuple[int, msgspec.Raw]]]
).decode


def _digest(head: bytes, fragment: bytes) -> bytes:
    digest = sha256(head)
    digest.update(fragment)
    return digest.digest()[:_DIGEST_BYTES]


def digest(record: bytes) -> bytes:
    """What the next record states of this one."""
    return record[_HEAD.size : HEAD_BYTES]


class RecordCipher:
    """Encrypts batches with the first key of a ring, and decrypts those of other nodes."""

    def __init__(self, keyring: Keyring) -> None:
        self._keyring = keyring
        self._ciphers: dict[str, Xaes] = {}
        self._last = b"", b"", b""

    def encrypt(self, body: bytes, bound: bytes) -> bytes:
        """A batch that is tried again is the same record again, since the log may have it."""
        if self._last[:2] != (body, bound):
            key = self._keyring.current
            key_id = key.id.encode("ascii")
            encrypted = b"".join(
                (bytes((len(key_id),)), key_id, self._cipher(key).encrypt(body, bound))
            )
            self._last = body, bound, encrypted
        return self._last[2]

    def decrypt(self, encrypted: bytes, bound: bytes) -> bytes:
        """Raises SealKeyMissing, SealKeyWrong."""
        key_id, value = _split(encrypted)
        key = self._keyring.get(key_id)
        if key is None:
            raise _missing(
                key_id, "add it to the keys of this node, then run `amqtt-durable rekey`"
            )
        try:
            return self._cipher(key).decrypt(value, bound)
        except InvalidTag:
            raise SealKeyWrong(_LOG, "other nodes have another key of this id", key_id) from None

    def _cipher(self, key: Key) -> Xaes:
        if key.id not in self._ciphers:
            self._ciphers[key.id] = Xaes(key, 0)
        return self._ciphers[key.id]


cipher_of: Final = lru_cache(maxsize=4)(RecordCipher)
"""The ciphers of a ring are made once."""


def _split(encrypted: bytes) -> tuple[str, bytes]:
    """Id of the key, and the encrypted value."""
    end = 1 + encrypted[0]
    return encrypted[1:end].decode("ascii", "replace"), encrypted[end:]


def _missing(key_id: str, reason: str) -> SealKeyMissing:
    return SealKeyMissing(_LOG, reason, key_id)


def pack(
    batch: Batch,
    before: bytes,
    mark: bytes,
    bytes_max: int,
    keyring: Keyring | None = None,
    *,
    upgrades: bool = False,
) -> Iterator[bytes]:
    """Yield the records of a batch that was applied, in their order.

    before: the digest of the last record of the log.
    mark: the mark of this node.
    bytes_max: the largest size of a record.
    keyring: if there is one, its current key encrypts the batch.
    upgrades: mark the records as rule 6 says.
    """
    import lz4.block  # noqa: PLC0415 - of the extra `cluster`; all commands import this module

    ops = [((kind := _OF[type(op)]).number, kind.written(op)) for op in batch.ops]
    body: bytes = lz4.block.compress(_encode((batch.stored_ms, batch.blocks, ops)))
    flags = _UPGRADES if upgrades else 0
    if keyring is not None:
        body, flags = cipher_of(keyring).encrypt(body, before), flags | _ENCRYPTED
    capacity = bytes_max - _FRAGMENT_AT
    for begin in range(0, len(body), capacity):
        end = begin + capacity
        head = _HEAD.pack(FORMAT, flags | (end < len(body)), before, mark)
        fragment = meta.FORMAT.to_bytes(2, "big") + body[begin:end]
        before = _digest(head, fragment)
        yield b"".join((head, before, fragment))


def _store_format(record: bytes) -> int:
    if record[0] == 1:
        return _STORE_FORMAT_OF_1
    return int.from_bytes(record[HEAD_BYTES:_FRAGMENT_AT], "big")


def read_head(record: bytes) -> Head:
    """Raises ValueError when it is no record, or is damaged."""
    if digest(record) != _digest(record[: _HEAD.size], record[HEAD_BYTES:]):
        raise ValueError("it is damaged")
    number, flags, before, mark = _HEAD.unpack_from(record)
    store_format = _store_format(record)
    return Head(
        number, bool(flags & _CONTINUES), before, mark, store_format, bool(flags & _UPGRADES)
    )


def unpack(fragments: Sequence[bytes], keyring: Keyring | None = None) -> Batch:
    """Return the batch that these records make up.

    Raises ValueError if a newer version wrote them, SealKeyMissing, SealKeyWrong.
    """
    number, flags, before, _ = _HEAD.unpack_from(fragments[0])
    begin = HEAD_BYTES if number == 1 else _FRAGMENT_AT
    body = b"".join(fragment[begin:] for fragment in fragments)
    if flags & _ENCRYPTED:
        if keyring is None:
            raise _missing(_split(body)[0], "name the keys with seal_key_file or seal_key_env")
        body = cipher_of(keyring).decrypt(body, before)
    import lz4.block  # noqa: PLC0415 - as in writing

    try:
        stored_ms, blocks, ops = _decode(lz4.block.decompress(body))
        batch = Batch([], [], stored_ms, blocks)
        if _store_format(fragments[0]) <= LAST_WITH_QOS0_POSITION:
            batch.sent_qos0 = {}
            ops = list(_without_retired(ops, batch.sent_qos0))
        batch.ops = [_KINDS[number].read(raw) for number, raw in ops]
    except (lz4.block.LZ4BlockError, msgspec.DecodeError, LookupError) as error:
        raise ValueError(str(error)) from error
    return batch


def _without_retired(
    ops: list[tuple[int, msgspec.Raw]], sent_qos0: dict[bytes, int]
) -> Iterator[tuple[int, msgspec.Raw]]:
    """Yield the operations of an earlier release in today's layout, and fill in ``sent_qos0``."""
    for number, raw in ops:
        named = msgspec.msgpack.decode(raw, type=dict[str, Any])
        upgrade_notice(NUMBERED[number], named)
        if take_qos0_position(NUMBERED[number], named, sent_qos0):
            yield number, msgspec.Raw(_encode(named))
