"""Decides when a client has read a CONNACK that reports a reset, a gap or an unchecked resume.

A CONNACK can be lost, so the broker repeats the notice until the client has read it. But MQTT does
not acknowledge CONNACK, and a client may send packets without waiting for CONNACK (section 3.1.4).
SUBSCRIBE, PUBLISH, PINGREQ and DISCONNECT therefore prove nothing by themselves. The CONNACK counts
as read in these cases:

- The client answers a later packet: with PUBACK, PUBREC or PUBCOMP for a delivery, or with PUBREL.
- The client still sends after two Keep Alive periods. A client that received nothing would have
  closed its connection by then.
- The client has subscribed or published on REPORTS_MAX connections. A sleeping sensor may never
  have a packet to answer. If all those CONNACKs were lost, the client misses the notice.
- A bridge publishes or subscribes, because bridges wait for their CONNACK.

A client must discard its unacknowledged publishes at each Session Present 0 [MQTT5-3.2.2-5]. So a
reset is repeated with Session Present 1 where that hides nothing (``is_present``).
"""

from typing import Final

from broker_ext.delivery.window import Window
from broker_ext.history.record import Record
from broker_ext.wire import (
    Connect,
    Disconnect,
    LongRequest,
    Packet,
    Property,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    ReasonString,
    Subscribe,
)
from broker_ext.wire.home import INLINE
from storage.api import NO_NOTICE, Notice, Snapshot
from storage.rows.names import NameCache

IS_BRIDGE: Final = b"client", b"bridge"
"""The User Property that marks a bridge's CONNECT. Before MQTT 5, the protocol level does."""
REPORTS_MAX: Final = 3
TIMEOUT_MIN_S: Final = 30
"""Clients with a short Keep Alive may have a longer timeout for their CONNACK."""
TIMEOUT_WITHOUT_KEEP_ALIVE_S: Final = 120
UNANSWERED_MAX: Final = 2
"""After this many reports without an answer, the client gets a short report."""
REPORT_BYTES_MIN: Final = 64
"""The smallest Maximum Packet Size at which a CONNACK has room for the property ``resume``."""
REPEATED_RESET: Final = b"reset", b"repeated"
"""The User Property that tells a reset with Session Present 1 from a gap or an unchecked resume."""
CLIENTS_MAX: Final = 100_000
CLIENT_ID_BYTES_MAX: Final = 8 << 20
"""Limits of ``UnansweredReports``: the number of client ids, and their total size."""


def comes_from_bridge(connect: Connect) -> bool:
    """Return whether the client says that it is a bridge, in any version of MQTT."""
    pairs = connect.properties.all(Property.USER_PROPERTY) if connect.properties else ()
    return connect.is_bridge or IS_BRIDGE in pairs


def has_subscribed_again(snapshot: Snapshot, notice: Notice) -> bool:
    """Return whether a client has subscribed since a 409 or 410 was first reported to the client.

    Subscriptions alone do not show that, because a plugin can subscribe for an offline client.
    """
    return bool(notice.code and notice.times and snapshot.subscriptions)


def is_present(connect: Connect, snapshot: Snapshot, notice: Notice) -> bool:
    """Return the Session Present flag for a stored session.

    While a reset is pending, the flag is set only for a client that has subscribed again, and that
    can read the reset from the property ``resume``. Bridges and the program's own subscriptions
    act on the flag.
    """
    if not notice.is_reset:
        return True
    if connect.version < 5 or comes_from_bridge(connect) or connect.client_id.startswith(INLINE):
        return False
    bytes_max = connect.properties and connect.properties.get(Property.MAXIMUM_PACKET_SIZE)
    has_room = not bytes_max or bytes_max >= REPORT_BYTES_MIN
    return has_room and has_subscribed_again(snapshot, notice)


class UnansweredReports:
    """Counts how often each client has hung up at a CONNACK that reports a notice.

    A device may have a receive buffer of 128 bytes, and state no Maximum Packet Size. Such a device
    fails at every full report, so its notice would never end. The counts are kept only in memory.
    """

    def __init__(self) -> None:
        self._counts: NameCache[bytes, int] = NameCache(CLIENTS_MAX, CLIENT_ID_BYTES_MAX)

    def connection_ended(self, client_id: bytes, watch: ConnackWatch) -> None:
        """Count an unanswered report, or forget a client that has read its report."""
        if watch.is_read:
            self._counts.pop(client_id, None)
        elif not watch.is_answered:
            count = self._counts.get(client_id, 0)
            self._counts.keep(client_id, count + 1, 0 if count else len(client_id))

    def fit(self, client_id: bytes, report: ReasonString) -> ReasonString:
        """Return the report, or only its essential properties if the client keeps hanging up."""
        if self._counts.get(client_id, 0) < UNANSWERED_MAX:
            return report
        kept = (pair for pair in report.pairs if pair[0] == b"resume" or pair == REPEATED_RESET)
        return ReasonString(pairs=tuple(kept))


