"""Whether a client has read a CONNACK that tells of a reset, a gap or an unchecked resume.

MQTT has no acknowledgement of CONNACK, and a client need not wait for it (section 3.1.4). So its
SUBSCRIBE, PUBLISH, PINGREQ and DISCONNECT prove nothing, whenever they arrive.

Rule 1. A client that answers a packet has read the CONNACK before it: PUBACK, PUBREC or PUBCOMP for
        a delivery, PUBREL for a PUBREC.
Rule 2. A client that still sends after two Keep Alive periods is taken to have read it. One that
        receives nothing closes its connection before that.
Rule 3. So is a client without subscriptions after PUBLISHER_CONNACKS connections on which it
        published. It may never have anything to answer.
Rule 4. A client may discard its state at each Session Present 0 [MQTT5-3.2.2-5], while the record
        keeps the QoS 2 packet ids of earlier connections. Such an id stands for a repetition only
        in a PUBLISH with DUP, and only until the client is known to have read the CONNACK.
Rule 5. A bridge waits for its CONNACK, so its PUBLISH or SUBSCRIBE shows that it has read it. Thus
        rule 4 never applies to its packet ids: it does not discard its messages in flight.
"""

from __future__ import annotations

from typing import Final

from broker_ext.sessions.client import Client
from broker_ext.sessions.publisher import Publisher
from broker_ext.sessions.subscriber import Subscriber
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
    Subscribe,
)
from storage.api import Notice

IS_BRIDGE: Final = b"client", b"bridge"
"""A User Property of CONNECT. Before MQTT 5, the protocol level says this."""
PUBLISHER_CONNACKS: Final = 3
PATIENCE_MIN_S: Final = 30
"""Clients with a short Keep Alive may have a longer timeout for their CONNACK."""
PATIENCE_WITHOUT_KEEP_ALIVE_S: Final = 120


class ConnackWatch:
    """Watches the packets of one connection until ``is_read``.

    keep_alive_s: the Keep Alive that the client asked for. A Server Keep Alive does not count,
        because it is in the CONNACK that the client may have lost.
    is_read: the client is known, or presumed, to have read the CONNACK.
    """

    def __init__(
        self, client: Client, publisher: Publisher, subscriber: Subscriber, keep_alive_s: int
    ) -> None:
        self.is_read = False
        self._client = client
        self._inbound = publisher.inbound
        self._subscriber = subscriber
        is_reset = client.record is not None and not client.record.is_known
        self._earlier_ids = set(publisher.inbound) if is_reset else set()
        self._has_published = False
        self._has_subscribed = False
        self._is_bridge = False
        patience_s = max(2 * keep_alive_s or PATIENCE_WITHOUT_KEEP_ALIVE_S, PATIENCE_MIN_S)
        self._presumed_at_s = client.committer.clock.monotonic() + patience_s

    def begin(self, connect: Connect, packets: list[Packet]) -> None:
        """Look at the CONNECT, and at the packets that came before the CONNACK."""
        pairs = connect.properties.all(Property.USER_PROPERTY) if connect.properties else ()
        self._is_bridge = connect.is_bridge or IS_BRIDGE in pairs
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
                self._has_subscribed = True
            is_read = is_read or (not are_early and self._shows_reading(packet))
        if is_read:
            self._confirm()

    def connection_ended(self, *, has_subscriptions: bool) -> None:
        """Apply rule 3. Call it before the session's last write."""
        if self.is_read or has_subscriptions or self._has_subscribed or not self._has_published:
            return
        if (record := self._client.record) is None:
            return
        notice = record.notice or Notice()
        if notice.times + 1 < PUBLISHER_CONNACKS:
            record.notify(notice._replace(times=notice.times + 1))
        else:
            self._confirm()

    def _shows_reading(self, packet: Packet) -> bool:
        match packet:
            case Puback() | Pubrec() | Pubcomp():
                inflight = self._subscriber.window.inflights.get(packet.packet_id)
                return inflight is not None and (inflight.sent or inflight.dup)
            case Pubrel() if packet.packet_id in self._earlier_ids:
                self._earlier_ids.discard(packet.packet_id)
                return False  # repetitions of its other messages may follow
            case Pubrel():
                return packet.packet_id in self._inbound
            case Publish() | Subscribe() if self._is_bridge:
                return True
            case Disconnect():
                return False
        return self._client.committer.clock.monotonic() >= self._presumed_at_s

    def _published(self, packet: Publish) -> None:
        self._has_published = True
        if packet.qos == 2 and packet.packet_id in self._earlier_ids:
            self._earlier_ids.discard(packet.packet_id)
            if not packet.dup:
                self._release(packet.packet_id)

    def _release(self, packet_id: int) -> None:
        self._inbound.discard(packet_id)
        if self._client.record is not None:
            self._client.record.release_inbound(packet_id)

    def _confirm(self) -> None:
        """Stop telling of the loss. From now on the session counts as present (``is_untold``)."""
        self.is_read = True
        client = self._client
        client.parts.losses.told(client.id)
        while self._earlier_ids:
            self._release(self._earlier_ids.pop())
        if client.record is not None:
            client.record.notify(None)
            self._subscriber.bind()
        if client.record is not None and not client.record.is_known:
            client.record.is_known = True
            client.record.save_position(lazy=True)
