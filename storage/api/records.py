"""The values that the store accepts and returns: consumers, subscriptions, deliveries, wills and
losses."""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum
from typing import Final, NamedTuple

from storage.api.entry import RETAINED, Entry
from storage.api.losses import LossKind
from storage.api.notices import NO_NOTICE, Notice

INCARNATION_BYTES: Final = 16
"""An incarnation is 16 random bytes, generated for each new owner of a consumer."""

NAME_BYTES_MAX: Final = 65_535
"""Longest client id, topic, filter or user name: a UTF-8 string has a 16-bit length [1.5.3]."""

BLOCK_ENTRIES_MAX: Final = 512
BLOCK_BYTES_MAX: Final = 262_144
"""A block is one row of history. It has up to 512 entries or 256 KiB; a larger entry has a block of
its own."""

CLAIM_DELIVERIES_MAX: Final = 256
"""The most deliveries in one claim, so that rewriting a claim costs only about 3 KiB."""


UNCLAIMED: Final = b"\x00"
"""The user of a record that no client has connected to yet, as after amqtt's ``add_subscription``.
The first user to connect becomes the owner. No MQTT user name contains NUL [MQTT-1.5.3-2]."""


class ConsumerKind(Enum):
    """The kinds of consumer. Each value is the prefix of the names under which such consumers are
    stored.

    No client can use these names, because a client id cannot contain NUL [MQTT-1.5.3-2].
    """

    SESSION = b""
    """The session of a client, a handler or an inline subscription, under its client id."""
    GROUP = b"\x00share/"
    """A shared subscription. The rest of the name is random. The shared filter is stored as a QoS 0
    subscription."""
    SINK = b"\x00sink/"
    """A webhook or a one-way bridge, under its configured name."""
    BRIDGE = b"\x00bridge/"
    """The session of a two-way bridge, under its configured name."""
    DROPPED = b"\x00dropped/"
    """A backlog that was given up, until its receipts are published (storage.api.reports)."""
    INTERNAL = b"\x00"
    """A record that holds filters for the broker, such as those of ``history_filters``."""

    @classmethod
    def of(cls, client_id: bytes) -> ConsumerKind:
        """Return the kind of the consumer with this name."""
        if not client_id.startswith(b"\x00"):
            return cls.SESSION
        return next(kind for kind in cls if kind.value and client_id.startswith(kind.value))

    @property
    def skips(self) -> bool:
        """Whether a limit makes the consumer skip its oldest messages, because no client could be
        told of a reset."""
        return self in {ConsumerKind.GROUP, ConsumerKind.SINK, ConsumerKind.BRIDGE}


def is_client_or_handler(client_id: bytes) -> bool:
    """Return whether a consumer is the session of a client, a handler or an inline subscription.

    The other consumers are bridges, groups, sinks and the broker's own records.
    """
    return ConsumerKind.of(client_id) is ConsumerKind.SESSION


GROUP: Final = ConsumerKind.GROUP.value
SINK_PREFIX: Final = ConsumerKind.SINK.value

NO_LOCAL: Final = 0x04
"""Bit in Subscription.options: the client does not get its own messages [MQTT5-3.8.3-3]."""
OWN_ONLY: Final = 0x80
"""Bit in Subscription.options of a dropped backlog: its subscriber has given up only its own
messages."""

HISTORY_CLIENT_ID: Final = b"\x00history"
"""The consumer behind ``history_filters``. It stands for readers that keep their own positions."""

UNRECORDED: Final = 0xFFFF_FFFF_FFFF_FFFF
"""The ``Claim.member`` of a group member that has no stored session, and so cannot resume."""

DUE_AT_START: Final = 1
"""A ``Will.due_ms`` that is a marker and not a time. See ``WillHeader.is_due_at_start``."""


# ---------------------------------------------------------------------------------- values


@dataclass(frozen=True, slots=True)
class Position:
    """A place in the history from which a reader can resume.

    Every matching message up to ``offset`` was delivered, or is recorded as in flight.

    generation: the id of the store that assigned the offset, as 32 hex digits.
    offset: the number of a message in the history. 0 means before the first message.
    """

    generation: str
    offset: int

    def __post_init__(self) -> None:
        if self.offset < 0:
            raise ValueError(f"a position counts entries from 0, not {self.offset}")


SENT: Final = 0
"""Delivery.state: the client may have received the PUBLISH."""
RECEIVED: Final = 1
"""Delivery.state, QoS 2: the client has sent PUBREC, so the PUBLISH is not sent again."""
OWN_COPY: Final = 0x80
"""Bit in Delivery.state: the consumer has its own copy of the message, outside the history, and
``offset`` is the copy's number. Copies are made of retained messages, reissued dead letters,
messages that a plugin sends to one session, and a group's unstored messages (GROUP_COPY)."""
UNSENT: Final = 0x20
"""Bit in Delivery.state, with OWN_COPY: the message was never sent."""
AT_MOST_ONCE: Final = 0x10
"""Bit in Delivery.state: the subscription has QoS 0. Sending the message settles the delivery."""
GROUP_COPY: Final = 0x08
"""Bit in Delivery.state, with OWN_COPY: a group had the message in memory only."""


