"""The layout of messages, queues and audit records in the store. All numbers are big-endian.

    OUTBOX        u8 state, failure, flags; u16 attempts, attempts_max;
                  u64 queue, created_ms, due_ms, until_ms, ended_ms, expires_ms, offset, claim,
                  reissue_of, reissued_as, body_bytes; 16s key, supersede key; tail; u32 crc
                  flags: 1 = the body is stored, 2 = the row has details (since format 17)
                  tail: the destination; with details, [destination, details] in MessagePack
    OUTBOX_BODY   a message (storage.rows.blocks), with what its receiver answered
    OUTBOX_QUEUE  at b"q", number: u64 messages in each of the seven states, dead_bytes; name;
                  u32 crc
                  at b"n", name: u64 number
    AUDIT         u64 at_ms, message id, new id; u8 queue_bytes; queue; actor; u32 crc

Each crc covers the preceding bytes, and the number in the key. A message's row contains no payload,
topic or unhashed key, so the row can stay when the body is erased.
"""

from dataclasses import dataclass, field
from operator import attrgetter
from struct import Struct
from typing import Final, NamedTuple

import msgspec

from storage.api.entry import Entry
from storage.api.errors import MessageDamaged
from storage.api.outbox import LIVE, AuditRecord, Backlog, FailedAttempt, Failure, Message, State
from storage.rows.checksum import checked, with_crc
from storage.rows.kv import U64, Rows, Space
from storage.rows.meta import MetaDamaged

_ROW: Final = Struct(">BBBHH11Q16s16s")
_QUEUE: Final = Struct(">8Q")
_AUDIT: Final = Struct(">QQQB")
_DUE: Final = Struct(">QQQ")
_ENDED: Final = Struct(">QBQQ")
_HAS_BODY: Final = 1
_HAS_DETAILS: Final = 2

NO_KEY: Final = bytes(16)
"""The hash value that means that a message has no such key."""

NAME_PREFIX: Final = b"n"
COUNTS_PREFIX: Final = b"q"
"""The key prefixes in Space.OUTBOX_QUEUE."""


class MessageDetails(NamedTuple):
    """The last fields of ``Message``, which only live messages and dead letters store."""

    failed_attempts: tuple[FailedAttempt, ...] = ()
    generation: str = ""
    first_id: int = 0
    superseded_by: int = 0


NO_DETAILS: Final = MessageDetails()
_decode_tail: Final = msgspec.msgpack.Decoder(tuple[bytes, MessageDetails]).decode


class MessageRow(NamedTuple):
    """A message as the operations change it. Most fields are those of ``Message``.

    queue: the number of the queue.
    has_body: 1 if the body is stored, else 0.
    body_bytes: the size that the body had when the message was new.
    key: the hash of the idempotency key, or NO_KEY.
    supersede: the hash of the supersede key, or NO_KEY.
    details: None if the message has ended for good, or has not changed since format 16.
    """

    id: int
    state: State = State.WAITING
    failure: Failure = Failure.NONE
    has_body: int = 0
    attempts: int = 0
    attempts_max: int = 0
    queue: int = 0
    created_ms: int = 0
    due_ms: int = 0
    until_ms: int = 0
    ended_ms: int = 0
    expires_ms: int = 0
    offset: int = 0
    claim: int = 0
    reissue_of: int = 0
    reissued_as: int = 0
    body_bytes: int = 0
    key: bytes = NO_KEY
    supersede: bytes = NO_KEY
    destination: bytes = b""
    details: MessageDetails | None = None

    def pack(self) -> bytes:
        """Return the row."""
        flags, tail = self.has_body, self.destination
        if self.details is not None:
            flags, tail = flags | _HAS_DETAILS, msgspec.msgpack.encode((tail, self.details))
        return with_crc(_ROW.pack(self.state, self.failure, flags, *self[4:-2]) + tail, self.id)

    @classmethod
    def unpack(cls, message_id: int, raw: bytes) -> MessageRow:
        """Decode a message's row. Raises MessageDamaged."""
        packed = checked(raw, message_id, _ROW)
        if packed is None:
            raise MessageDamaged(message_id)
        state, failure, flags, *rest = _ROW.unpack_from(packed)
        enums = State(state), Failure(failure)
        tail = packed[_ROW.size :]
        try:
            destination, details = _decode_tail(tail) if flags & _HAS_DETAILS else (tail, None)
        except msgspec.DecodeError:
            raise MessageDamaged(message_id) from None
        return cls._make((message_id, *enums, flags & _HAS_BODY, *rest, destination, details))

    @property
    def first_id(self) -> int:
        """The id before any reissue. Of two messages, the older has the lower value."""
        return (self.details or NO_DETAILS).first_id or self.id

    @property
    def dead_bytes(self) -> int:
        """What the message adds to ``Backlog.dead_bytes``."""
        return self.body_bytes if self.state is State.DEAD and self.has_body else 0

    def message(self, queue: bytes, body: Entry | None, said: bytes = b"") -> Message:
        """Return the message as callers see it."""
        details = self.details or NO_DETAILS
        return Message._make(
            (self.id, queue, self.state, body, *_MESSAGE_FIELDS(self), said, *details)
        )


