"""Unit tests of ``Window`` and ``Ledger``: a session's in-flight messages and stored claims.

There is no socket or store. The helpers below play the role of the session.
"""

from collections.abc import Iterable

import hypothesis.strategies as st
import pytest
from hypothesis import settings
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from broker_ext.delivery.ledger import PAST, ROW_MAX, Changes, InFlightMessage, Ledger
from broker_ext.delivery.window import AHEAD_BYTES_MAX, PACKET_IDS, PubrelDue, Window
from broker_ext.wire import MalformedPacket
from storage.api import (
    CLAIM_DELIVERIES_MAX,
    OWN_COPY,
    RECEIVED,
    SENT,
    UNSENT,
    Claim,
    Consumer,
    Delivery,
    Entry,
    Snapshot,
)


def entry(offset: int, payload: bytes = b"x") -> Entry:
    return Entry(offset, b"t", payload, 2)


def snapshot(
    *claims: Claim, next_packet_id: int = 1, copies: dict[int, Entry] | None = None
) -> Snapshot:
    consumer = Consumer(
        1,
        b"dev",
        b"",
        b"A" * 16,
        "g" * 32,
        100,
        next_claim=max((c.number + 1 for c in claims), default=1),
        next_copy=max(copies or (0,)) + 1,
        next_packet_id=next_packet_id,
    )
    return Snapshot(consumer, (), claims, copies or {}, frozenset())


class Outbound(Window):
    """A ``Window`` with its own ``Ledger``, and no store behind it."""

    ledger: Ledger

    def __init__(self, size: int, ahead: int) -> None:
        super().__init__(size, ahead, Ledger())

    def restore(self, snapshot: Snapshot) -> list[int]:
        self.ledger.next_claim = snapshot.consumer.next_claim
        self.ledger.next_copy = snapshot.consumer.next_copy
        super().restore(snapshot)
        return ids(inflight for inflight in self.inflights.values() if inflight.sent)

    def release_unsent(self) -> int | None:
        """Release unsent claims as a closing session does, and return the new cursor or None."""
        self.mark_unsent()
        return super().release_unsent()

    def collect(self) -> Changes:
        """Return the changes for the next commit."""
        changes = self.ledger.changes()
        self.ledger.joined = False
        return changes

    @property
    def pending(self) -> bool:
        """Whether there is something to write."""
        return self.ledger.joined


def commit(window: Outbound, changes: Changes | None = None) -> Changes:
    """Mark the changes as committed, and return them. The default is all pending changes."""
    if changes is None:
        changes = window.collect()
    window.ledger.committed(changes)
    return changes


def send_all(window: Outbound) -> list[InFlightMessage]:
    """Mark committed deliveries as sent until the window is full, and return them."""
    sent = []
    while window.ready and window.ready[0].is_due and window.sent < window.size:
        inflight = window.ready.popleft()
        if inflight.state & PAST:
            continue
        if inflight.entry is None:
            inflight.entry = entry(inflight.offset)
        window.note_sent(inflight)
        sent.append(inflight)
    return sent


def newly_claimed(changes: Changes) -> list[InFlightMessage]:
    """Return the newly claimed deliveries."""
    return [inflight for row in changes.rows for inflight in row.inflights]


def released(changes: Changes) -> list[int]:
    """The packet ids whose PUBREL is due."""
    return ids(changes.received)


def ids(inflights: Iterable[InFlightMessage]) -> list[int]:
    return [inflight.packet_id for inflight in inflights]


# ---------------------------------------------------------------------- claim, commit, send


@pytest.mark.promise("P2")
def test_a_delivery_is_ready_only_when_its_claim_is_committed() -> None:
    window = Outbound(10, 10)
    window.claim(entry(1), 1)
    assert not send_all(window)
    changes = window.collect()
    assert changes.claims == [Claim(1, (Delivery(1, 1, 1),))]
    assert not send_all(window)
    commit(window, changes)
    assert [f.offset for f in send_all(window)] == [1]


def test_deliveries_leave_in_the_order_they_were_claimed() -> None:
    window = Outbound(100, 0)
    for offset in (3, 4, 8):
        window.claim(entry(offset), 1)
    first = window.collect()
    for offset in (9, 11):
        window.claim(entry(offset), 2)
    second = window.collect()
    commit(window, first)
    commit(window, second)
    assert [(f.offset, f.packet_id) for f in send_all(window)] == [
        (3, 1),
        (4, 2),
        (8, 3),
        (9, 4),
        (11, 5),
    ]