class Delivery(NamedTuple):
    """A message in flight to a consumer.

    offset: the offset of the entry; with OWN_COPY, the number of the copy.
    packet_id: 1 to 65535, unique among the deliveries of a consumer; in a group, among those of one
        member. 0 means that the member has no record.
    qos: 1 or 2.
    state: SENT or RECEIVED, and the bits OWN_COPY, GROUP_COPY, UNSENT and AT_MOST_ONCE.
    attempts: how many connections ended while this was their first unacknowledged delivery. In a
        group, how many members left without acknowledging it. At most 255.
    """

    offset: int
    packet_id: int
    qos: int
    state: int = SENT
    attempts: int = 0


class Claim(NamedTuple):
    """Up to CLAIM_DELIVERIES_MAX deliveries that were stored together, in the order of sending.

    number: 1, 2, 3, ... for each consumer, never used again.
    deliveries: the deliveries that are not settled yet.
    member: in a group, the consumer id of the assigned member, or UNRECORDED. Otherwise 0.
    """

    number: int
    deliveries: tuple[Delivery, ...]
    member: int = 0

    def unacknowledged(self) -> list[int]:
        """Return the offsets of the entries that the client has not answered with PUBREC."""
        return [
            offset
            for offset, _, _, state, _ in self.deliveries
            if not state & (OWN_COPY | RECEIVED)
        ]


class RetainedDue(NamedTuple):
    """The retained messages that a new subscription has not received yet, in the order of topics.

    behind: the head at the SUBSCRIBE. The retained messages are sent between that entry and the
        next.
    through: the number of the newest retained message at that time. Later messages are in the
        history.
    after: the topic of the last retained message that was claimed, or empty at the start.
    """

    behind: int
    through: int
    after: bytes = b""


class Subscription(NamedTuple):
    """One topic filter of a consumer.

    filter: the filter, as UTF-8.
    qos: the granted QoS.
    options: MQTT 5 subscription options byte without the QoS bits; 0 with 3.1.1.
    identifier: the MQTT 5 Subscription Identifier, or 0.
    from_offset: the head at the first SUBSCRIBE. Only later entries are delivered.
    retained: the retained messages that are still to be sent, or None.
    denied_ms: since when the ACL has denied the subscription, or 0. A denied subscription needs all
        its entries above ``from_offset``, wherever the cursor is.
    subscribed_at: the original ``from_offset``, if that was raised.
    downgraded_at: the head when the client subscribed again with QoS 0, or None. The broker sends
        later entries with QoS 0, and ``qos`` is unchanged until the backlog is sent.
    own_after: the head when No Local was switched off. No Local still applies up to that offset.
    A shared filter ($share/...) makes the consumer a member of a group. The group is a consumer,
    too, and needs the matching entries.
    """

    filter: bytes
    qos: int
    from_offset: int
    options: int = 0
    identifier: int = 0
    retained: RetainedDue | None = None
    denied_ms: int = 0
    subscribed_at: int | None = None
    downgraded_at: int | None = None
    own_after: int = 0

    def leaves_out_own(self, offset: int) -> bool:
        """Return whether No Local holds for the entry at an offset."""
        return bool(self.options & NO_LOCAL) or offset <= self.own_after

    def qos_at(self, offset: int) -> int:
        """Return the highest QoS with which the entry at an offset is delivered."""
        return self.qos if self.downgraded_at is None or offset <= self.downgraded_at else 0

    @property
    def granted_qos(self) -> int:
        """The QoS that the client has last asked for."""
        return self.qos if self.downgraded_at is None else 0


class DroppedBacklog(NamedTuple):
    """A backlog that its subscriber has given up, and whose receipts are not all published.

    subscriber: the client id, or the shared subscription of a group.
    reason: the reason in the receipts.
    through: the last offset that the subscriber was owed. None until ``CloseBacklog`` sets it.
    """

    subscriber: bytes
    reason: str
    through: int | None

    def last_offset(self, head: int) -> int:
        """Return where the backlog ends. An open backlog reaches the head of the history."""
        return head if self.through is None else self.through