_MESSAGE_FIELDS: Final = attrgetter(*Message._fields[4 : Message._fields.index("said")])
"""Fields that a Message has under the same names."""


def indexes(row: MessageRow) -> Rows:
    """Return the rows by which a message is found."""
    packed_id, packed_queue = U64.pack(row.id), U64.pack(row.queue)
    found: Rows = {}
    if row.state is State.WAITING:
        found[Space.OUTBOX_DUE, _DUE.pack(row.queue, row.due_ms, row.id)] = b""
    elif row.state is State.CLAIMED:
        found[Space.OUTBOX_LEASE, U64.pack(row.until_ms) + packed_id] = b""
    else:
        key = _ENDED.pack(row.queue, row.state is State.DEAD, row.ended_ms, row.id)
        found[Space.OUTBOX_ENDED, key] = b""
    if row.key != NO_KEY:
        found[Space.OUTBOX_KEY, packed_queue + b"i" + row.key] = packed_id
    if row.supersede != NO_KEY and row.state in LIVE:
        found[Space.OUTBOX_KEY, packed_queue + b"s" + row.supersede] = packed_id
    if row.details is None:  # format 16 did not have the indexes below
        return found
    if row.state is State.WAITING and row.expires_ms:
        found[Space.OUTBOX_EXPIRY, U64.pack(row.expires_ms) + packed_id] = b""
    if row.state is State.DEAD and row.supersede != NO_KEY and not row.details.superseded_by:
        found[Space.OUTBOX_KEY, dead_letters_prefix(row) + packed_id] = packed_id
    return found


def dead_letters_prefix(row: MessageRow) -> bytes:
    """Return where OUTBOX_KEY lists the dead letters that have the supersede key of a message."""
    return U64.pack(row.queue) + b"d" + row.supersede


@dataclass(slots=True)
class Queue:
    """The counts of a queue.

    counts: how many messages are in each State.
    dead_bytes: as in ``Backlog``.
    """

    name: bytes
    number: int
    counts: list[int] = field(default_factory=lambda: [0] * len(State))
    dead_bytes: int = 0

    def count(self, row: MessageRow, change: int) -> None:
        """Add a message to the counts (``change`` is 1), or take it out (-1)."""
        self.counts[row.state] += change
        self.dead_bytes += change * row.dead_bytes

    def pack(self) -> bytes:
        """Return the row."""
        return with_crc(_QUEUE.pack(*self.counts, self.dead_bytes) + self.name, self.number)

    @classmethod
    def unpack(cls, number: int, raw: bytes) -> Queue:
        """Decode a queue's row. Raises MetaDamaged."""
        packed = checked(raw, number, _QUEUE)
        if packed is None:
            raise MetaDamaged(f"the counters of queue {number} of its outbox are damaged")
        *counts, dead_bytes = _QUEUE.unpack_from(packed)
        return cls(packed[_QUEUE.size :], number, counts, dead_bytes)

    def backlog(self, oldest_due_ms: int) -> Backlog:
        """Return the counts as callers see them."""
        return Backlog._make((self.name, *self.counts, oldest_due_ms, self.dead_bytes))


def encode_audit(record: AuditRecord) -> bytes:
    """Return the row of an audit record. Its number is the key."""
    head = _AUDIT.pack(record.at_ms, record.message_id, record.new_id, len(record.queue))
    return with_crc(head + record.queue + record.actor, record.number)


def decode_audit(number: int, raw: bytes) -> AuditRecord | None:
    """Decode an audit record. Return None if the row is damaged."""
    packed = checked(raw, number, _AUDIT)
    if packed is None:
        return None
    at_ms, message_id, new_id, queue_bytes = _AUDIT.unpack_from(packed)
    actor_at = _AUDIT.size + queue_bytes
    queue, actor = packed[_AUDIT.size : actor_at], packed[actor_at:]
    return AuditRecord(number, at_ms, actor, queue, message_id, new_id)
