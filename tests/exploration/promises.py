"""Checks the promises of DESIGN.md (P1, P2, ...) during an exploration.

The ``Ledger`` observes every store operation, every packet that the broker writes, and every
request of a client. It checks each of these as it happens. The ``look`` methods check the whole
state: after each step, when the broker is idle, and at the end. Expected results come from these
observations, and never from the broker's own decisions. A unique payload identifies each message.
"""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from broker_ext.routing.topics import filter_of
from broker_ext.sessions.denials import _DropCounter
from broker_ext.sessions.groups import Group
from broker_ext.sessions.sender import STALL_S
from broker_ext.wire import (
    Connack,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Suback,
    Subscribe,
    Unsuback,
)
from broker_ext.wire.properties import Property
from storage.api import (
    GROUP,
    OWN_COPY,
    RECEIVED,
    UNRECORDED,
    Acquire,
    Acquired,
    Advance,
    Detach,
    Discard,
    DropWill,
    Expire,
    StoreWill,
    Subscription,
)
from storage.api import Subscribe as SubscribeOp
from storage.topics.filters import is_shared, matches
from tests.exploration.retained import RetainedLedger
from tests.exploration.store import OwnerOp

if TYPE_CHECKING:
    from broker_ext.broker import Broker as Core
    from broker_ext.sessions.session import Session
    from broker_ext.wire import Packet, Unsubscribe
    from storage.api import Entry, Op, Outcome, Snapshot
    from tests.exploration.clients import Link, Outgoing
    from tests.exploration.world import World

__all__ = ["Ledger"]


@dataclass(slots=True)
class _Request:
    """An unanswered SUBSCRIBE or UNSUBSCRIBE. wants: filter -> QoS, or None to unsubscribe."""

    packet_id: int
    wants: dict[bytes, int | None]


@dataclass(slots=True)
class _Belief:
    """What a client can assume about its session, from the packets that it has received.

    base: the acknowledged subscriptions, as filter -> QoS.
    pending: the unanswered requests of each connection.
    exists: whether the client has a persistent session.
    must_hear: whether the session was deleted, and no CONNACK has reported that yet.
    plugins: the subscriptions that plugins have requested for the client.
    """

    base: dict[bytes, int] = field(default_factory=dict)
    pending: dict[Link, list[_Request]] = field(default_factory=dict)
    exists: bool = False
    must_hear: bool = False
    plugins: dict[bytes, set[int]] = field(default_factory=dict)

    def possible(self, topic_filter: bytes) -> set[int | None]:
        """Return each QoS that a subscription may have now. None means not subscribed."""
        out: set[int | None] = {self.base.get(topic_filter)}
        out |= self.plugins.get(topic_filter, set())
        for link, requests in self.pending.items():
            if link.accepted:
                out |= {r.wants[topic_filter] for r in requests if topic_filter in r.wants}
        return out

    def certain(self, topic_filter: bytes) -> bool:
        """Whether a subscription has QoS 1 or 2, whatever becomes of the pending requests."""
        wants = [r.wants.get(topic_filter, 1) for rs in self.pending.values() for r in rs]
        return bool(self.base.get(topic_filter)) and all(wants)

    @property
    def stands(self) -> bool:
        """Whether there is a filter that nobody has asked to remove since."""
        return any(None not in self.possible(topic_filter) for topic_filter in self.base)

    def others_ended(self) -> None:
        """Forget the pending requests of older connections, which can no longer take effect."""
        for link in [link for link in self.pending if link.accepted]:
            del self.pending[link]

    def filters(self) -> set[bytes]:
        asked = {f for rs in self.pending.values() for r in rs for f in r.wants}
        return asked | set(self.base)


@dataclass(slots=True)
class _Record:
    """The observed history of one consumer.

    claimed: the offsets that were claimed and not given back.
    left: the incarnations that have detached from the record or discarded it.
    """

    claimed: set[int] = field(default_factory=set)
    left: set[bytes] = field(default_factory=set)