@dataclass(slots=True)
class Consumer:
    """The record of one consumer, as stored.

    id: 1, 2, 3, ..., never used again.
    user: the user that the record belongs to; b"" means anonymous.
    generation: the generation that the cursor belongs to.
    cursor: every matching entry up to here is settled or in a claim.
    next_claim: the number of the next claim.
    next_copy: the number of the next retained copy.
    next_packet_id: where the search for a free packet id begins.
    expiry_s: how long the record is kept while offline, or None if it never expires.
    detached_ms: when the consumer went offline, or 0 while it is online.
    qos0_after: messages with QoS 0 up to this offset are not delivered, even above the cursor:
        a limit has dropped them, or an earlier release has sent them.
    version: MQTT protocol level of the last CONNECT (3, 4, 5).
    login: the unverified user name in the last CONNECT of an anonymous client.
    notice: what CONNACK has to report to the client.
    dropped: set only in a consumer of the kind DROPPED, and in a bridge's parked outbound record.
    asked_expiry_s: the interval that an MQTT 5 client asked for, if it was granted less. Else 0.
    expiry_from_ms: ``expiry_s`` does not count before this time (``storage.api.expiry``).
    """

    id: int
    client_id: bytes
    user: bytes
    incarnation: bytes
    generation: str
    cursor: int
    next_claim: int = 1
    next_copy: int = 1
    next_packet_id: int = 1
    expiry_s: int | None = None
    detached_ms: int = 0
    created_ms: int = 0
    version: int = 4
    qos0_after: int = 0
    login: bytes = b""
    notice: Notice = NO_NOTICE
    dropped: DroppedBacklog | None = None
    asked_expiry_s: int = 0
    expiry_from_ms: int = 0

    @property
    def deadline_ms(self) -> int | None:
        """When the consumer expires; None while it is online, or if it never expires."""
        return expiry_deadline_ms(self.detached_ms, self.expiry_from_ms, self.expiry_s)


def expiry_deadline_ms(detached_ms: int, expiry_from_ms: int, expiry_s: int | None) -> int | None:
    """Return the ``Consumer.deadline_ms`` of a record with these fields."""
    if detached_ms == 0 or expiry_s is None:
        return None
    return max(detached_ms, expiry_from_ms) + expiry_s * 1000


def may_own(owner: bytes, login: bytes, user: bytes) -> bool:
    """Return whether ``user`` may acquire a record with this ``Consumer.user`` and ``login``."""
    return owner in (user, UNCLAIMED) or (
        owner == b"" and user != UNCLAIMED and login in (b"", user)
    )


class WillHeader(NamedTuple):
    """A stored will without its message. See Will.

    message_bytes: the size of the message.
    retain: whether the message has the RETAIN flag.
    topic_hash: equal for wills with the same topic. Valid only in this process.
    digest: equal for wills with the same user, topic and payload. Valid only in this process.
    """

    client_id: bytes
    incarnation: bytes
    user: bytes
    delay_s: int
    due_ms: int
    number: int
    message_bytes: int
    retain: bool
    topic_hash: int
    digest: int

    @property
    def is_due_at_start(self) -> bool:
        """Whether the session was deleted while the broker was stopped.

        The next start publishes such a will without waiting for the client to return.
        """
        return self.due_ms == DUE_AT_START


@dataclass(frozen=True, slots=True)
class Will:
    """A will message under (client id, incarnation) [MQTT-3.1.2-8].

    user: the user whose permission the topic needs.
    message: the message. Its offset is 0, and its ``expires_ms`` counts from its publication.
    delay_s: the MQTT 5 Will Delay Interval.
    due_ms: when to publish the will, or DUE_AT_START, or 0 if its connection has not ended.
    number: a later will of the same client has a higher number.
    """

    client_id: bytes
    incarnation: bytes
    user: bytes
    message: Entry
    delay_s: int = 0
    due_ms: int = 0
    number: int = 0

    @property
    def header(self) -> WillHeader:
        """The will without its message."""
        message = self.message
        return WillHeader(
            self.client_id,
            self.incarnation,
            self.user,
            self.delay_s,
            self.due_ms,
            self.number,
            message.size,
            bool(message.flags & RETAINED),
            hash(message.topic),
            hash((self.user, message.topic, message.payload)),
        )


@dataclass(slots=True)
class LogState:
    """The identity of the database and the state of its history, as one transaction saw them.

    head: the last offset.
    floor: every entry up to here is deleted; later ones may be, too.
    bytes: the size of the history on disk.
    messages: how many entries the history has.
    forced: the highest offset that was deleted regardless of whether a consumer needed it.
    """

    db_id: str
    generation: str
    boot: int
    head: int
    floor: int
    bytes: int = 0
    messages: int = 0
    forced: int = 0


class Loss(NamedTuple):
    """The highest deleted entry that a consumer would have received."""

    topic: bytes
    pruned_through: int