def test_size_limits_sent_deliveries_and_ahead_limits_further_claims() -> None:
    window = Outbound(2, 3)
    for offset in range(1, 6):
        assert window.has_quota
        window.claim(entry(offset), 1)
    assert not window.has_quota
    commit(window)
    assert ids(send_all(window)) == [1, 2]
    assert window.puback(1)
    assert window.has_quota
    assert ids(send_all(window)) == [3]
    assert window.puback(3)  # out of order
    assert window.puback(2)
    assert ids(send_all(window)) == [4, 5]


def test_unsent_payload_bytes_are_bounded() -> None:
    window = Outbound(10_000, 0)
    claimed = 0
    while window.has_quota:
        claimed += 1
        window.claim(entry(claimed, bytes(100_000)), 1)
    assert window.unsent_bytes < AHEAD_BYTES_MAX + 100_000
    assert not window.low
    commit(window)
    assert len(send_all(window)) == claimed
    assert window.unsent_bytes == 0
    assert window.has_quota
    assert window.low


def test_a_message_larger_than_the_byte_limit_is_still_sent() -> None:
    window = Outbound(10, 10)
    window.claim(entry(1, bytes(AHEAD_BYTES_MAX * 2)), 1)
    assert not window.has_quota
    commit(window)
    assert ids(send_all(window)) == [1]
    assert window.has_quota


def test_a_claim_row_is_bounded() -> None:
    window = Outbound(PACKET_IDS, 0)
    for offset in range(1, 3 * ROW_MAX):
        window.claim(entry(offset), 1)
    claims = window.collect().claims
    assert [claim.number for claim in claims] == [1, 2, 3]
    assert all(len(c.deliveries) <= ROW_MAX <= CLAIM_DELIVERIES_MAX for c in claims)


# --------------------------------------------------------------------------- packet ids


def test_the_counter_wraps_past_packet_ids_that_are_in_flight() -> None:
    left = Claim(1, (Delivery(1, 65535, 1), Delivery(2, 1, 2), Delivery(3, 2, 2, RECEIVED)))
    window = Outbound(PACKET_IDS, 0)
    window.restore(snapshot(left, next_packet_id=65534))
    for offset in (4, 5, 6):
        window.claim(entry(offset), 1)
    assert [d.packet_id for c in window.collect().claims for d in c.deliveries] == [65534, 3, 4]


@pytest.mark.thorough
def test_with_every_packet_id_in_use_the_queue_waits() -> None:
    window = Outbound(PACKET_IDS, 1000)
    offset = 0
    while window.has_quota:
        offset += 1
        window.claim(entry(offset), 1)
    assert offset == len(window.inflights) == PACKET_IDS
    commit(window)
    assert len(send_all(window)) == PACKET_IDS
    assert window.puback(777)
    assert window.has_quota
    window.claim(entry(offset + 1), 1)
    assert not window.has_quota
    assert newly_claimed(commit(window))[0].packet_id == 777


def test_a_packet_id_is_not_given_again_before_its_delivery_is_settled() -> None:
    window = Outbound(3, 0)
    window.next_packet_id = 65535
    used = []
    for offset in range(1, 10):
        window.claim(entry(offset), 2)
        commit(window)
        (inflight,) = send_all(window)
        used.append(inflight.packet_id)
        window.pubrec(inflight.packet_id)
        commit(window)
        window.pubcomp(inflight.packet_id)
    assert used == [65535, *range(1, 9)]


def test_a_group_delivery_occupies_a_packet_id_and_a_slot_until_released() -> None:
    window = Outbound(2, 4)
    window.claim(entry(1), 1)
    lent, again = (InFlightMessage(None, 9, None, 1) for _ in range(2))
    assert window.add(lent)
    assert lent.packet_id == 2
    assert not window.add(again, 2)  # a retransmission whose packet id is in use
    assert window.add(again, 7)
    window.claim(entry(2), 1)
    assert sorted(window.inflights) == [1, 2, 7, 8]
    assert [d.packet_id for c in window.collect().claims for d in c.deliveries] == [1, 8]
    window.note_sent(lent)
    assert window.sent == 1
    window.release(lent)
    window.release(again)
    assert (sorted(window.inflights), window.sent) == ([1, 8], 0)