class Ledger:
    """Records and checks one run. ``violations`` describes the broken promises."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.violations: list[str] = []
        self.stored: dict[bytes, int] = {}
        """Payload -> how often it was appended."""
        self._appended: dict[bytes, int] = {}
        self._first_appended: dict[bytes, int] = {}
        """Payload -> offset of its first publication, or 0 if that was not stored."""
        self._offsets: dict[int, bytes] = {}
        self._published: dict[bytes, int] = {}
        self._records: dict[int, _Record] = {}
        self._beliefs: dict[bytes, _Belief] = {}
        self._arrivals = 0
        self._accepted: dict[bytes, int] = {}
        self._topics: dict[bytes, tuple[bytes, int]] = {}
        self._acknowledged: set[bytes] = set()
        self._sent_once: set[tuple[bytes, bytes]] = set()
        self._owed: dict[tuple[bytes, bytes], None] = {}
        self._first: dict[tuple[bytes, int], int] = {}
        self._delivered: dict[tuple[bytes, bytes], int] = {}
        self._order: dict[tuple[bytes, bytes, int], int] = {}
        self._wills: set[bytes] = set()
        self._deadlines: dict[bytes, int] = {}
        self.sessions: list[Session] = []
        self._owed_to_groups: dict[tuple[bytes, bytes], None] = {}
        self._given: dict[bytes, list[tuple[Link, int]]] = {}
        """Payload -> the links and QoS of its deliveries by a group, in order."""
        self._begun: dict[bytes, set[Link]] = {}
        """Payload -> the links that it was handed to, even if their sockets closed first."""
        self._from_memory: set[bytes] = set()
        self._over: set[bytes] = set()
        """The ids of the clients that have had a session deleted."""
        self.retained = RetainedLedger(self.broken)
        self.orphans: dict[bytes, set[int]] = {}
        """Wills of connections that died with the broker -> how often they may be published."""

    def broken(self, what: str) -> None:
        self.violations.append(what)

    def belief(self, client_id: bytes) -> _Belief:
        return self._beliefs.setdefault(client_id, _Belief())

    def watch(self, core: Core) -> None:
        """Learn which messages are routed, and which get an offset, before they are stored."""
        append = core.committer.append

        def watched(topic: bytes, payload: bytes, *rest: object) -> Entry:
            entry = append(topic, payload, *rest)  # type: ignore[arg-type]
            self._appended[payload] = entry.offset
            self._offsets[entry.offset] = payload
            return entry

        publish = core.router.publish

        def published(topic: bytes, payload: bytes, *rest: object, **more: object) -> bool:
            self._published[payload] = self._published.get(payload, 0) + 1
            self._delayed_will(payload)
            if expires_ms := more.get("expires_ms"):
                assert isinstance(expires_ms, int)
                self._deadlines[payload] = expires_ms
            stored = publish(topic, payload, *rest, **more)  # type: ignore[arg-type]
            self._first_appended.setdefault(payload, self._appended.get(payload, 0))
            return stored

        setattr(core.committer, "append", watched)  # noqa: B010 - a method is not assigned to
        setattr(core.router, "publish", published)  # noqa: B010

    # --------------------------------------------------------------- what clients have done

    def arrival(self) -> int:
        """Return the sequence number for a CONNECT that has just been authenticated."""
        self._arrivals += 1
        return self._arrivals

    def dialled(self, link: Link) -> None:
        if link.clean:
            self._forgive(link.identity.client_id, None)

    def asked(self, link: Link, packet: Subscribe | Unsubscribe) -> None:
        client_id = link.identity.client_id
        wants: dict[bytes, int | None] = {}
        if isinstance(packet, Subscribe):
            wants.update((f.filter, f.qos) for f in packet.filters)
        else:
            wants.update(dict.fromkeys(packet.filters))
        for topic_filter, qos in wants.items():
            if not qos:
                self._forgive(client_id, topic_filter)
        request = _Request(packet.packet_id, wants)
        self.belief(client_id).pending.setdefault(link, []).append(request)

    def subscribed_for(self, client_id: bytes, topic_filter: bytes, qos: int) -> None:
        """A plugin subscribes a client, who is not told."""
        self.belief(client_id).plugins.setdefault(topic_filter, set()).add(qos)

    def sent(self, link: Link, message: Outgoing, *, retain: bool) -> None:
        """Record which subscribers must receive a PUBLISH if the broker acknowledges it."""
        del link, retain
        self._topics[message.payload] = (message.topic, message.qos)
        if not message.qos or message.expires_s:
            return
        for client_id, belief in self._beliefs.items():
            for topic_filter in belief.base:
                if (
                    belief.exists
                    and belief.certain(topic_filter)
                    and matches(topic_filter, message.topic)
                ):
                    self._owed[client_id, message.payload] = None
                plain = filter_of(topic_filter) if is_shared(topic_filter) else None
                if (
                    plain is not None
                    and belief.exists
                    and belief.certain(topic_filter)
                    and matches(plain, message.topic)
                    and not self._starts_clean(client_id)
                ):
                    self._owed_to_groups[topic_filter, message.payload] = None

    def _starts_clean(self, client_id: bytes) -> bool:
        """Whether a client has sent a clean start, which may end its session at any moment."""
        return any(
            link.clean and link.connection is not None
            for link in self.world.links
            if link.identity.client_id == client_id
        )

    def _forgive(self, client_id: bytes, topic_filter: bytes | None) -> None:
        """Stop expecting messages for a subscription that may end. None means all filters."""
        self.retained.forgive(client_id, topic_filter)
        for owed in list(self._owed):
            topic = self._topics[owed[1]][0]
            if owed[0] == client_id and (topic_filter is None or matches(topic_filter, topic)):
                del self._owed[owed]
        for name, payload in list(self._owed_to_groups):
            if topic_filter in {None, name} and not any(
                belief.exists and belief.certain(name)
                for other, belief in self._beliefs.items()
                if other != client_id
            ):
                del self._owed_to_groups[name, payload]

    # ----------------------------------------------------------------------- what is stored

    def appended(self, entry: Entry) -> None:
        self.stored[entry.payload] = self.stored.get(entry.payload, 0) + 1
        if self.stored[entry.payload] > 1 and entry.qos == 2:
            self.broken(f"P5: {entry.payload!r} (QoS 2) is in the history twice")

    def applied(
        self, op: Op, before: Snapshot | None, after: Snapshot | None, outcome: Outcome
    ) -> None:
        if isinstance(op, OwnerOp):
            self._owner_wrote(op, before, after, outcome)
        elif isinstance(op, Acquire):
            if isinstance(outcome, Acquired) and not outcome.existed:
                self._forgotten(op.client_id, asked_for=not op.create)
        elif isinstance(op, Expire):
            assert isinstance(outcome, tuple)
            for expired in outcome:
                self._forgotten(expired.client_id, asked_for=False)
        elif isinstance(op, StoreWill):
            self._wills.add(op.will.incarnation)
        elif isinstance(op, DropWill):
            self._wills.discard(op.incarnation)
            if self.world.store.memory.wills != self._wills:
                self.broken("P9: the will of one incarnation was deleted by another")

    def _forgotten(self, client_id: bytes, *, asked_for: bool) -> None:
        """A session was deleted: its client must be told, with Session Present = 0."""
        if client_id.startswith(GROUP):
            return
        belief = self.belief(client_id)
        # an empty session may be deleted silently, because its client loses nothing
        had_something = belief.exists and belief.stands and not asked_for
        if had_something and not self.world.forgets:
            self.broken(f"P7: the session of {client_id!r} was deleted")
        self._over.add(client_id)
        belief.base.clear()
        belief.others_ended()
        belief.must_hear = belief.must_hear or had_something
        belief.exists = False
        self._forgive(client_id, None)

    def _owner_wrote(
        self, op: OwnerOp, before: Snapshot | None, after: Snapshot | None, outcome: Outcome
    ) -> None:
        kind = type(op).__name__
        record = self._records.setdefault(op.consumer_id, _Record())
        if op.incarnation in record.left:
            self.broken(f"P7: {kind} under an incarnation that had left")
        if isinstance(op, (Detach, Discard)):
            record.left.add(op.incarnation)
        if isinstance(op, Discard) and before is not None and after is None:
            self._forgotten(before.consumer.client_id, asked_for=False)
        if isinstance(outcome, BaseException) and not self.world.outsiders:
            self.broken(f"P3: {kind} was refused in a healthy build: {outcome!r}")
        if before is None or before == after:
            return
        if before.consumer.incarnation != op.incarnation:
            self.broken(f"P3: {kind} changed a record under an old incarnation")
        if after is not None and after.consumer.incarnation != before.consumer.incarnation:
            self.broken(f"P3: {kind} changed the incarnation")
        if isinstance(op, Advance) and after is not None:
            self._advanced(record, op, before, after)
        if isinstance(op, SubscribeOp) and outcome is None:
            self.retained.subscribed(op, before, self.world.store.memory.kept)

    def _advanced(self, record: _Record, op: Advance, before: Snapshot, after: Snapshot) -> None:
        """P3, P4: a claim that is gone stays gone, and the cursor passes nothing unclaimed."""
        memory = self.world.store.memory
        had = {claim.number for claim in before.claims}
        for number in (*(claim.number for claim in op.claims), *op.settled):
            if number < before.consumer.next_claim and number not in had:
                self.broken(f"P4: claim {number} was written when it was no longer held")
        cursor = after.consumer.cursor
        if cursor > memory.head:
            self.broken(f"P3: cursor {cursor} is ahead of the head {memory.head}")
        record.claimed = {o for o in record.claimed if o <= cursor}
        record.claimed |= {
            d.offset for c in after.claims for d in c.deliveries if not d.state & OWN_COPY
        }
        if _is_group(after) and not self._has_member(after):
            return  # the group ends, and its messages are owed to nobody
        for entry in memory.entries:
            if (
                entry.qos
                and entry.offset <= cursor
                and entry.offset not in record.claimed
                and not self._has_expired(entry.payload)
                and not self._is_superseded(entry.payload)
                and any(_wants(sub, entry) for sub in after.subscriptions)
            ):
                if entry.offset <= before.consumer.cursor:
                    continue  # it was passed under other subscriptions, and judged then
                self.broken(f"P3: the cursor passed {entry.offset}, which was never claimed")

    def _has_member(self, group: Snapshot) -> bool:
        """Whether a stored session or a connected client is in a group with QoS 1 or 2."""
        world = self.world
        name = next((s.filter for s in group.subscriptions if is_shared(s.filter)), b"")
        stored = (s for record in world.store.memory.records for s in record.subscriptions)
        return any(s.qos and s.filter == name for s in stored) or any(
            self.belief(link.identity.client_id).certain(name)
            for link in world.links
            if link.accepted and link.connection in world.core.connection_set.connections
        )

    # ---------------------------------------------------------------------- what is written

    def written(self, link: Link, packet: Packet) -> None:
        """Check that a packet is written only after the commit that it confirms."""
        match packet:
            case Connack():
                self._write_connack(link, packet)
            case Suback():
                self._write_suback(link, packet)
            case Unsuback():
                self._write_unsuback(link, packet)
            case Publish():
                self._write_publish(link, packet)
            case Puback(packet_id) | Pubrec(packet_id) | Pubcomp(packet_id):
                self._write_acknowledgement(link, packet, packet_id)
            case Pubrel(packet_id):
                self._write_pubrel(link, packet_id)

    def _record(self, link: Link) -> Snapshot | None:
        return self.world.store.memory.record_of(link.identity.client_id)

    def _write_connack(self, link: Link, packet: Connack) -> None:
        if packet.reason:
            return
        client_id = link.identity.client_id
        if link.arrived < self._accepted.get(client_id, 0):
            self.broken(f"P7: {link} was accepted after one that arrived later")
        self._accepted[client_id] = link.arrived
        assert link.connection is not None
        session = link.connection.session
        assert session is not None
        self.sessions.append(session)
        belief = self.belief(client_id)
        record = self._record(link)
        if link.will is not None and session.incarnation not in self.world.store.memory.wills:
            self.broken(f"P9: {link} was accepted before its will was stored")
        if link.clean and not self.world.checks_acl:
            self._look_at_wills_before(link)
        if not session.durable:
            if record is not None:
                self.broken(f"P7: {link} started clean before the old record was deleted")
            self._forgotten(client_id, asked_for=True)
            belief.must_hear = False
            return
        self._resumed(link, packet, session, record)

    def _resumed(
        self, link: Link, packet: Connack, session: Session, record: Snapshot | None
    ) -> None:
        """Check that the CONNACK of a persistent session agrees with the stored record."""
        client_id = link.identity.client_id
        belief = self.belief(client_id)
        if record is None or record.consumer.incarnation != session.incarnation:
            if not self.world.outsiders:
                self.broken(f"P7: {link} was accepted without its incarnation on the record")
            return
        stored = {s.filter: s.granted_qos for s in record.subscriptions}
        if not belief.exists:
            belief.base.clear()  # of a clean session
        if packet.session_present:
            self._compare(link, belief, stored)
            if belief.must_hear:
                self.broken(f"P7: {link} was never told that its session was deleted")
        else:
            if stored and not record.consumer.notice.is_reset:  # else its reset is told again
                self.broken(f"P7: {link} was told of no session, and there is one")
            if belief.exists and belief.stands and not self.world.forgets:
                self.broken(f"P7: {link} lost its session")
            self._forgive(client_id, None)
            belief.must_hear = False
        belief.base = stored
        belief.others_ended()
        belief.exists = True

    def _compare(self, link: Link | None, belief: _Belief, stored: dict[bytes, int]) -> None:
        for topic_filter in belief.filters() | set(stored):
            at = stored.get(topic_filter)
            possible = belief.possible(topic_filter)
            if at not in possible:
                self.broken(
                    f"P8: {link}: {topic_filter!r} is stored with QoS {at}, "
                    f"but its client was told {possible}"
                )

    def _write_suback(self, link: Link, packet: Suback) -> None:
        belief = self.belief(link.identity.client_id)
        requests = belief.pending.get(link)
        if not requests:
            self.broken(f"P8: {link} was answered after another connection was accepted")
            return
        request = requests.pop(0)
        if request.packet_id != packet.packet_id:
            self.broken(f"P8: {link}: SUBACK out of order")
        record = self._record(link)
        stored = {} if record is None else {s.filter: s.granted_qos for s in record.subscriptions}
        for (topic_filter, _), code in zip(request.wants.items(), packet.reasons, strict=True):
            if code >= 0x80:
                continue
            belief.base[topic_filter] = code
            # or what the client has asked for since, which may be stored by now
            saved = {code, *(r.wants[topic_filter] for r in requests if topic_filter in r.wants)}
            if not link.clean and stored.get(topic_filter) not in saved:
                self.broken(f"P8: {link}: SUBACK for {topic_filter!r} before it was saved")

    def _write_unsuback(self, link: Link, packet: Unsuback) -> None:
        belief = self.belief(link.identity.client_id)
        requests = belief.pending.get(link)
        if not requests:
            self.broken(f"P8: {link} was answered after another connection was accepted")
            return
        request = requests.pop(0)
        if request.packet_id != packet.packet_id:
            self.broken(f"P8: {link}: UNSUBACK out of order")
        record = self._record(link)
        stored = {} if record is None else {s.filter: s.granted_qos for s in record.subscriptions}
        for topic_filter in request.wants:
            belief.base.pop(topic_filter, None)
            saved = {None, *(r.wants[topic_filter] for r in requests if topic_filter in r.wants)}
            if stored.get(topic_filter) not in saved:
                self.broken(f"P8: {link}: UNSUBACK for {topic_filter!r} before it was saved")

    def _write_acknowledgement(self, link: Link, packet: Packet, packet_id: int) -> None:
        record = None if link.clean else self._record(link)
        inbound = record.inbound if record is not None else frozenset()
        if isinstance(packet, Pubcomp):
            if packet_id in inbound:
                self.broken(f"P5: {link}: PUBCOMP {packet_id} before its id was released")
            return
        message = link.identity.outgoing.get(packet_id)
        if message is None:
            return
        if self._appended.get(message.payload, 0) > self.world.store.memory.head:
            self.broken(f"P1: {link}: {message.payload!r} was acknowledged before its commit")
        if isinstance(packet, Pubrec) and not link.clean and packet_id not in inbound:
            self.broken(f"P5: {link}: PUBREC {packet_id} before its id was saved")
        self._acknowledged.add(message.payload)

    def _write_publish(self, link: Link, packet: Publish) -> None:
        client_id, payload = link.identity.client_id, packet.payload
        self._in_order(link, packet)
        self._delivered.setdefault((client_id, payload), 0)
        left_s = (
            packet.properties.get(Property.MESSAGE_EXPIRY_INTERVAL) if packet.properties else None
        )
        if left_s == 0 and not packet.dup:  # as it was when it was handed to the connection
            self.broken(f"{link}: {payload!r} was sent when its time was over")
        record = self._record(link)
        if packet.qos and self._is_shared(link, packet, record):
            self._write_shared(link, packet)
            self._count(link, packet)
            return
        if not packet.qos or link.clean:
            self._count(link, packet)
            self._at_most_once(link, packet)
            if packet.retain and not link.clean:
                self.retained.sent(link, packet, 0)
            return
        claims = () if record is None else record.claims
        found = [d for c in claims for d in c.deliveries if d.packet_id == packet.packet_id]
        if record is None or not found:
            self.broken(f"P2: {link}: {payload!r} was sent before its claim was saved")
            return
        delivery = found[0]
        if delivery.state & OWN_COPY:
            stored = record.copies.get(delivery.offset)
            right = stored is not None and stored.payload == payload
        else:  # use the recorded offsets, because the message may have been pruned
            right = self._offsets.get(delivery.offset) == payload
        if not right:
            self.broken(f"P2: {link}: {payload!r} was sent under the claim of another message")
        if delivery.state & RECEIVED:
            self.broken(f"P5: {link}: {payload!r} was sent again after its PUBREC was saved")
        if not packet.retain:
            self._first_or_again(link, packet, delivery.offset)
        offset = self._first_appended.get(payload, 0) if packet.retain else delivery.offset
        self.retained.sent(link, packet, offset)
        if packet.dup and not self._was_begun(link, payload) and not self.world.outsiders:
            self.broken(f"P6: {link}: {payload!r} came with DUP, and was never sent before")
        self._count(link, packet)

    def _in_order(self, link: Link, packet: Publish) -> None:
        """No message comes for the first time after one that was published later."""
        if packet.dup or not self.world.is_ordered or self.world.loop.time() >= STALL_S:
            return
        published = list(self._published)
        for later in published[published.index(packet.payload) + 1 :]:
            if (link.identity.client_id, later) in self._delivered:
                self.broken(f"P6: {link}: {later!r} overtook {packet.payload!r}")

    def _at_most_once(self, link: Link, packet: Publish) -> None:
        """P18: no message is delivered twice with QoS 0, whatever its published QoS."""
        key = link.identity.client_id, packet.payload
        if packet.qos or packet.retain:
            return
        if key in self._sent_once:
            self.broken(f"P18: {link}: {packet.payload!r} was sent twice with QoS 0")
        self._sent_once.add(key)

    def _is_shared(self, link: Link, packet: Publish, record: Snapshot | None) -> bool:
        """Whether a delivery comes from a shared subscription.

        No scenario gives a client both a shared and an ordinary subscription for one message.
        """
        offset = self._appended.get(packet.payload, 0)
        groups = [s for s in self.world.store.memory.records if _is_group(s)]
        for claim in (claim for group in groups for claim in group.claims):
            for delivery in claim.deliveries:
                if delivery.offset == offset and (
                    (link.clean and claim.member == UNRECORDED)
                    or (
                        record is not None
                        and claim.member == record.consumer.id
                        and delivery.packet_id == packet.packet_id
                    )
                ):
                    if delivery.state & RECEIVED:
                        self.broken(f"P5: {link}: {packet.payload!r} was sent after its PUBREC")
                    return True
        if link.clean and self._serves_in_memory(packet):
            self._from_memory.add(packet.payload)
            return True
        if packet.payload in self._given:
            if packet.payload not in self._from_memory:
                self.broken(f"P2: {link}: {packet.payload!r} was sent before its claim was saved")
            return True
        return False

    def _serves_in_memory(self, packet: Publish) -> bool:
        return any(
            matches(group.filter, packet.topic) and not group.durable
            for group in self.world.core.groups.groups.values()
        )

    def begins(self, link: Link, payload: bytes) -> None:
        """A message is handed to a connection: its client may have it from now on."""
        self._begun.setdefault(payload, set()).add(link)

    def _was_begun(self, link: Link, payload: bytes) -> bool:
        return any(
            other.identity is link.identity and other is not link
            for other in self._begun.get(payload, ())
        )

    def _write_shared(self, link: Link, packet: Publish) -> None:
        """P15: one member has a message at a time, and a QoS 2 message never changes members."""
        payload = packet.payload
        given = self._given.setdefault(payload, [])
        for other, qos in given:
            assert other.connection is not None
            if other is link:
                self.broken(f"P15: {link}: {payload!r} was sent twice on one connection")
            elif other.connection.ended is None:
                self.broken(f"P15: {payload!r} went to {link}, and {other} has it")
            elif other.identity is not link.identity and qos == 2:
                self.broken(f"P15: {payload!r} (QoS 2) went to {other}, then to {link}")
            elif qos == 2 and not packet.dup:
                self.broken(f"P15: {link}: {payload!r} came again without DUP")
        given.append((link, packet.qos))

    def _has_expired(self, payload: bytes) -> bool:
        return self._deadlines.get(payload, 1 << 62) <= self.world.clock.now_ms()

    def _is_superseded(self, payload: bytes) -> bool:
        """Whether only the newest message of its topic is wanted, and a newer one is stored."""
        topic, _ = self._topics.get(payload, (b"", 0))
        rules = self.world.core.settings.filters
        if not any(rule.keep_latest and matches(rule.filter, topic) for rule in rules):
            return False
        offset = self._appended.get(payload, 0)
        newer = (
            (other, self._appended.get(other, 0))
            for other, (other_topic, _) in self._topics.items()
            if other_topic == topic
        )
        memory = self.world.store.memory  # what is in the batch of the cursor counts, too
        return any(
            at > offset and (self.stored.get(other) or memory.entry(at)) for other, at in newer
        )

    def _first_or_again(self, link: Link, packet: Publish, offset: int) -> None:
        client_id, payload = link.identity.client_id, packet.payload
        first = self._first.get((client_id, offset))
        if packet.dup:
            if first is not None and first != packet.packet_id:
                self.broken(f"P6: {link}: {payload!r} came again with another packet id")
            return
        if first is not None:
            self.broken(f"P4: {link}: {payload!r} was sent twice as if for the first time")
        self._first[client_id, offset] = packet.packet_id
        key = client_id, packet.topic, packet.qos
        if self._order.get(key, 0) > offset:
            self.broken(f"P6: {link}: {payload!r} came out of order")
        self._order[key] = offset

    def _count(self, link: Link, packet: Publish) -> None:
        identity = link.identity
        key = identity.client_id, packet.payload
        if packet.qos == 2 and identity.incoming.get(packet.packet_id) == packet.payload:
            return
        if link.up:
            self._delivered[key] += 1
        if self._delivered[key] > 1 and packet.qos == 2 and not packet.retain and not link.clean:
            self.broken(f"P5: {link}: {packet.payload!r} (QoS 2) was delivered twice")

    def _write_pubrel(self, link: Link, packet_id: int) -> None:
        record = None if link.clean else self._record(link)
        if record is None:
            return
        groups = (s for s in self.world.store.memory.records if _is_group(s))
        shared = (c for s in groups for c in s.claims if c.member == record.consumer.id)
        for claim in (*record.claims, *shared):
            for delivery in claim.deliveries:
                if delivery.packet_id == packet_id and not delivery.state & RECEIVED:
                    self.broken(f"P5: {link}: PUBREL {packet_id} before 'received' was saved")

    # ---------------------------------------------------------------------- after each step

    def look(self) -> None:
        """Check after each step that every active session is the only owner of its client id."""
        owners = self.world.core.registry.owners
        for session in self.sessions:
            if not session.has_ended and owners.get(session.client_id) is not session:
                self.broken(f"P7: {session!r} is not sealed and not the owner")
        for session in owners.values():
            if session.has_ended:
                self.broken(f"P7: {session!r} is sealed and still the owner")
        for link in self.world.links:
            if link.connection is not None and link.connection.ended and not link.ended_ms:
                link.ended_ms = self.world.clock.now_ms()
        if self.world.loop.errors:
            self.violations += [f"loop: {error}" for error in self.world.loop.errors]

    def look_when_idle(self) -> None:
        """Check that the store, the router and the clients agree once the broker is idle."""
        world, core = self.world, self.world.core
        memory = world.store.memory
        self._look_for_leftovers()
        for session in {id(s): s for s in self.sessions}.values():
            if not session.has_ended and session.durable:
                record = memory.record(session.consumer_id)
                fenced = record is None or record.consumer.incarnation != session.incarnation
                if fenced and not world.outsiders:
                    self.broken(f"P7: {session!r} does not own its record")
        for client_id, belief in self._beliefs.items():
            record = memory.record_of(client_id)
            told = any(link.session for link in world.links if link.identity.client_id == client_id)
            if record is not None and not (told or belief.plugins or world.outsiders):
                self.broken(f"P7: {client_id!r} has a session that it was never told of")
            stored = (
                {} if record is None else {s.filter: s.granted_qos for s in record.subscriptions}
            )
            if belief.exists:
                self._compare(None, belief, stored)
            if (
                record is not None
                and not record.consumer.detached_ms
                and client_id not in core.registry.owners
                and not world.outsiders
            ):
                self.broken(f"P7: the record of {client_id!r} is attached to nobody")
        self._look_at_filters()
        self._look_at_wills()

    def _look_for_leftovers(self) -> None:
        world, core = self.world, self.world.core
        if pending := world.loop.pending_tasks():
            self.broken(f"P7: tasks are left behind: {pending}")
        if core.registry._locks:
            self.broken("P7: somebody is still in line")
        if core.committer._committing is not None or core.committer.open_batch.ops:
            self.broken("P7: something is still to be written")
        for link in world.links:
            if link.up and not (link.accepted and not link.asked):
                self.broken(f"P7: {link} was never answered")
            if link.decoder.error is not None:
                self.broken(f"{link} was sent what is no packet")
        self.violations += [f"store: {wrong}" for wrong in memory_check(world)]

    def _look_at_filters(self) -> None:
        core = self.world.core
        counts = self.world.store.memory.counts()
        names = set(counts) | {f for b in self._beliefs.values() for f in b.filters()}
        names |= {f for s in self.sessions for f in s.subscriber.subscriptions}
        self._look_at_groups({name for name in names if is_shared(name)}, counts)
        for name in sorted(name for name in names if not is_shared(name)):
            place = core.router._places.get(name)
            counted = 0 if place is None else place.durable
            stored = counts.get(name, 0)
            if counted != stored:
                self.broken(f"P8: {name!r} is counted {counted} times and stored {stored} times")
            receivers = () if place is None else place.subscribers or ()
            attached = {r for r in receivers if not isinstance(r, Group)}
            paused = (s for s in self.sessions if name in s.denials.filters)
            wanted = self._served(name) | {_DropCounter(s.subscriber) for s in paused}
            if attached != wanted:
                self.broken(f"P8: {name!r} is delivered to {attached}, not to {wanted}")

    def _served(self, name: bytes) -> set[object]:
        """The connected sessions that have a subscription, and are not denied it."""
        having = (
            s for s in self.sessions if not s.has_ended and name in s.subscriber.subscriptions
        )
        return {s.subscriber for s in having if not s.subscriber.subscriptions[name].denied_ms}

    def _look_at_groups(self, names: set[bytes], counts: dict[bytes, int]) -> None:
        """P15: each group has the members it should have, and a record as long as it is needed."""
        shared = self.world.core.groups
        records = {
            sub.filter: record
            for record in self.world.store.memory.records
            if _is_group(record)
            for sub in record.subscriptions
            if is_shared(sub.filter)
        }
        for name in sorted(names | set(shared.groups)):
            stored, counted = counts.get(name, 0), shared.counts.get(name, 0)
            if counted != stored:
                self.broken(f"P15: {name!r} is counted {counted} times and stored {stored} times")
            group = shared.groups.get(name)
            here = set() if group is None else {member.session for member in group.members}
            wanted = self._served(name)
            if here != wanted:
                self.broken(f"P15: {name!r} has the members {here}, not {wanted}")
            record = records.get(name)
            if stored and not (record and any(s.qos for s in record.subscriptions)):
                self.broken(f"P15: {name!r} has durable members and follows nothing")
            if record is not None and not (stored or here or record.claims):
                self.broken(f"P15: the record of {name!r} is left behind")
            if record is not None and group is not None:
                self._look_at_claims(record)
            if (group is None) != (record is None and not here):
                self.broken(f"P15: {name!r} is {group}, and its record {record}")

    def _look_at_claims(self, record: Snapshot) -> None:
        """Check that a group's stored claims agree with its members' in-flight messages."""
        here = {s.consumer_id: s for s in self.sessions if not s.has_ended and s.durable}
        known = {s.consumer.id for s in self.world.store.memory.records} | {0}
        for claim in record.claims:
            session = here.get(claim.member)
            member = session.subscriber.member if session is not None else None
            held = (
                {inflight.packet_id for inflight in member.inflights} if member is not None else ()
            )
            for delivery in claim.deliveries:
                if delivery.qos == 2 and claim.member not in known:
                    self.broken(f"P15: {delivery} is with a member that is gone")
                if session is not None and delivery.packet_id not in held:
                    self.broken(f"P15: {delivery} is stored as with {session!r}, who does not know")

    def _look_at_wills(self) -> None:
        stored = self.world.store.memory.wills
        for link in self.world.links:
            if link.will is None or link.connection is None:
                continue
            if link.will_delay_s:
                self._look_at_delayed_will(link)
                continue
            ended = link.connection.ended
            due = link.session is not None and ended is not None and ended.publish_will
            times = self._published.get(link.will.payload, 0)
            if times != (due and not self._was_overtaken(link)):
                self.broken(f"P9: the will of {link} was published {times} times")
            if link.session is not None and (link.session.incarnation in stored) != (ended is None):
                self.broken(f"P9: the will of {link} is stored although it ended, or is not")
        for payload, allowed in self.orphans.items():
            is_overtaken = payload in self.world.unanswered and self.sessions
            if self._published.get(payload, 0) not in ({0} if is_overtaken else allowed):
                self.broken("P9: the will of a connection that died with the broker")
        connected = {link.session.incarnation for link in self.world.links if link.session}
        if stored - connected:
            self.broken("P9: a will is stored that belongs to nobody")

    def _look_at_delayed_will(self, link: Link) -> None:
        """Check that a delayed will is pending, published once, or rightly cancelled."""
        ended = link.connection.ended if link.connection is not None else None
        assert link.will is not None
        times = self._published.get(link.will.payload, 0)
        waits = link.session is not None and (
            link.session.incarnation in self.world.store.memory.wills
        )
        if times + waits > 1:
            self.broken(f"P9: the will of {link} was published {times} times, and waits: {waits}")
        if link.session is None or ended is None or not ended.publish_will:
            if times or waits != (link.session is not None and ended is None):
                self.broken(f"P9: the will of {link} was published, or is stored")
        elif not (times or waits or self._came_back(link) or self._was_overtaken(link)):
            self.broken(f"P9: the will of {link} is lost")

    def _was_overtaken(self, link: Link) -> bool:
        """Whether its client was accepted again while its will was undecided."""
        assert link.will is not None
        return link.will.payload in self.world.unanswered and any(
            later.client_id == link.identity.client_id
            for later in self.sessions[self.sessions.index(link.session) + 1 :]
        )

    def _came_back(self, link: Link, before: int = 1 << 62) -> bool:
        """Whether the client of a link resumed its session on a later connection."""
        return any(
            other.identity is link.identity
            and link.arrived < other.arrived < before
            and other.session is not None
            and not other.clean
            for other in self.world.links
        )

    def _look_at_wills_before(self, link: Link) -> None:
        """Check that a clean start has published the delayed wills of the old session."""
        for other in self.world.links:
            ended = other.connection.ended if other.connection is not None else None
            if (
                other.identity is link.identity
                and 0 < other.arrived < link.arrived
                and other.will is not None
                and other.will_delay_s
                and other.session is not None
                and ended is not None
                and ended.publish_will
                and not self._published.get(other.will.payload)
                and other.will.payload not in self.world.unanswered
                and not self._came_back(other, link.arrived)
            ):
                self.broken(f"P9: the will of {other} was lost by a clean start")

    def _delayed_will(self, payload: bytes) -> None:
        """If a published message is a delayed will, check that the will was due."""
        for link in self.world.links:
            if link.will is None or link.will.payload != payload or not link.will_delay_s:
                continue
            due_ms = link.ended_ms + link.will_delay_s * 1000
            is_over = link.ended_ms and due_ms <= self.world.clock.now_ms()
            if not (is_over or link.clean or self._starts_clean_after(link)):
                self.broken(f"P9: the will of {link} was published before its delay was over")

    def _starts_clean_after(self, link: Link) -> bool:
        return any(
            other.clean and other.identity is link.identity and other.arrived > link.arrived
            for other in self.world.links
        )

    # --------------------------------------------------------------------------- at the end

    def look_at_deliveries(self) -> None:
        """Check, after all clients have returned, that no acknowledged message is missing."""
        for client_id, payload in self._owed:
            if (
                payload in self._acknowledged
                and not self._delivered.get((client_id, payload))
                and not self._is_superseded(payload)
            ):
                self.broken(f"P6: {payload!r} never came to {client_id!r}")
        self.retained.look_at_end(self.world.store.memory.kept, self._delivered)
        for name, payload in self._owed_to_groups:
            came = any(count for (_, what), count in self._delivered.items() if what == payload)
            ended = any(  # or would have ended, and does not come back
                link.identity.client_id in self._over or self._starts_clean(link.identity.client_id)
                for link in self._begun.get(payload, ())
            )
            may_be_lost = self._topics[payload][1] == 2 and (ended or self._waits(payload))
            if payload in self._acknowledged and not (came or may_be_lost):
                self.broken(f"P15: {payload!r} never came to {name!r}")

    def _waits(self, payload: bytes) -> bool:
        """Whether a QoS 2 message is assigned to a group member that may still return."""
        records = [s for s in self.world.store.memory.records if _is_group(s)]
        return any(
            delivery.offset == self._appended.get(payload) and delivery.qos == 2 and claim.member
            for claim in (claim for record in records for claim in record.claims)
            for delivery in claim.deliveries
        )

    def look_at_stop(self) -> None:
        """Check that a stopped broker leaves no task, no active session and a consistent store."""
        world = self.world
        if pending := world.loop.pending_tasks():
            self.broken(f"P7: tasks are left behind: {pending}")
        for session in self.sessions:
            if not session.has_ended:
                self.broken(f"P7: {session!r} is not sealed")
        world.do(world.store.open(now_ms=world.clock.now_ms()))
        self.violations += [f"store: {wrong}" for wrong in memory_check(world)]

    def look_at_end(self) -> None:
        """Check that no owner and no connection remains after all clients have left."""
        if self.world.core.registry.owners:
            self.broken("P7: an owner is left")
        if self.world.core.connection_set.connections:
            self.broken("P7: a connection is left")


def memory_check(world: World) -> list[str]:
    """Run the store's consistency check, and return the problems."""
    from tests.exploration.loop import result_of  # noqa: PLC0415 - only here

    found: list[str] = result_of(world.store.check())
    return found


def _is_group(snapshot: Snapshot) -> bool:
    return snapshot.consumer.client_id.startswith(GROUP)


def _wants(subscription: Subscription, entry: Entry) -> bool:
    return (
        subscription.qos > 0
        and not subscription.denied_ms
        and subscription.from_offset < entry.offset
        and matches(subscription.filter, entry.topic)
    )