class ConsumerBacklog(NamedTuple):
    """What a consumer is still owed. ``storage.engine.consumers.backlogs`` has the definition.

    messages: how many messages, those with QoS 0 included.
    bytes: the size of these messages in the history, without their topics.
    qos0_messages: how many of the messages have QoS 0.
    qos0_bytes: the size of the QoS 0 messages.
    oldest: the offset of the first message, or 0 if the backlog is empty.
    """

    messages: int = 0
    bytes: int = 0
    qos0_messages: int = 0
    qos0_bytes: int = 0
    oldest: int = 0


class CountedBacklog(NamedTuple):
    """A backlog and its consumer.

    deadline_ms: when the consumer expires; 0 means that it does not.
    """

    client_id: bytes
    consumer_id: int
    owed: ConsumerBacklog
    deadline_ms: int = 0

    @property
    def kind(self) -> ConsumerKind:
        return ConsumerKind.of(self.client_id)


class BacklogOrder(Enum):
    """Which backlogs come first: the largest, the oldest, or those whose consumers expire next."""

    MESSAGES = "messages"
    BYTES = "bytes"
    AGE = "age"
    EXPIRY = "expiry"


class Cause(NamedTuple):
    """Why a session is deleted. LostBacklog explains the fields that it shares.

    offsets: ``position`` and ``through`` for the client's notice, or None to use the lost backlog's
        range.
    """

    kind: LossKind
    code: int
    reason: str
    at_ms: int
    publishers: tuple[tuple[bytes, int, int], ...] = ()
    offsets: tuple[int, int] | None = None


class Headroom(NamedTuple):
    """Lower bounds for the defaults of these limits, in a store from a release that did not have
    the limits."""

    max_held_messages: int = 0
    max_held_bytes: int = 0
    max_dead_letters: int = 0
    max_dead_bytes: int = 0


LOSSES_MAX: Final = 10_000
"""How many lost backlogs the store keeps. Requested losses and other losses each have this
limit."""
EXTENDED_MAX: Final = 256
"""How many of the newest unrequested losses are searched for a loss that a new loss continues."""
LOST_IN_FLIGHT_MAX: Final = 128
_REQUESTED_KINDS: Final = frozenset({LossKind.FORGOTTEN, LossKind.DROPPED})


class LostBacklog(NamedTuple):
    """Messages that a consumer will never receive.

    code: 409, 410 or 0.
    reason: a ``LossReason``, or another stable name, such as that of a limit.
    after: the loss begins above this offset.
    through: the loss ends with this offset.
    messages: how many messages were lost; 0 means none, or that it is not known.
    filters: (filter, from_offset) each. The store keeps the first 100, within 4 KiB. A deleted
        group also has its shared subscription here, because its ``client_id`` is random.
    publishers: (client id, messages, bytes) of those that had published most before the loss.
    taken_through: up to this offset, only the messages in ``in_flight`` are lost. The others were
        settled.
    in_flight: the offsets of the first LOST_IN_FLIGHT_MAX unacknowledged deliveries.
    """

    client_id: bytes
    at_ms: int
    kind: LossKind
    code: int
    reason: str
    after: int
    through: int
    messages: int = 0
    filters: tuple[tuple[bytes, int], ...] = ()
    publishers: tuple[tuple[bytes, int, int], ...] = ()
    taken_through: int = 0
    in_flight: tuple[int, ...] = ()

    def with_taken(
        self, cursor: int, unacknowledged: Iterable[int], subs: Iterable[Subscription]
    ) -> LostBacklog:
        """Return a copy with ``taken_through`` and ``in_flight`` set from a consumer's progress."""
        if self.after >= cursor:
            return self
        in_flight = sorted(unacknowledged)
        through = min([cursor, *in_flight[LOST_IN_FLIGHT_MAX - 1 :]])
        through = min([through, *(sub.from_offset for sub in subs if sub.denied_ms)])
        taken = tuple(offset for offset in in_flight if offset <= through)
        return self._replace(taken_through=through, in_flight=taken)

    def had_ended(self, offset: int) -> bool:
        """Return whether a message above ``after`` was settled before the loss, and so was not
        lost."""
        return self.after < offset <= self.taken_through and offset not in self.in_flight

    def continues(self, earlier: LostBacklog) -> bool:
        """Return whether the same limit has deleted more since ``earlier``, while the consumer has
        not advanced."""
        is_alike = (self.client_id, self.reason) == (earlier.client_id, earlier.reason)
        return is_alike and self.after == earlier.after and earlier.kind == LossKind.SKIPPED

    def plus(self, later: LostBacklog) -> LostBacklog:
        """Return this loss merged with a later loss that continues it."""
        return self._replace(through=later.through, messages=self.messages + later.messages)

    @property
    def is_requested(self) -> bool:
        """Whether the loss follows from what a client or an operator asked for, such as a clean
        start, a session in memory or an ACL rule. Such a loss can be routine."""
        return self.kind in _REQUESTED_KINDS