# ------------------------------------------------------------------------------ settling


def sent(qos: int, count: int = 1) -> Outbound:
    """Return a window with ``count`` sent deliveries, whose offsets and packet ids start at 1."""
    window = Outbound(100, 100)
    for offset in range(1, count + 1):
        window.claim(entry(offset), qos)
    commit(window)
    send_all(window)
    return window


def test_a_row_is_written_again_while_partly_settled_and_deleted_when_it_is_empty() -> None:
    window = sent(1, 3)
    window.puback(2)
    changes = commit(window)
    assert changes.claims == [Claim(1, (Delivery(1, 1, 1), Delivery(3, 3, 1)))]
    assert changes.settled == []
    window.puback(1)
    window.puback(3)
    changes = commit(window)
    assert (changes.claims, changes.settled) == ([], [1])
    assert not window.pending
    assert window.collect() == Changes([], (), [])


@pytest.mark.promise("P4")
def test_late_and_unknown_acknowledgements_do_nothing() -> None:
    window = sent(1, 2)
    assert window.puback(1)
    commit(window)
    assert not window.puback(1)  # again
    assert not window.puback(99)
    assert not window.pubcomp(1)
    assert window.pubrec(1) is PubrelDue.NOW
    assert not window.refused(1)
    assert not window.pending
    assert list(window.inflights) == [2]


@pytest.mark.parametrize(("qos", "fits"), [(1, "puback"), (2, "pubrec")])
def test_an_acknowledgement_of_the_wrong_type_changes_nothing(qos: int, fits: str) -> None:
    window = sent(qos)
    wrong = {"puback", "pubrec", "pubcomp"} - {fits}
    for name in wrong:
        with pytest.raises(MalformedPacket, match="does not wait for"):
            getattr(window, name)(1)
    assert not window.pending
    assert getattr(window, fits)(1)


def test_an_acknowledgement_of_an_unsent_delivery_does_nothing() -> None:
    window = Outbound(1, 10)
    for offset in (1, 2, 3):
        window.claim(entry(offset), 1)
    assert not window.puback(1)
    commit(window)
    assert not window.puback(1)
    send_all(window)
    assert not window.puback(2)
    assert ids(window.inflights.values()) == [1, 2, 3]


def test_qos_2_goes_from_pubrec_to_pubcomp_and_pubrel_waits_for_the_commit() -> None:
    window = sent(2)
    assert window.pubrec(1) is PubrelDue.AFTER_NEXT_COMMIT
    changes = window.collect()
    assert changes.claims == [Claim(1, (Delivery(1, 1, 2, RECEIVED),))]
    assert released(changes) == [1]
    commit(window, changes)
    assert window.pubcomp(1)
    assert commit(window).settled == [1]
    assert window.sent == 0


def test_a_repeated_pubrec_is_not_answered_before_the_first_one_is_committed() -> None:
    window = sent(2)
    assert window.pubrec(1) is PubrelDue.AFTER_NEXT_COMMIT
    assert window.pubrec(1) is PubrelDue.AFTER_REQUESTED_COMMIT
    changes = window.collect()
    assert window.pubrec(1) is PubrelDue.AFTER_REQUESTED_COMMIT, (
        "the write is under way, not committed"
    )
    assert released(changes) == [1]
    commit(window, changes)
    assert window.pubrec(1) is PubrelDue.NOW, "now it is answered at once"
    assert not window.pending


def test_a_pubcomp_before_its_pubrel_was_sent_is_refused() -> None:
    """The id would be free while its PUBREL is still to be sent."""
    window = sent(2)
    window.pubrec(1)
    with pytest.raises(MalformedPacket):
        window.pubcomp(1)
    changes = window.collect()
    with pytest.raises(MalformedPacket):
        window.pubcomp(1)
    commit(window, changes)
    assert window.pubcomp(1)


def test_an_unknown_pubrec_is_answered_so_that_the_client_can_finish() -> None:
    window = Outbound(10, 10)
    assert window.pubrec(5) is PubrelDue.NOW
    assert not window.pubcomp(5)


# ------------------------------------------------------------------------------- restore


