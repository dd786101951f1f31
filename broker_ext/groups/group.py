"""One group: its members, and the way of a delivery between them.

A group follows the history as a session does (``broker_ext.history.cursor``). ``turns`` chooses the
member for a message, ``unassigned`` has the deliveries that wait for one, and ``record`` is the
group in the store.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from functools import partial
from typing import ClassVar, Final, Protocol

from broker_ext.config.settings import Settings
from broker_ext.delivery.ledger import COPY, PAST, SETTLED, Changes, InFlightMessage
from broker_ext.groups.member import GroupDelivery, GroupRecord, Member, MemberOptions
from broker_ext.groups.turns import Turns, Unassigned
from broker_ext.history.cursor import Cursor
from broker_ext.history.losses import Losses
from broker_ext.history.reader import Reader
from broker_ext.history.record import FETCH_MAX
from broker_ext.metrics.counters import DropReason, Metrics
from broker_ext.routing.options import PLAIN, Options
from broker_ext.routing.router import Router
from storage.api import GROUP, SENT, UNRECORDED, Cause, Entry, Snapshot, Subscription, Unsubscribe
from storage.api.errors import ResumeHistoryUnavailable, StoreError
from storage.api.outbox import DeadLetter, Failure
from storage.commit.committer import Committer

log = logging.getLogger("amqtt_durable.shared")

QOS: Final = 2
"""QoS of the group's own subscription. Each member has another one."""


class AllGroups(Protocol):
    """All groups of the broker, as one of them sees them."""

    incarnation: bytes
    counts: dict[bytes, int]
    stopping: bool
    committer: Committer
    router: Router
    figures: Metrics
    settings: Settings
    losses: Losses

    def keep_for(self, consumer_id: int, flight: GroupDelivery) -> None: ...
    def reassigned(self, flight: GroupDelivery) -> None: ...
    def forget(self, group: Group) -> None: ...
    def reload(self, group: Group) -> None: ...


