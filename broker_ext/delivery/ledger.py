"""The deliveries of one consumer, and the changes that the store must have. Pure: no socket, no
clock, no store.

A claim is a row of deliveries that were stored together. While some of them are settled, the row is
written again; when all are, it is deleted. ``changes`` is for one write. After its commit the new
deliveries may be sent (P2), and each PUBREC may be answered with PUBREL (P5).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

from broker_ext.routing.options import PLAIN, Options
from broker_ext.wire import MalformedPacket, Property
from broker_ext.wire.properties import read_forwarded
from storage.api import (
    AT_MOST_ONCE,
    GROUP_COPY,
    RECEIVED,
    RETAINED_COPY,
    SENT,
    UNRECORDED,
    UNSENT,
    Claim,
    Delivery,
    Entry,
)
from storage.api.outbox import DeadLetter

ROW_MAX: Final = 128
"""Deliveries in a row."""
ATTEMPTS_MAX: Final = 255
"""The row has one byte for them."""

SETTLED: Final = 0x100
"""InFlightMessage.state, in memory only: the delivery has ended."""
RECEIVING: Final = 0x200
"""InFlightMessage.state, in memory only: PUBREC came and is not committed, so PUBREL must wait."""
PAST: Final = SETTLED | RECEIVED
"""States in which a delivery is not sent any more."""
_STORED: Final = RETAINED_COPY | GROUP_COPY | AT_MOST_ONCE | RECEIVED | UNSENT


class Command(NamedTuple):
    """What a receipt says of its message, and when that expires.

    offset: of the message, 0 = it is not in the history.
    origin: the client id of the publisher.
    correlation: the Correlation Data, None = the message has none.
    """

    offset: int
    topic: bytes
    origin: bytes
    correlation: bytes | None
    expires_ms: int

    @classmethod
    def of(cls, entry: Entry) -> Command:
        try:
            properties = read_forwarded(entry.properties)
        except MalformedPacket:  # a plugin has given them; the receipt is still due
            properties = None
        correlation = None if properties is None else properties.get(Property.CORRELATION_DATA)
        return cls(entry.offset, entry.topic, entry.origin, correlation, entry.expires_ms)


class DeliveryOwner(Protocol):
    """The consumer that a delivery belongs to: the ledger of a session, or a group."""

    def receive(self, inflight: InFlightMessage) -> bool: ...
    def settle(self, inflight: InFlightMessage) -> None: ...
    def add_dead_letter(self, letter: DeadLetter) -> None: ...
    def count_attempt(self, inflight: InFlightMessage) -> None: ...
    def read(self, inflights: Iterable[InFlightMessage]) -> None: ...


@dataclass(slots=True, eq=False)
class InFlightMessage:
    """One delivery: a message on its way to one client.

    owner: the consumer that stores the delivery. None = the delivery has QoS 0, or its session is
        transient.
    offset: the offset of the entry, or the number of the retained copy (state & RETAINED_COPY).
    entry: the message, until it is sent. None = the message must be read first.
    qos: the QoS with which the message is sent, unless the state has AT_MOST_ONCE.
    state: the stored flags of a ``Delivery``, and SETTLED and RECEIVING.
    options: those of the matching subscriptions. A retained copy has them in its properties.
    packet_id: 0 = the delivery has none.
    is_due: the delivery waits for no commit, so it may be sent (P2).
    dup: an earlier connection may have sent the message [MQTT-3.3.1-1]. So the client may
        acknowledge it before this connection sends it again.
    sent: this connection has sent the message, or the client has acknowledged it.
    attempts: how many connections ended while this was the first unacknowledged delivery.
    row: the claim that has the delivery. None = the delivery is not stored.
    command: what its receipt needs. None = it gets none, or has not needed that yet.
    was_returned: another member of a group may have received the message.
    """

    owner: DeliveryOwner | None
    offset: int
    entry: Entry | None
    qos: int
    state: int = SENT
    options: Options = PLAIN
    packet_id: int = 0
    is_due: bool = True
    dup: bool = False
    sent: bool = False
    attempts: int = 0
    row: ClaimRow | None = None
    command: Command | None = None
    was_returned: bool = False

    @property
    def may_be_sent(self) -> bool:
        """Whether any client may have received the message."""
        return self.sent or self.dup or self.was_returned

    @property
    def group_name(self) -> bytes:
        """The shared subscription that the delivery is of, b"" = none."""
        return b""

    def has_expired(self, now_ms: int) -> bool:
        """Whether the message is known to have expired."""
        message = self.entry or self.command
        return message is not None and 0 < message.expires_ms <= now_ms


class ClaimRow:
    """A claim: deliveries that were stored together in one row.

    number: identifies the claim among those of its consumer.
    member: see ``Claim.member``.
    inflights: the deliveries that the claim was made with.
    left: how many of them the claim still has.
    is_dirty: the next write has to rewrite or delete the row.
    """

    __slots__ = ("inflights", "is_dirty", "left", "member", "number")

    def __init__(self, number: int, member: int, inflights: Sequence[InFlightMessage]) -> None:
        self.number = number
        self.member = member
        self.inflights = inflights
        self.left = len(inflights)
        self.is_dirty = False
        for inflight in inflights:
            inflight.row = self

    def claim(self) -> Claim:
        """Return the claim as the store takes it."""
        keeps_ids = self.member != UNRECORDED
        new = tuple.__new__  # a named tuple's own __new__ is a Python function
        deliveries = []
        for f in self.inflights:
            if f.row is self:
                packet_id = f.packet_id if keeps_ids else 0
                fields = f.offset, packet_id, f.qos, f.state & _STORED, f.attempts
                deliveries.append(new(Delivery, fields))
        return new(Claim, (self.number, tuple(deliveries), self.member))


@dataclass(slots=True)
class Changes:
    """The changes for one write.

    claims: the claims to write, new and changed ones.
    rows: the new claims, whose deliveries are due after the commit.
    settled: the numbers of the claims to delete.
    ended: how many deliveries are settled, without those that were given back.
    copies: the retained copies to store, each with its number.
    dropped_copies: the numbers of the retained copies to delete.
    received: the deliveries that get their PUBREL after the commit.
    qos0: the QoS 0 deliveries that are sent after the commit.
    dead: the dead letters to store.
    """

    claims: list[Claim]
    rows: Sequence[ClaimRow] = ()
    settled: Sequence[int] = ()
    ended: int = 0
    copies: Sequence[tuple[int, Entry]] = ()
    dropped_copies: Sequence[int] = ()
    received: Sequence[InFlightMessage] = ()
    qos0: Sequence[InFlightMessage] = ()
    dead: Sequence[DeadLetter] = ()

    def __bool__(self) -> bool:
        return bool(self.claims or self.settled or self.qos0 or self.dead)


class Ledger:
    """The deliveries of one consumer.

    joined: ``join`` was called since the last write.
    claiming: the deliveries that the next write stores.
    qos0: the QoS 0 deliveries that are sent after the next write, which stores them as sent.
    unsettled: how many deliveries are stored.
    ended: see ``Changes.ended``.
    next_claim: the number of the next claim.
    next_copy: the number of the next retained copy.
    """

    __slots__ = (
        "_copies",
        "_dead",
        "_dirty",
        "_dropped_copies",
        "_receiving",
        "claiming",
        "ended",
        "joined",
        "next_claim",
        "next_copy",
        "qos0",
        "unsettled",
    )

    def __init__(self) -> None:
        self.joined = False
        self.next_claim = 1
        self.next_copy = 1
        self.unsettled = 0
        self.claiming: dict[InFlightMessage, None] = {}
        self.qos0: list[InFlightMessage] = []
        self.ended = 0
        self._dirty: list[ClaimRow] = []
        self._copies: dict[InFlightMessage, Entry] = {}
        self._dropped_copies: list[int] = []
        self._receiving: list[InFlightMessage] = []
        self._dead: list[DeadLetter] = []

    def join(self, *, lazy: bool) -> None:
        """Ask for a write.

        lazy: the write need not be soon.
        """
        del lazy
        self.joined = True

    def read(self, inflights: Iterable[InFlightMessage]) -> None:
        """Read the messages of deliveries, which are not in memory."""

    def restore(self, claim: Claim, inflights: Sequence[InFlightMessage]) -> ClaimRow:
        """Continue a claim of an earlier connection."""
        for inflight, delivery in zip(inflights, claim.deliveries, strict=True):
            inflight.packet_id = delivery.packet_id
            inflight.attempts = delivery.attempts
        self.unsettled += len(inflights)
        return ClaimRow(claim.number, claim.member, inflights)

    # ------------------------------------------------------------------------- changes

    @property
    def is_settled(self) -> bool:
        """Whether all deliveries have ended."""
        return not (self.claiming or self.unsettled)

    def claim(self, inflight: InFlightMessage) -> None:
        """Store a delivery with the next write. One that is stored already moves to a new row."""
        if not self.claiming:
            self.join(lazy=False)  # at once, even if an acknowledgement joined lazily
        self.claiming[inflight] = None
        inflight.is_due = False
        if inflight.row is not None:
            self._remove(inflight, inflight.row)

    def add_copy(self, inflight: InFlightMessage, message: Entry) -> None:
        """Store a delivery and its message, which is not in the history."""
        inflight.offset = self.next_copy
        self.next_copy += 1
        inflight.state |= RETAINED_COPY
        self._copies[inflight] = message
        self.claim(inflight)

    def add_dead_letter(self, letter: DeadLetter) -> None:
        """Store a dead letter with the next write."""
        self._dead.append(letter)
        self.join(lazy=True)

    def receive(self, inflight: InFlightMessage) -> bool:
        """Note a PUBREC. Returns whether PUBREL has to wait for a commit."""
        if inflight.row is None:
            return False
        inflight.state |= RECEIVING
        self._receiving.append(inflight)
        self.change(inflight)
        return True

    def count_attempt(self, inflight: InFlightMessage) -> None:
        """Count an attempt for the first unacknowledged delivery of a connection that has ended."""
        inflight.attempts = min(inflight.attempts + 1, ATTEMPTS_MAX)
        self.change(inflight)

    def change(self, inflight: InFlightMessage) -> None:
        """Write the new state or attempts of a delivery, if it is stored."""
        if inflight.row is not None:
            self._touch(inflight.row)

    def settle(self, inflight: InFlightMessage) -> None:
        if inflight.state & RETAINED_COPY and self._copies.pop(inflight, None) is None:
            self._dropped_copies.append(inflight.offset)
        inflight.state |= SETTLED
        self.ended += 1
        if inflight.row is None:
            self.claiming.pop(inflight, None)
        else:
            self._remove(inflight, inflight.row)

    def _remove(self, inflight: InFlightMessage, row: ClaimRow) -> None:
        inflight.row = None
        row.left -= 1
        self.unsettled -= 1
        if not row.is_dirty:
            self._touch(row)

    def _touch(self, row: ClaimRow) -> None:
        if not row.is_dirty:
            row.is_dirty = True
            self._dirty.append(row)
            if not self.joined:
                self.join(lazy=True)

    def changes(self) -> Changes:
        """Return all changes since the last call."""
        claims: list[Claim] = []
        changes = Changes(claims)
        if self.claiming:
            changes.rows = self._new_rows(list(self.claiming))
            self.claiming.clear()
            for row in changes.rows:
                self.unsettled += row.left
                claims.append(row.claim())
            if self._copies:
                changes.copies = [
                    (inflight.offset, message) for inflight, message in self._copies.items()
                ]
                self._copies = {}
        if self._dirty:
            changes.settled = settled = []
            for row in self._dirty:
                row.is_dirty = False
                if row.left:
                    claims.append(row.claim())
                else:
                    settled.append(row.number)
            self._dirty.clear()
            changes.ended, self.ended = self.ended, 0
            if self._dropped_copies or self._receiving:
                changes.dropped_copies, self._dropped_copies = self._dropped_copies, []
                changes.received, self._receiving = self._receiving, []
        if self.qos0 or self._dead:
            changes.qos0, self.qos0 = self.qos0, []
            changes.dead, self._dead = self._dead, []
        return changes

    def _new_rows(self, inflights: list[InFlightMessage], member: int = 0) -> list[ClaimRow]:
        """Make the claims for these deliveries.

        member: see ``Claim.member``.
        """
        if len(inflights) <= ROW_MAX:  # each delivery of a broadcast comes here
            self.next_claim += 1
            return [ClaimRow(self.next_claim - 1, member, inflights)]
        rows = []
        while inflights:
            rows.append(ClaimRow(self.next_claim, member, inflights[:ROW_MAX]))
            self.next_claim += 1
            del inflights[:ROW_MAX]
        return rows

    def committed(self, changes: Changes) -> None:
        """Note that these changes are committed."""
        for row in changes.rows:
            for inflight in row.inflights:
                if inflight.row is row:  # else it is settled, or waits for a later claim
                    inflight.is_due = True
        for inflight in changes.qos0:
            inflight.is_due = True
        for inflight in changes.received:
            inflight.state &= ~RECEIVING