def test_restored_deliveries_are_sent_first_with_their_packet_ids_and_dup() -> None:
    window = Outbound(10, 10)
    due = window.restore(
        snapshot(
            Claim(3, (Delivery(7, 12, 1), Delivery(8, 13, 2, RECEIVED), Delivery(9, 14, 2))),
            Claim(4, (Delivery(11, 3, 1, SENT, 254), Delivery(12, 4, 1, SENT, 255))),
            next_packet_id=15,
        )
    )
    assert due == [13]
    window.claim(entry(20), 1)
    commit(window)
    inflights = send_all(window)
    assert [(f.offset, f.packet_id, f.dup) for f in inflights] == [
        (7, 12, True),
        (9, 14, True),
        (11, 3, True),
        (12, 4, True),
        (20, 15, False),
    ]
    assert [f.attempts for f in inflights] == [0, 0, 254, 255, 0]
    assert window.sent == 6  # the delivery that awaits PUBREL counts too


def test_a_retained_copy_is_restored_with_its_message() -> None:
    message = Entry(0, b"t", b"retained", 1)
    window = Outbound(10, 10)
    window.add_copy(message, 1)
    changes = commit(window)
    assert changes.copies == [(1, message)]
    assert changes.claims == [Claim(1, (Delivery(1, 1, 1, SENT | OWN_COPY),))]
    again = Outbound(10, 10)
    again.restore(snapshot(*changes.claims, copies={1: message}))
    (inflight,) = send_all(again)
    assert inflight.entry == message
    assert again.puback(1)
    changes = commit(again)
    assert (changes.settled, changes.dropped_copies) == ([1], [1])
    again.add_copy(message, 1)
    assert commit(again).copies[0][0] == 2, "a number is not used again"


@pytest.mark.parametrize("qos", [1, 2])
def test_a_restored_delivery_can_be_acknowledged_before_it_is_resent(
    qos: int,
) -> None:
    """A bridge repeats its PUBREC after a reconnect. A PUBLISH after that would be a duplicate."""
    window = Outbound(10, 10)
    window.restore(snapshot(Claim(1, (Delivery(1, 5, qos), Delivery(2, 6, qos)))))
    if qos == 1:
        assert window.puback(5)
        assert commit(window).claims == [Claim(1, (Delivery(2, 6, 1),))]
    else:
        assert window.pubrec(5) is PubrelDue.AFTER_NEXT_COMMIT
        assert released(commit(window)) == [5]
    assert ids(send_all(window)) == [6]
    if qos == 2:
        assert window.pubcomp(5)
    assert window.sent == 1


def test_a_delivery_settled_before_it_is_resent_frees_its_packet_id() -> None:
    window = Outbound(10, 0)
    window.restore(snapshot(Claim(1, (Delivery(1, 1, 1),)), next_packet_id=1))
    assert window.puback(1)
    window.claim(entry(9), 1)
    commit(window)
    (inflight,) = send_all(window)
    assert (inflight.offset, inflight.packet_id) == (9, 1)
    assert window.puback(1)
    assert commit(window).settled == [2]


# ------------------------------------------------------------------------ release_unsent


def test_unsent_claims_are_released_and_the_cursor_moves_back() -> None:
    window = Outbound(2, 10)
    for offset in (4, 6, 7, 9):
        window.claim(entry(offset), 1)
    commit(window)
    assert ids(send_all(window)) == [1, 2]
    window.claim(entry(12), 1)  # not even written
    assert window.release_unsent() == 6
    changes = window.collect()
    assert changes.claims == [Claim(1, (Delivery(4, 1, 1), Delivery(6, 2, 1)))]
    assert not newly_claimed(changes)


def test_a_claim_released_during_its_commit_is_deleted_by_the_next_commit() -> None:
    window = Outbound(10, 10)
    window.claim(entry(4), 1)
    changes = window.collect()
    assert window.release_unsent() == 3
    assert window.collect().settled == [changes.claims[0].number]


def test_restored_deliveries_and_retained_copies_are_not_released() -> None:
    window = Outbound(1, 10)
    window.restore(snapshot(Claim(1, (Delivery(1, 1, 1), Delivery(2, 2, 1)))))
    send_all(window)
    window.add_copy(Entry(0, b"t", b"retained", 1), 1)
    commit(window)
    window.add_copy(Entry(0, b"t", b"retained too", 1), 1)
    assert window.release_unsent() is None
    changes = window.collect()
    states = {c.number: [d.state for d in c.deliveries] for c in changes.claims}
    assert states == {3: [OWN_COPY | UNSENT], 2: [OWN_COPY | UNSENT]}
    assert len(changes.copies) == 1
    assert len(window.inflights) == 4