class ConnackWatch:
    """Watches the packets of one connection until ``is_read``, and then clears the record's notice.

    inbound: the session's unreleased QoS 2 packet ids.
    window: the session's deliveries in flight.
    keep_alive_s: the Keep Alive that the client asked for. A Server Keep Alive does not count,
        because it is in the CONNACK that the client may have lost.
    present: the CONNACK's Session Present flag.
    is_read: the client is known, or presumed, to have read the CONNACK.
    is_answered: a packet other than DISCONNECT has arrived after the CONNACK was sent.
    """

    def __init__(
        self, record: Record, inbound: set[int], window: Window, keep_alive_s: int, *, present: bool
    ) -> None:
        self.is_read = False
        self.is_answered = False
        self._record = record
        self._inbound = inbound
        self._window = window
        self._present = present
        self._earlier_ids = set(inbound) if record.notice.is_reset else set()
        """The unreleased QoS 2 packet ids of earlier connections, while a reset is reported.

        A client may discard its state at each Session Present 0 [MQTT5-3.2.2-5], and reuse these
        ids. So such an id marks a retransmission only in a PUBLISH with DUP, and only until the
        CONNACK counts as read. A bridge keeps its in-flight messages, but never has such ids,
        because its first PUBLISH clears the notice. At Session Present 1, the client keeps its
        state, and so does the broker.
        """
        self._is_active = False
        """The client has subscribed or published."""
        self._is_bridge = False
        timeout_s = max(2 * keep_alive_s or TIMEOUT_WITHOUT_KEEP_ALIVE_S, TIMEOUT_MIN_S)
        self._presumed_at_s = record.committer.clock.monotonic() + timeout_s

    def begin(self, connect: Connect, packets: list[Packet]) -> None:
        """Look at the CONNECT, and at the packets that came before the CONNACK."""
        self._is_bridge = comes_from_bridge(connect)
        self.observe(packets, are_early=True)

    def observe(self, packets: list[Packet], *, are_early: bool = False) -> None:
        """Look at packets before they are handled.

        are_early: the packets came before the CONNACK.
        """
        is_read = False
        for packet in packets:
            if type(packet) is Publish:
                self._published(packet)
            elif type(packet.head if type(packet) is LongRequest else packet) is Subscribe:
                self._count_connection()
            if not are_early and type(packet) is not Disconnect:
                self.is_answered = True
                is_read = is_read or self._shows_reading(packet)
        if is_read:
            self._confirm()

    def connection_ended(self) -> None:
        """End the notice if the client has subscribed or published on REPORTS_MAX connections.

        Call this method before the session's last write.
        """
        if self._is_active and not self.is_read and self._record.notice.times >= REPORTS_MAX:
            self._confirm()

    def _count_connection(self) -> None:
        """Count the connection at its first SUBSCRIBE or PUBLISH, because a crash may end it."""
        if not self._is_active and self._record.untold_gap == NO_NOTICE:
            notice = self._record.notice
            self._record.notify(notice._replace(times=min(notice.times + 1, REPORTS_MAX)))
        self._is_active = True

    def _shows_reading(self, packet: Packet) -> bool:
        """Return whether a packet shows that the client has read the CONNACK."""
        match packet:
            case Puback() | Pubrec() | Pubcomp():
                inflight = self._window.inflights.get(packet.packet_id)
                return inflight is not None and (inflight.sent or inflight.dup)
            case Pubrel() if packet.packet_id in self._earlier_ids:
                self._earlier_ids.discard(packet.packet_id)
                return False  # retransmissions of the client's other messages may follow
            case Pubrel():
                return packet.packet_id in self._inbound
            case Publish() | Subscribe() if self._is_bridge:
                return True
        return self._record.committer.clock.monotonic() >= self._presumed_at_s

    def _published(self, packet: Publish) -> None:
        self._count_connection()
        if packet.qos == 2 and packet.packet_id in self._earlier_ids:
            self._earlier_ids.discard(packet.packet_id)
            if not (packet.dup or self._present):
                self._release(packet.packet_id)

    def _release(self, packet_id: int) -> None:
        self._inbound.discard(packet_id)
        self._record.release_inbound(packet_id)

    def _confirm(self) -> None:
        """Clear what CONNACK has reported. From now on the session is present [MQTT-3.1.2-4]."""
        self.is_read = True
        if self._earlier_ids and not self._present:
            while self._earlier_ids:
                self._release(self._earlier_ids.pop())
            self._record.collect()  # without the notice, these ids would hide new messages
        self._record.notify(self._record.untold_gap)
