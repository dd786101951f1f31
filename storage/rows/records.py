"""Encodes the rows of consumers, claims, subscriptions and wills. All numbers are big-endian.

    CONSUMER      16s generation, u64 expiry_s, u16 user_bytes, u16 login_bytes, u32 extras_bytes,
                  16s incarnation, u64 cursor, u64 next_claim, u64 next_copy, u16 next_packet_id,
                  u64 detached_ms, u64 created_ms, u8 version, u64 qos0_after, u32 subscriptions,
                  user, login, extras, client id
                  The extras are ``_Extras`` in MessagePack, or nothing if all have their defaults.
    CLAIM         u64 member; for each delivery u64 offset, u16 packet id, u8 qos, u8 state,
                  u8 attempts
    SUBSCRIPTION  u8 qos, u8 options, u32 identifier, u64 from_offset, u64 behind (NONE = no
                  retained message is due), u64 through, u64 denied_ms, u64 subscribed_at (or NONE),
                  u64 downgraded_at (or NONE), u64 own_after, u16 topic_bytes, topic (after), filter
    WILL          u32 delay_s, u64 due_ms, u64 number, u16 client_bytes, u16 user_bytes, client id,
                  user, message (storage.rows.blocks)

Each row ends with a checksum that also covers the numbers in its key. A damaged row is refused,
because a corrupted cursor or packet id would silently lose messages.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, fields
from functools import lru_cache
from itertools import chain
from operator import attrgetter
from struct import Struct
from typing import Any, Final, NamedTuple
from zlib import crc32

import msgspec

from storage.api import (
    CLAIM_DELIVERIES_MAX,
    NO_NOTICE,
    Claim,
    Consumer,
    Delivery,
    DroppedBacklog,
    Notice,
    RetainedDue,
    Subscription,
    Will,
    expiry_deadline_ms,
)
from storage.api.errors import RecordDamaged
from storage.rows.blocks import Damage, decode_message, encode_message
from storage.rows.checksum import checked, with_crc
from storage.rows.kv import U64, U64_U64, Rows, Space
from storage.rows.names import key_of

NONE: Final = 0xFFFF_FFFF_FFFF_FFFF
"""Stands for None in a u64."""

_CONSUMER: Final = Struct(">16sQHHI16sQQQHQQBQI")
_MEMBER: Final = Struct(">Q")
_DELIVERY: Final = Struct(">QHBBB")
_SUBSCRIPTION: Final = Struct(">BBIQQQQQQQH")
_WILL: Final = Struct(">IQQHH")


class _Extras(NamedTuple):
    """The fields that few consumers have. Format 16 has only the first two."""

    notice: Notice = NO_NOTICE
    dropped: DroppedBacklog | None = None
    asked_expiry_s: int = 0
    expiry_from_ms: int = 0


_NO_EXTRAS: Final = _Extras()
_decode_extras: Final = msgspec.msgpack.Decoder(_Extras).decode


def _unpack_checked(
    layout: Struct, raw: bytes, begun: int, consumer_id: int
) -> tuple[tuple[Any, ...], bytes]:
    """Return the fields that a row begins with, and the bytes behind them. Raises RecordDamaged."""
    packed = checked(raw, begun, layout)
    if packed is None:
        raise RecordDamaged(consumer_id)
    return layout.unpack_from(packed), packed[layout.size :]


@dataclass(slots=True)
class ConsumerRow:
    """A consumer as the writer changes it; ``consumer`` is what others see of it.

    While the consumer is online, the journal has its cursor, next_claim and next_packet_id.

    subscriptions: how many the consumer has, so that a repair notices a missing row.
    """

    id: int
    client_id: bytes
    user: bytes
    generation: str
    expiry_s: int | None
    incarnation: bytes
    cursor: int
    next_claim: int = 1
    next_copy: int = 1
    next_packet_id: int = 1
    detached_ms: int = 0
    created_ms: int = 0
    version: int = 4
    qos0_after: int = 0
    subscriptions: int = 0
    login: bytes = b""
    notice: Notice = NO_NOTICE
    dropped: DroppedBacklog | None = None
    asked_expiry_s: int = 0
    expiry_from_ms: int = 0

    @property
    def consumer(self) -> Consumer:
        """A copy of the record that later changes do not affect."""
        return Consumer(*_CONSUMER_FIELDS(self))

    @property
    def deadline_ms(self) -> int | None:
        """When the consumer expires; None while it is online, or if it never does."""
        return expiry_deadline_ms(self.detached_ms, self.expiry_from_ms, self.expiry_s)

    def pack(self) -> bytes:
        """Return the row."""
        generation = bytes.fromhex(self.generation)
        expiry_s = NONE if self.expiry_s is None else self.expiry_s
        user, login = self.user, self.login
        values = self.notice, self.dropped, self.asked_expiry_s, self.expiry_from_ms
        extras = b"" if values == _NO_EXTRAS else msgspec.msgpack.encode(values)
        packed = _CONSUMER.pack(
            generation, expiry_s, len(user), len(login), len(extras), *_NUMBERS(self)
        )
        return with_crc(packed + user + login + extras + self.client_id, self.id)

    @classmethod
    def unpack(cls, consumer_id: int, raw: bytes) -> ConsumerRow:
        """Decode a record. Raises RecordDamaged."""
        head, names = _unpack_checked(_CONSUMER, raw, consumer_id, consumer_id)
        generation, expiry_s, login_at, login_bytes, extras_bytes, *numbers = head
        extras_at = login_at + login_bytes
        extras = _decode_extras(names[extras_at:][:extras_bytes]) if extras_bytes else _NO_EXTRAS
        user, client_id = names[:login_at], names[extras_at + extras_bytes :]
        numbers += names[login_at:extras_at], *extras
        expires = None if expiry_s == NONE else expiry_s
        return cls(consumer_id, client_id, user, generation.hex(), expires, *numbers)


def indexes(record: ConsumerRow, *, is_online: bool = False) -> Rows:
    """Return the lookup rows of a consumer: by client id, by presence or expiry, and by
    subscription count.

    is_online: the consumer is in the journal, and so needs no ATTACHED row.
    """
    packed_id = U64.pack(record.id)
    found: Rows = {(Space.CLIENT, key_of(record.client_id)): packed_id}
    found |= presence_rows(record, is_online=is_online)
    if record.subscriptions > 1:
        found[Space.WIDE, U64.pack(record.subscriptions) + packed_id] = b""
    return found


def presence_rows(record: ConsumerRow, *, is_online: bool = False) -> Rows:
    """Return the lookup rows that change when the consumer comes online or goes offline."""
    if record.detached_ms == 0:
        return {} if is_online else {(Space.ATTACHED, U64.pack(record.id)): b""}
    if (deadline_ms := record.deadline_ms) is None:
        return {}
    return {(Space.EXPIRY, U64_U64.pack(deadline_ms, record.id)): b""}


_CONSUMER_FIELDS: Final = attrgetter(*(field.name for field in fields(Consumer)))
_NUMBERS: Final = attrgetter(*(field.name for field in fields(ConsumerRow)[5:-5]))
"""Fields that are stored as they are, in the order of the row."""


def sound[R, T](decode: Callable[[R], T], rows: Iterable[R]) -> Iterator[T]:
    """Decode rows in their order. Damaged ones are left out; ``check`` reports them."""
    for row in rows:
        try:
            found = decode(row)
        except Damage, RecordDamaged:
            continue
        yield found


@lru_cache(maxsize=CLAIM_DELIVERIES_MAX)
def _claim(count: int) -> Struct:
    return Struct(">Q" + "QHBBB" * count)


def encode_claim(consumer_id: int, claim: Claim) -> bytes:
    """Return the row of a claim. It has CLAIM_DELIVERIES_MAX deliveries at most."""
    deliveries = claim.deliveries
    assert len(deliveries) <= CLAIM_DELIVERIES_MAX, "a claim is too large"
    packed = _claim(len(deliveries)).pack(claim.member, *chain.from_iterable(deliveries))
    return with_crc(packed, consumer_id ^ claim.number)


def decode_claim(consumer_id: int, number: int, raw: bytes) -> Claim:
    """Decode the row of a claim. Raises RecordDamaged."""
    (member,), packed = _unpack_checked(_MEMBER, raw, consumer_id ^ number, consumer_id)
    return Claim(number, tuple(map(Delivery._make, _DELIVERY.iter_unpack(packed))), member)


def encode_subscription(consumer_id: int, sub: Subscription) -> bytes:
    """Return the row of a subscription."""
    behind, through, after = sub.retained or (NONE, 0, b"")
    subscribed_at = NONE if sub.subscribed_at is None else sub.subscribed_at
    numbers = sub.qos, sub.options, sub.identifier, sub.from_offset, behind, through
    downgraded_at = NONE if sub.downgraded_at is None else sub.downgraded_at
    packed = _SUBSCRIPTION.pack(
        *numbers, sub.denied_ms, subscribed_at, downgraded_at, sub.own_after, len(after)
    )
    return with_crc(packed + after + sub.filter, consumer_id)


def decode_subscription(consumer_id: int, raw: bytes) -> Subscription:
    """Decode the row of a subscription. Raises RecordDamaged."""
    head, names = _unpack_checked(_SUBSCRIPTION, raw, consumer_id, consumer_id)
    qos, options, identifier, from_offset, behind, through, denied_ms = head[:7]
    subscribed_at, downgraded_at, own_after, topic_bytes = head[7:]
    after, topic_filter = names[:topic_bytes], names[topic_bytes:]
    due = None if behind == NONE else RetainedDue(behind, through, after)
    return Subscription(
        topic_filter,
        qos,
        from_offset,
        options,
        identifier,
        due,
        denied_ms,
        None if subscribed_at == NONE else subscribed_at,
        None if downgraded_at == NONE else downgraded_at,
        own_after,
    )


def encode_will(will: Will) -> bytes:
    """Return the row of a will. Its key is the incarnation."""
    numbers = will.delay_s, will.due_ms, will.number, len(will.client_id), len(will.user)
    names = will.client_id + will.user
    packed = _WILL.pack(*numbers) + names + encode_message(will.message)
    return with_crc(packed, crc32(will.incarnation))


def decode_will(incarnation: bytes, raw: bytes) -> Will:
    """Decode the row of a will. Raises RecordDamaged."""
    head, body = _unpack_checked(_WILL, raw, crc32(incarnation), 0)
    delay_s, due_ms, number, client_bytes, user_bytes = head
    message_at = client_bytes + user_bytes
    try:
        message = decode_message(body[message_at:])
    except Damage:
        raise RecordDamaged(0) from None
    client_id, user = body[:client_bytes], body[client_bytes:message_at]
    return Will(client_id, incarnation, user, message, delay_s, due_ms, number)
