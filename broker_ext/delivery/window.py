"""The deliveries of one connection, its own and those of groups: packet ids, the window, and the
handshakes of QoS 1 and 2. Pure: no socket, no clock, no store.

A delivery (``InFlightMessage``) goes

    claimed -> committed (due) -> sent -> [received, QoS 2] -> settled

Rule 1. A delivery is sent after the commit that holds its claim (P2).
Rule 2. Deliveries are sent in the order of their claims. Those of an earlier connection come first
        (P6).
Rule 3. No other delivery has its packet id until it is settled.
Rule 4. PUBREL is sent after the commit that holds "received" (P5).

Up to ``ahead`` deliveries are claimed before the client has room for them. So the next PUBLISH
follows an acknowledgement without waiting for the disk.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from broker_ext.delivery.ledger import RECEIVING, SETTLED, InFlightMessage, Ledger
from broker_ext.routing.options import PLAIN, Options
from broker_ext.wire import MalformedPacket, ProtocolError
from storage.api import HELD, RECEIVED, SENT, UNSENT, Entry, Snapshot

PACKET_IDS: Final = 65_535
AHEAD_BYTES_MAX: Final = 1 << 20
"""Payloads and properties in memory of deliveries that are not sent yet."""
MESSAGE_BYTES: Final = 256
"""Memory of a message with QoS 0, beside its payload and topic."""


def _wrong_type() -> MalformedPacket:
    """An acknowledgement does not fit the delivery that has its packet id. If no delivery has the
    id, that is no error: the broker may have finished before its client."""
    return ProtocolError("an acknowledgement that the message does not wait for", "MQTT-4.8.0-1")


_SENT: Final = tuple(InFlightMessage(None, 0, None, qos, sent=True) for qos in (0, 1, 2))
_RECEIVED: Final = InFlightMessage(None, 0, None, 2, RECEIVED, sent=True)
"""They stand for all deliveries of transient sessions that were sent and are in this state."""


class Window:
    """The deliveries under way to one client.

    size: how many may be sent and not settled (1..65535). ahead: how many more may be claimed.
    ledger: stores the session's own deliveries, None = the session is transient.
    ready: the send queue: own deliveries of any QoS in their order, due or not. parked: see
    ``park``. unsent_bytes: of all queued deliveries. qos0_bytes: of all QoS 0 messages that wait.
    """

    __slots__ = (
        "_last_claimed",
        "flights",
        "ledger",
        "limit",
        "next_packet_id",
        "parked",
        "qos0_bytes",
        "ready",
        "sent",
        "size",
        "unsent_bytes",
    )

    def __init__(self, size: int, ahead: int, ledger: Ledger | None) -> None:
        self.size = size
        self.limit = min(size + ahead, PACKET_IDS)
        self.ledger = ledger
        self.flights: dict[int, InFlightMessage] = {}
        self.ready: deque[InFlightMessage] = deque()
        self.parked: list[InFlightMessage] = []
        self.qos0_bytes = 0
        self.sent = 0
        self.unsent_bytes = 0
        self.next_packet_id = 1
        self._last_claimed: InFlightMessage | None = None

    # -------------------------------------------------------------------------- claiming

    def restore(self, snapshot: Snapshot) -> None:
        """Continue the deliveries of earlier connections. Those that need only their PUBREL count
        as sent."""
        ledger = self.ledger
        assert ledger is not None
        self.next_packet_id = snapshot.consumer.next_packet_id or 1
        for claim in snapshot.claims:
            flights = [
                InFlightMessage(ledger, d.offset, None, d.qos, d.state) for d in claim.deliveries
            ]
            ledger.restore(claim, flights)
            for flight in flights:
                self.flights[flight.packet_id] = flight
                if flight.state & HELD:
                    flight.entry = snapshot.held.get(flight.offset)
                if flight.state & UNSENT and flight.entry is not None:
                    # no connection has sent it: before this one does, the store must know
                    flight.state &= ~UNSENT
                    ledger.claim(flight)
                    self.unsent_bytes += _size(flight.entry)
                    continue
                flight.dup = True
                if flight.state & RECEIVED:
                    flight.sent = True
                    self.sent += 1
                else:
                    self.ready.append(flight)
        self.ready.extend(ledger.claiming)

    def avoid_packet_ids(self) -> None:
        """Continue half of all packet ids further. The store is a backup, so the client may have
        had later deliveries, and would take a new message with one of their ids for a repetition
        [MQTT-4.3.3-2]."""
        self.next_packet_id = (self.next_packet_id + PACKET_IDS // 2) % PACKET_IDS + 1

    @property
    def room(self) -> bool:
        """Whether another delivery may be claimed."""
        claimed = len(self.flights)
        if claimed >= self.limit and claimed >= min(self.limit + len(self.parked), PACKET_IDS):
            return False
        return self.unsent_bytes < AHEAD_BYTES_MAX

    @property
    def low(self) -> bool:
        """Whether so few are claimed that it is time to look for more."""
        claimed = len(self.flights) - len(self.parked)
        return claimed * 2 <= self.limit and self.unsent_bytes * 2 < AHEAD_BYTES_MAX

    def add(self, flight: InFlightMessage, packet_id: int = 0) -> bool:
        """Add a delivery under a free packet id, or under the one that it had before. False: that
        id is in use."""
        if not packet_id:
            packet_id = self._free_id()
            if flight.entry is not None:
                self.unsent_bytes += _size(flight.entry)
        elif packet_id in self.flights:
            return False
        flight.packet_id = packet_id
        self.flights[packet_id] = flight
        return True

    def _free_id(self) -> int:
        """Return a packet id that is not in use [MQTT-2.3.1-4]. There must be one."""
        packet_id = self.next_packet_id
        while packet_id in self.flights:
            packet_id = packet_id % PACKET_IDS + 1
        self.next_packet_id = packet_id % PACKET_IDS + 1
        return packet_id

    def claim(self, entry: Entry, qos: int, options: Options = PLAIN) -> bool:
        """Claim the delivery of an entry of the history. False: there is no ``room``."""
        if not self.room:
            return False
        ledger = self.ledger
        assert ledger is not None
        packet_id = self.next_packet_id
        if packet_id in self.flights:
            packet_id = self._free_id()
        self.next_packet_id = packet_id % PACKET_IDS + 1
        flight = InFlightMessage(ledger, entry.offset, entry, qos, SENT, options, packet_id)
        self.flights[packet_id] = self._last_claimed = flight
        self.unsent_bytes += len(entry.payload) + len(entry.properties)
        self.ready.append(flight)
        ledger.claim(flight)
        return True

    def begin(self, qos: int) -> int:
        """Count a message of a transient session that is sent at once. Returns its packet id."""
        packet_id = self.next_packet_id
        if packet_id in self.flights:
            packet_id = self._free_id()
        self.next_packet_id = packet_id % PACKET_IDS + 1
        self.flights[packet_id] = _SENT[qos]
        self.sent += 1
        return packet_id

    def queue(self, entry: Entry, qos: int, options: Options) -> InFlightMessage:
        """Add a message of a transient session that has to wait."""
        flight = InFlightMessage(None, 0, entry, qos, SENT, options)
        self.add(flight)
        self.ready.append(flight)
        return flight

    def hold(self, message: Entry, qos: int) -> None:
        """Claim a message that is not in the history. The store holds a copy until it is
        settled."""
        flight = InFlightMessage(self.ledger, 0, message, qos, SENT | HELD)
        self.add(flight)
        self.ready.append(flight)
        if self.ledger is not None:
            self.ledger.hold(flight, message)

    def add_qos0(self, flight: InFlightMessage, queue: deque[InFlightMessage]) -> None:
        """Queue a QoS 0 delivery. It has no packet id, and ends with ``discard``."""
        size = qos0_bytes(flight)
        self.unsent_bytes += size
        self.qos0_bytes += size
        queue.append(flight)

    def add_retained_qos0(self, message: Entry) -> None:
        """Queue a retained message with QoS 0. It is due after the commit that calls it sent."""
        flight = InFlightMessage(None, 0, message, 0, SENT | HELD, is_due=self.ledger is None)
        self.add_qos0(flight, self.ready)
        if self.ledger is not None:
            self.ledger.qos0.append(flight)

    def park(self, flight: InFlightMessage) -> None:
        """Keep a delivery that has left its queue unsent, so that it takes no room from others."""
        self.parked.append(flight)
        self.unsent_bytes -= _unsent_bytes(flight)

    def unpark(self) -> None:
        """Put all parked deliveries back, first in the queue."""
        self.unsent_bytes += sum(map(_unsent_bytes, self.parked))
        self.ready.extendleft(reversed(self.parked))
        self.parked.clear()

    # --------------------------------------------------------------------------- settling

    def discard(self, flight: InFlightMessage) -> None:
        """End a delivery of any QoS without an acknowledgement."""
        if flight.qos:
            self.settle(flight.packet_id)
            return
        size = qos0_bytes(flight)
        self.unsent_bytes -= size
        self.qos0_bytes -= size
        flight.state |= SETTLED

    def settle(self, packet_id: int) -> None:
        """End a delivery."""
        flight = self.flights.pop(packet_id)
        if not flight.sent:
            self.note_sent(flight)
            flight.entry = None  # if it is in ``ready``, it is passed over
        self.sent -= 1
        if flight.owner is not None:
            flight.owner.settle(flight)

    def release(self, flight: InFlightMessage) -> None:
        """Remove a delivery of a group, which may go to another member."""
        del self.flights[flight.packet_id]
        was_sent = flight.sent
        if not was_sent:
            self.note_sent(flight)
        flight.sent = was_sent
        self.sent -= 1

    def puback(self, packet_id: int) -> bool:
        """Handle a PUBACK. False: no delivery has this packet id. Raises MalformedPacket if the
        delivery waits for another acknowledgement, as the next methods do."""
        flight = self.flights.get(packet_id)
        if flight is None or not (flight.sent or flight.dup):
            return False
        if flight.qos != 1:
            raise _wrong_type()
        if flight.sent:  # as ``settle``, and one call less for each message
            del self.flights[packet_id]
            self.sent -= 1
            if flight.owner is not None:
                flight.owner.settle(flight)
        else:
            self.settle(packet_id)
        return True

    def pubrec(self, packet_id: int) -> bool | None:
        """Handle a PUBREC. Returns when PUBREL is due: after the next commit (True), after the
        commit that an earlier PUBREC waits for (False), or at once (None). An unknown id is
        answered, too, so that the client can finish [MQTT-4.3.3-1]."""
        flight = self.flights.get(packet_id)
        if flight is None or not (flight.sent or flight.dup):
            return None
        if flight.qos != 2:
            raise _wrong_type()
        if flight.state & RECEIVED:
            return False if flight.state & RECEIVING else None
        if flight.owner is None:
            self.flights[packet_id] = _RECEIVED
            return None
        flight.state |= RECEIVED
        if not flight.sent:
            self.note_sent(flight)
        flight.entry = None
        return True if flight.owner.receive(flight) else None

    def refused(self, packet_id: int) -> bool:
        """Handle a PUBREC with a reason code of 0x80 or above, which ends the delivery. False: no
        delivery with this packet id waits for a PUBREC."""
        flight = self.flights.get(packet_id)
        if flight is None or not (flight.sent or flight.dup):
            return False
        if flight.qos != 2:
            raise _wrong_type()
        if flight.state & RECEIVED:
            return False
        self.settle(packet_id)
        return True

    def pubcomp(self, packet_id: int) -> bool:
        """Handle a PUBCOMP. False: no delivery has this packet id."""
        flight = self.flights.get(packet_id)
        if flight is None or not (flight.sent or flight.dup):
            return False
        if flight.state & (RECEIVED | RECEIVING) != RECEIVED:
            raise _wrong_type()  # no PUBREL was sent
        self.settle(packet_id)
        return True

    # ---------------------------------------------------------------------------- sending

    def note_sent(self, flight: InFlightMessage) -> None:
        """Note that a delivery is sent now, or that its client has acknowledged it."""
        flight.sent = True
        self.sent += 1
        entry = flight.entry
        if entry is not None and not flight.dup:
            self.unsent_bytes -= len(entry.payload) + len(entry.properties)

    # ------------------------------------------------------------- at the end of a connection

    def count_attempt(self) -> None:
        """Count an attempt for the first unacknowledged delivery."""
        for flight in self.flights.values():
            if flight.sent and not flight.state & RECEIVED and flight.owner is not None:
                flight.owner.count_attempt(flight)
                return

    @property
    def has_unsent(self) -> bool:
        """Whether claimed entries of the history are not sent yet."""
        return self._last_claimed is not None and not self._last_claimed.sent

    def _unsent(self) -> list[InFlightMessage]:
        """Return the session's own deliveries that no connection has sent."""
        return [
            flight
            for flight in self.flights.values()
            if flight.owner is self.ledger and not (flight.sent or flight.dup)
        ]

    def release_unsent(self) -> int | None:
        """Settle deliveries that no connection has sent, since the history has their messages.

        Returns the cursor to go back to, None = there were none. Held messages stay claimed.
        """
        if self.ledger is None:
            return None
        unsent = [flight for flight in self._unsent() if not flight.state & HELD]
        for flight in unsent:
            self.settle(flight.packet_id)
        return min((flight.offset - 1 for flight in unsent), default=None)

    def mark_unsent(self) -> None:
        """Store which held messages no connection has sent, so that they come without DUP."""
        assert self.ledger is not None
        for flight in self._unsent():
            if flight.state & HELD:
                flight.state |= UNSENT
                self.ledger.change(flight)


def _size(message: Entry) -> int:
    return len(message.payload) + len(message.properties)


def _unsent_bytes(flight: InFlightMessage) -> int:
    return 0 if flight.dup or flight.entry is None else _size(flight.entry)


def qos0_bytes(flight: InFlightMessage) -> int:
    """Return the memory that a waiting QoS 0 delivery takes."""
    assert flight.entry is not None
    return flight.entry.size + MESSAGE_BYTES