class Group:
    """One group.

    name: $share/GROUP/filter. filter: of the topics. members: the connected ones.
    durable: it follows the history, because a member is durable. After the last durable member has
    unsubscribed, the record stays until all deliveries are settled.
    making: locked while the record is made. awaits_history: messages that are logged meanwhile will
    be read from the history. needs_bind: its position is of another generation.
    """

    client_id: ClassVar[bytes] = GROUP
    """For No Local: no client publishes with this id."""
    keeps_qos0: ClassVar[bool] = False
    catches_up: ClassVar[bool] = False

    def __init__(self, groups: AllGroups, name: bytes, topic_filter: bytes) -> None:
        self.groups = groups
        self.router = groups.router
        self.committer = groups.committer
        self.figures = groups.figures
        self.settings = groups.settings
        self.losses = groups.losses
        self.name = name
        self.filter = topic_filter
        self.turns = Turns(by_topic=self.settings.shared_order == "topic")
        self.members = self.turns.members
        self.unassigned = Unassigned()
        self.cursor = Cursor(self, self.committer, 0)
        self.needs_bind = False
        self.is_abandoned = False
        self.durable = False
        self.awaits_history = False
        self.making = asyncio.Lock()
        self.record = GroupRecord(self.committer, self.figures, groups.incarnation)
        self.subscription = Subscription(topic_filter, QOS, 0)
        """Of the group itself. Each member has another one."""
        self._last_from_memory = -(1 << 62)

    def __repr__(self) -> str:
        return f"<group {self.name!r}>"

    @property
    def is_stopping(self) -> bool:
        return self.groups.stopping

    @property
    def wanted(self) -> int:
        """How many durable sessions are members with QoS >= 1, connected or not."""
        return self.groups.counts.get(self.name, 0)

    @property
    def lag(self) -> int:
        """Entries of the history behind the cursor, whatever their topics. 0: it is not durable."""
        return max(self.committer.head - self.cursor.at, 0) if self.durable else 0

    @property
    def under_way(self) -> int:
        """How many deliveries the connected members have."""
        return sum(f.group is self for member in self.members for f in member.flights)

    # --------------------------------------------------------------------- its record

    def own(self, snapshot: Snapshot) -> None:
        """Use this record, which was acquired."""
        self.record.own(self, snapshot.consumer)
        self.record.client_id = snapshot.consumer.client_id

    def restore(self, snapshot: Snapshot) -> None:
        """Continue from the record that the last run of the broker left."""
        record = self.record
        self.own(snapshot)
        for subscription in snapshot.subscriptions:
            if subscription.filter == self.filter:
                self.follow(snapshot.consumer.cursor, subscription)
        for claim in snapshot.claims:
            flights = [
                GroupDelivery(self, d.offset, None, d.qos, d.state) for d in claim.deliveries
            ]
            record.restore(claim, flights)
            for flight in flights:
                self._restore(flight, claim.member, is_gone=claim.member in snapshot.gone)
        if not self.wanted:
            self.end_if_unused()

    def _restore(self, flight: GroupDelivery, member: int, *, is_gone: bool) -> None:
        """Continue a delivery. member: the session that had it. is_gone: that session is
        deleted."""
        if member not in {0, UNRECORDED} and not is_gone:
            self.groups.keep_for(member, flight)
            if flight.qos < QOS:
                self.unassigned.put(flight)
        elif member and flight.qos == QOS:
            self.give_up(flight)
        else:
            self.unassigned.put(flight)

    def end_if_unused(self) -> None:
        """End the group if it has no connected members. The caller knows that none can return."""
        if self.members or self.making.locked():
            return
        self.figures.drop(DropReason.SESSION_ENDED, len(self.unassigned))
        for flight in self.unassigned.flights[:]:
            self.settle(flight)
        record = self.record
        if self.durable:
            self._unfollow()
            self.router.count(self.filter, -1)
            if not record.is_settled:
                op = Unsubscribe(record.consumer_id, record.incarnation, (self.filter,))
                record.submit(op)
        self.discard_if_settled()
        if not record.consumer_id:
            self.groups.forget(self)

    def discard_if_settled(self) -> None:
        """Delete the record, if nothing needs it."""
        record = self.record
        if record.consumer_id and record.is_settled and not (self.durable or self.making.locked()):
            why = Cause("forgotten", 0, "last-member-left", self.committer.clock.now_ms())
            record.delete(why, self.losses.deleted)

    def abandon(self) -> None:
        """Change nothing any more: another object continues from the record."""
        self.is_abandoned = True
        if self.durable:
            self._unfollow()
        self.record.close()

    def stop(self) -> None:
        """Save the position: the broker stops."""
        if self.record.consumer_id:
            self.record.leave(self.committer.clock.now_ms())

    def checkpoint(self) -> None:
        """Save the position, and try to read again if that failed (by the clock)."""
        if self.durable:
            self.record.checkpoint()
            self.make_use_of_room()
            for member in [m for m in self.members if m.ready and m.ready[0].dup]:
                member.sender.send()

    # ------------------------------------------------------------------------ its members

    def join(self, member: Member, qos: int, options: Options) -> None:
        """Add a connected member, or change the options of one."""
        is_first = not self.members
        self.turns.add(member, MemberOptions(qos, options))
        member.groups[self] = None
        for flight in member.flights:
            if flight.group is self:
                flight.options = options
        if is_first:
            self.router.attach(self, self.subscription)
        self.make_use_of_room()

    def leave(self, member: Member) -> None:
        """Remove a member that has unsubscribed, or whose connection has ended."""
        if self.turns.remove(member):
            member.groups.pop(self, None)
            for flight in [f for f in member.flights if f.group is self and not f.begun]:
                member.release(flight)
                self.return_delivery(flight, 0)
            if not self.members:
                self.router.detach(self, self.filter)
                self.cursor.go_back(self.cursor.at)
                if self.durable:
                    self.record.save_position(lazy=True)
        if not self.members and not self.wanted:
            self.end_if_unused()
        else:
            self.make_use_of_room()

    def return_delivery(self, flight: GroupDelivery, consumer_id: int) -> None:
        """A member gives a delivery back. consumer_id: the session that may return for it, 0 =
        none."""
        if self.is_abandoned:
            return
        self.turns.release_topic(flight)
        if flight.begun and flight.qos == QOS:
            if consumer_id:
                self.groups.keep_for(consumer_id, flight)
            else:
                self.give_up(flight)
            return
        begun = flight.begun
        flight.sent = flight.dup = False
        flight.state = SENT
        self.unassigned.put(flight)
        if begun and consumer_id and flight.row is not None:
            self.groups.keep_for(consumer_id, flight)
        elif flight.offset > 0 and (flight.row is None or not begun):
            self.record.claim(flight)  # without a member

    def give_back(self, flight: GroupDelivery, member: Member) -> None:
        """Give a delivery to the member that had it before its connection ended."""
        was_unassigned = flight.is_unassigned
        if not member.take_back(flight):
            log.warning("group %r: a packet id of %r was used again", self.name, member)
            if was_unassigned:
                self.record.claim(flight)  # without a member
            else:
                self.give_up(flight)
        elif was_unassigned:
            self.unassigned.remove(flight)

    def forbid(self, flight: GroupDelivery, entry: Entry, member: Member) -> None:
        """The ACL denies a member this message: another member may have it."""
        forbidden = (*flight.forbidden, member)
        if not flight.qos:
            member.out.discard(flight)
            flight = self._delivery_from_memory(entry)
        else:
            member.release(flight)
        flight.forbidden = forbidden
        flight.entry = entry
        flight.sent = flight.dup = False
        self.return_delivery(flight, 0)
        self.make_use_of_room()

    # -------------------------------------------------------------------------- assigning

    def make_use_of_room(self) -> None:
        """Assign deliveries that have returned, then new messages, as far as members have room."""
        if self.unassigned and self.turns.has_room and not self.is_stopping:
            self._assign_returned()
        if self.durable and not self.cursor.live:
            self.cursor.pump()

    def _assign_returned(self) -> None:
        while self.unassigned:
            flight = self.unassigned.flights[0]
            entry = flight.entry
            if entry is None:
                self.record.read(self.unassigned.flights[:FETCH_MAX])
                return
            if self.router.has_expired(entry):
                self.settle(flight)
                continue
            member, fits = self.turns.choose(entry, flight.forbidden)
            if member is not None:
                self.unassigned.remove(flight)
                self.assign(flight, entry, member)
            elif fits and entry.qos:
                return
            else:
                if fits:
                    self.figures.drop(DropReason.SLOW_CLIENT)
                elif flight.forbidden:
                    self.figures.drop(DropReason.FORBIDDEN)
                else:
                    self.too_large(entry, flight.attempts)
                self.settle(flight)

    def _assign_new(self, entry: Entry) -> bool:
        """Assign a message of the history. False: no member has room."""
        member, fits = self.turns.choose(entry)
        if member is not None:
            self.assign(GroupDelivery(self, entry.offset, entry), entry, member)
        elif not fits:
            self.too_large(entry)
        return member is not None or not fits

    def offer(self, entry: Entry, qos: int, options: Options = PLAIN) -> None:
        """Assign an entry that is being logged, if the group has all earlier ones."""
        del qos, options
        if self.cursor.live and (self.unassigned or not self._assign_new(entry)):
            self.cursor.fall_behind(entry)

    def deliver(self, entry: Entry, qos: int, options: Options = PLAIN) -> None:
        """Assign a message that is not in the history."""
        del options
        if self.awaits_history and entry.offset:
            return  # it will be read
        if qos < entry.qos:
            entry = entry._replace(qos=qos)
        if qos and self.unassigned:
            self._queue(entry)
            self.make_use_of_room()
            return
        member, fits = self.turns.choose(entry)
        if member is not None:
            self.assign(self._new_delivery(entry), entry, member)
        elif not fits:
            self.too_large(entry)
        elif qos:
            self._queue(entry)
        else:
            self.figures.drop(DropReason.SLOW_CLIENT)

    def _delivery_from_memory(self, entry: Entry) -> GroupDelivery:
        """Make a delivery of a message that is not in the history."""
        self._last_from_memory += 1
        return GroupDelivery(self, self._last_from_memory, entry)

    def _new_delivery(self, entry: Entry) -> GroupDelivery:
        """Make a delivery of a message from the router. It may have to wait for a commit (P5),
        whichever member has it by then."""
        flight = self._delivery_from_memory(entry)
        if self.router.awaits_commit(entry):
            flight.is_due = False
            self.committer.after(partial(self._committed, flight))
        return flight

    def _committed(self, flight: GroupDelivery) -> None:
        flight.is_due = True
        if flight.member is not None:
            flight.member.sender.send()

    def _queue(self, entry: Entry) -> None:
        """Keep a message in memory until a member has room. The limits are those of a transient
        session."""
        unassigned, settings = self.unassigned, self.settings
        if (
            len(unassigned) >= settings.max_queued_messages
            or unassigned.memory_bytes >= settings.max_queued_bytes
        ):
            self.figures.drop(DropReason.QUEUE_FULL)
        else:
            unassigned.put(self._new_delivery(entry))

    def too_large(self, entry: Entry, attempts: int = 0) -> None:
        """Give up a message that is too large for all connected members [MQTT5-3.1.2-25]."""
        self.figures.drop(DropReason.TOO_LARGE)
        now_ms = self.committer.clock.now_ms()
        self.add_dead_letter(DeadLetter(entry, Failure.TOO_LARGE, now_ms, attempts))

    def add_dead_letter(self, letter: DeadLetter) -> None:
        """Store a dead letter. One of a message from memory is only counted."""
        if letter.message.offset and self.record.consumer_id:
            self.record.add_dead_letter(letter)

    def assign(self, flight: GroupDelivery, entry: Entry, member: Member) -> None:
        """Give a delivery to a member that has room."""
        self.turns.move_to_end(member)
        granted, options = self.members[member]
        qos = min(entry.qos, granted)
        if flight.kept_for:
            self.groups.reassigned(flight)
        if flight.offset < 0 and qos and member.session.durable:
            # a durable session stores its deliveries (P2), and the group has no record of this one:
            # so the session holds a copy of the message, and the group is done with it
            member.session.deliver(entry, qos, options)
            self.settle(flight)
        elif qos:
            flight.qos = qos
            member.add(flight, options)
            if self.turns.by_topic:
                self.turns.keep_topic(flight, member, entry.topic)
            if flight.offset > 0:
                self.record.claim(flight)
            else:
                member.sender.send()
        elif flight.offset > 0:
            # due when the commit has moved the cursor behind it, so that it comes at most once
            copy = self._delivery_from_memory(entry)
            copy.options, copy.forbidden, copy.is_due = options, flight.forbidden, False
            copy.state |= COPY
            member.out.add_qos0(copy, member.ready)
            flight.taker = member, copy
            self.record.qos0.append(flight)
            self.record.join(lazy=False)
        elif member.ready or not flight.is_due or not member.sender.send_at_once(entry, 0, options):
            flight.qos, flight.options = 0, options
            member.sender.add_live_qos0(flight, member.ready)

    def saved(self, changes: Changes) -> None:
        """Send what is committed: deliveries (P2), and PUBREL for those that were received (P5)."""
        for flight in _own(changes.received):
            if flight.member is not None:
                flight.member.sender.pubrel(flight.packet_id)
        members = {f.member: None for row in changes.rows for f in _own(row.flights)}
        for flight in _own(changes.qos0):
            assert flight.taker is not None
            (taker, copy), flight.taker = flight.taker, None
            members[taker] = None
            if taker in self.members:
                copy.is_due = True
                self.settle(flight)
            else:
                taker.out.discard(copy)
                self.return_delivery(flight, 0)
        for member in members:
            if member is not None:
                member.sender.send()
                member.reopen()
        if not self.members and not self.wanted:
            self.end_if_unused()
        self.make_use_of_room()

    def fenced(self, error: BaseException) -> None:
        """A write was refused: the record is not as this object knows it."""
        log.error("group %r: %s; closing the connections of its members", self.name, error)
        if not self.is_stopping:
            self.groups.reload(self)

    # -------------------------------------------------------------------- following the history

    def follow(self, at: int, subscription: Subscription) -> None:
        """Follow the history from this position."""
        self.subscription = subscription
        self.cursor = self.record.cursor = Cursor(self, self.committer, at)
        self.durable = True
        self.router.follow(self.filter, 1)
        if self.members:
            self.router.attach(self, subscription)  # again, since it is durable now

    def _unfollow(self) -> None:
        self.durable = False
        self.record.cursor = None
        self.router.follow(self.filter, -1)

    @property
    def has_room(self) -> bool:
        return self.durable and not (self.unassigned or self.is_stopping) and self.turns.has_room

    def take(self, entry: Entry, qos: int, options: Options) -> bool:
        del qos, options
        return self._assign_new(entry)

    def lost(self, error: ResumeHistoryUnavailable) -> bool:
        """Continue behind the gap: a group has no client to inform of a reset."""
        self.losses.skipped(self.name, error)
        return True

    def failed(self, error: Exception) -> None:
        """The history could not be read. ``checkpoint`` tries again."""
        if isinstance(error, StoreError):
            log.warning("group %r: cannot read (%s); later", self.name, error)
        else:
            log.error("group %r failed", self.name, exc_info=error)

    def reached(self) -> None:
        """Bind the position to this generation: the group has had all messages up to it."""
        if self.needs_bind:
            self.needs_bind = False
            self.record.bind()

    def reader(self) -> Reader:
        return Reader(self.committer, [self.subscription], router=self.router)

    def read(self, flights: Iterable[InFlightMessage]) -> None:
        self.record.read(flights)

    def found(self, flights: list[GroupDelivery]) -> None:
        for member in dict.fromkeys(f.member for f in flights):
            if member is not None:
                member.sender.send()
        self.make_use_of_room()

    def drop(self, flight: GroupDelivery) -> None:
        member = flight.member
        if member is not None:
            member.release(flight)
            asyncio.get_running_loop().call_soon(member.sender.send)  # others waited behind it
        self.settle(flight)

    # --------------------------------------------------------------------------- settling

    def settle(self, flight: GroupDelivery) -> None:
        """End a delivery, whether a member has it or not."""
        if flight.holder is not None:
            self.turns.release_topic(flight)
        if flight.state & SETTLED:
            return
        if flight.member is not None:
            flight.member.forget(flight)
        if flight.is_unassigned:
            self.unassigned.remove(flight)
        if flight.kept_for:
            self.groups.reassigned(flight)
        flight.entry = None
        self.record.settle(flight)
        if flight.offset > 0 and not self.durable:
            self.discard_if_settled()
            if not (self.record.consumer_id or self.members or self.wanted):
                self.groups.forget(self)

    def give_up(self, flight: GroupDelivery) -> None:
        """End a QoS 2 delivery that its member cannot finish, and no other one may have."""
        if not flight.state & PAST:
            self.figures.drop(DropReason.SESSION_ENDED)
        self.settle(flight)

    def receive(self, flight: GroupDelivery) -> bool:
        return self.record.receive(flight)

    def count_attempt(self, flight: GroupDelivery) -> None:
        self.record.count_attempt(flight)


def _own(flights: Iterable[InFlightMessage]) -> list[GroupDelivery]:
    return [flight for flight in flights if isinstance(flight, GroupDelivery)]