def test_an_unsent_retained_copy_is_claimed_again_and_has_no_dup_flag() -> None:
    left = Claim(1, (Delivery(1, 1, 1), Delivery(1, 2, 2, OWN_COPY | UNSENT)))
    message = Entry(0, b"t", b"retained", 2)
    window = Outbound(10, 10)
    window.restore(snapshot(left, copies={1: message}))
    assert [inflight.dup for inflight in window.ready if inflight.is_due] == [True]
    assert window.release_unsent() is None
    changes = window.collect()
    assert changes.claims == [
        Claim(2, (Delivery(1, 2, 2, OWN_COPY | UNSENT),)),
        Claim(1, (Delivery(1, 1, 1),)),
    ]
    again = Outbound(10, 10)
    again.restore(snapshot(*changes.claims[::-1], copies={1: message}))
    changes = again.collect()
    assert [claim.deliveries for claim in changes.claims] == [(Delivery(1, 2, 2, OWN_COPY),)]
    assert (changes.settled, changes.copies) == ([2], ())
    assert [(inflight.dup, inflight.entry) for inflight in newly_claimed(changes)] == [
        (False, message)
    ]


# ------------------------------------------------------------------------ random histories


class DeliveryMachine(RuleBasedStateMachine):
    """A model of one session, its store and its client, with random disconnects and crashes.

    The client acknowledges in any order, late, twice or never. Across connections, the client
    remembers the packet ids of unfinished QoS 2 messages.
    """

    def __init__(self) -> None:
        super().__init__()
        self.claims: dict[int, Claim] = {}
        self.copies: dict[int, Entry] = {}
        self.cursor = 0
        self.next_claim = 1
        self.next_copy = 1
        self.next_packet_id = 1
        self.head = 0
        self.flying: list[tuple[Changes, int, int]] = []
        self.wire: list[InFlightMessage] = []
        self.taken: dict[int, int] = {}  # offset -> copies that the application received
        self.half: dict[int, int] = {}  # QoS 2: packet id -> offset, PUBREC sent
        self.last_sent = 0
        self.connect()

    def connect(self) -> None:
        self.window = Outbound(3, 4)
        self.at = self.cursor
        due = self.window.restore(
            Snapshot(
                Consumer(
                    1,
                    b"dev",
                    b"",
                    b"A" * 16,
                    "g" * 32,
                    self.cursor,
                    self.next_claim,
                    self.next_copy,
                    self.next_packet_id,
                ),
                (),
                tuple(self.claims[number] for number in sorted(self.claims)),
                dict(self.copies),
                frozenset(),
            )
        )
        self.wire = []
        self.flying = []
        self.last_sent = 0
        self.restored = list(self.window.inflights)
        self.got_pubrel = set(due)

    def apply(self, changes: Changes, cursor: int, next_packet_id: int) -> None:
        """Apply one ``Advance`` operation, with the same checks as the store."""
        for number in (*(c.number for c in changes.claims), *changes.settled):
            assert number in self.claims or number >= self.next_claim, "ClaimNotHeld"
        for claim in changes.claims:
            assert claim.deliveries
            self.claims[claim.number] = claim
            self.next_claim = max(self.next_claim, claim.number + 1)
        for number in changes.settled:
            self.claims.pop(number)
        for number, message in changes.copies:
            self.copies[number] = message
            self.next_copy = max(self.next_copy, number + 1)
        for number in changes.dropped_copies:
            del self.copies[number]
        self.cursor = cursor
        if newly_claimed(changes):
            self.next_packet_id = next_packet_id

    # -------------------------------------------------------------------------- the broker

    @rule(count=st.integers(1, 9))
    def publish(self, count: int) -> None:
        self.head += count

    @precondition(lambda self: self.window.has_quota and self.at < self.head)
    @rule(qos=st.sampled_from([1, 2]))
    def claim(self, qos: int) -> None:
        self.at += 1
        self.window.claim(entry(self.at), qos)

    @precondition(lambda self: self.window.has_quota)
    @rule()
    def add_copy(self) -> None:
        self.window.add_copy(Entry(0, b"t", b"r", 1), 1)

    @rule()
    def collect(self) -> None:
        self.flying.append((self.window.collect(), self.at, self.window.next_packet_id))

    @precondition(lambda self: self.flying)
    @rule()
    def committed(self) -> None:
        changes, cursor, next_packet_id = self.flying.pop(0)
        self.apply(changes, cursor, next_packet_id)
        commit(self.window, changes)
        self.got_pubrel.update(released(changes))

    @rule()
    def send(self) -> None:
        for inflight in send_all(self.window):
            stored = [d for c in self.claims.values() for d in c.deliveries]
            assert any(
                (d.packet_id, d.offset) == (inflight.packet_id, inflight.offset) for d in stored
            ), "sent before its claim was committed (P2)"
            if not inflight.state & OWN_COPY:
                assert inflight.offset > self.last_sent, "out of order"
                self.last_sent = inflight.offset
            assert not inflight.dup or inflight.packet_id in self.restored
            self.wire.append(inflight)

    @rule()
    def disconnect(self) -> None:
        back = self.window.release_unsent()
        if back is not None:
            self.at = min(back, self.at)
        for changes, cursor, next_packet_id in self.flying:
            self.apply(changes, cursor, next_packet_id)
        self.apply(self.window.collect(), self.at, self.window.next_packet_id)
        self.connect()

    @rule(landed=st.integers(0, 3))
    def crash(self, landed: int) -> None:
        for changes, cursor, next_packet_id in self.flying[:landed]:
            self.apply(changes, cursor, next_packet_id)
        self.connect()

    # -------------------------------------------------------------------------- the client

    @precondition(lambda self: self.wire)
    @rule(which=st.integers(0, 20))
    def client_takes(self, which: int) -> None:
        inflight = self.wire[which % len(self.wire)]
        if inflight.state & OWN_COPY:
            self.window.puback(inflight.packet_id)
        elif inflight.qos == 1:
            if self.window.puback(inflight.packet_id):
                self.taken[inflight.offset] = 1
        elif inflight.packet_id not in self.half and inflight.offset not in self.taken:
            self.half[inflight.packet_id] = inflight.offset
            self.taken[inflight.offset] = 1
            self.window.pubrec(inflight.packet_id)
        elif self.half.get(inflight.packet_id) == inflight.offset:
            self.window.pubrec(inflight.packet_id)  # a copy with DUP, or a repetition

    @precondition(lambda self: self.half)
    @rule(which=st.integers(0, 20))
    def client_repeats_its_pubrec(self, which: int) -> None:
        packet_id = sorted(self.half)[which % len(self.half)]
        if self.window.pubrec(packet_id) is PubrelDue.NOW:
            self.got_pubrel.add(packet_id)

    @precondition(lambda self: self.got_pubrel)
    @rule()
    def client_completes(self) -> None:
        packet_id = self.got_pubrel.pop()
        if packet_id in self.half:
            stored = [d for c in self.claims.values() for d in c.deliveries]
            assert all(d.state & RECEIVED for d in stored if d.packet_id == packet_id), (
                "PUBREL before 'received' was committed (P5)"
            )
            del self.half[packet_id]
        self.window.pubcomp(packet_id)

    @rule(packet_id=st.integers(1, 20))
    def a_stray_acknowledgement(self, packet_id: int) -> None:
        if packet_id not in self.window.inflights:
            assert not self.window.puback(packet_id)
            assert not self.window.pubcomp(packet_id)

    # ------------------------------------------------------------------------- invariants

    @invariant()
    def packet_ids_are_unique_and_nothing_is_lost(self) -> None:
        stored = [d for c in self.claims.values() for d in c.deliveries]
        assert len({d.packet_id for d in stored}) == len(stored)
        unsettled = {d.offset for d in stored if not d.state & OWN_COPY}
        for offset in range(1, self.cursor + 1):
            assert offset in unsettled or offset in self.taken, "neither stored nor taken"
        assert {d.offset for d in stored if d.state & OWN_COPY} == set(self.copies)

    @invariant()
    def the_window_holds(self) -> None:
        assert 0 <= self.window.sent <= max(self.window.size, len(self.restored))
        assert self.window.sent == sum(inflight.sent for inflight in self.window.inflights.values())
        assert self.window.unsent_bytes >= 0

    @initialize()
    def begin(self) -> None:
        self.head = 3


@pytest.mark.thorough
def test_random_operations_lose_no_delivery_and_keep_packet_ids_unique(long: bool) -> None:
    run_state_machine_as_test(
        DeliveryMachine,
        settings=settings(max_examples=5000 if long else 80, stateful_step_count=60, deadline=None),
    )
