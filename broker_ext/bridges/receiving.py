"""PUBLISH from the remote broker of a bridge.

Rule 1. The session acknowledges a message after its commit, and recognises a repeated QoS 2 message
        by its stored packet id (P1, P5).
Rule 2. No message is refused: the remote broker would delete it. While the store cannot write, the
        acknowledgement waits.
Rule 3. A stored packet id of a session that the remote broker has lost must not hide a new message.
        Session Present 0 deletes all ids. That CONNACK may be lost, so an id of an earlier
        connection stands for a repetition only in a PUBLISH with DUP [MQTT-3.3.1-1].
Rule 4. While the disk is nearly full, a message that has to be stored is ignored, and so are all
        behind it but QoS 0. The remote broker keeps them for the next connection. The socket is
        still read, because the acknowledgements of outbound messages are what frees space.
"""

from __future__ import annotations

from broker_ext.bridges.topics import TopicMap
from broker_ext.metrics.bridges import BridgeMetrics
from broker_ext.metrics.counters import DropReason
from broker_ext.sessions.session import Session
from broker_ext.wire import PACKET_ID, PUBACK_HEAD, PUBREC_HEAD, Property, Publish


class BridgeReceiver:
    """Hands the inbound messages of one connection to its session.

    is_stalled: messages were ignored for lack of disk space (rule 4).
    """

    def __init__(self, session: Session, topics: TopicMap, metrics: BridgeMetrics) -> None:
        self.is_stalled = False
        self._client = session.client
        self._publisher = session.publisher
        self._topics = topics
        self._metrics = metrics
        self._earlier_ids = set(session.publisher.inbound)

    def forget_packet_ids(self) -> None:
        """Delete all stored packet ids: the remote broker has begun a new session."""
        for packet_id in list(self._earlier_ids):
            self._release(packet_id)

    def _release(self, packet_id: int) -> None:
        assert self._client.record is not None
        self._earlier_ids.discard(packet_id)
        self._publisher.inbound.discard(packet_id)
        self._client.record.release_inbound(packet_id)

    def publish(self, packet: Publish) -> None:
        """Route a message under its local topic."""
        client, qos, packet_id = self._client, packet.qos, packet.packet_id
        if qos == 2 and packet_id in self._earlier_ids and not packet.dup:
            self._release(packet_id)
        topic = self._topics.to_local(packet.topic)
        if topic is None:
            if not (qos and self.is_stalled):  # acknowledgements keep their order [MQTT-4.6.0-2]
                self._drop(packet)
            return
        if client.committer.is_nearly_full and not self.is_stalled:
            self.is_stalled = self._publisher.needs_space(packet._replace(topic=topic))
        if qos and self.is_stalled:
            return
        expires_ms, properties = 0, b""
        if packet.properties is not None:
            interval_s = packet.properties.get(Property.MESSAGE_EXPIRY_INTERVAL)
            if interval_s is not None:
                expires_ms = client.committer.clock.now_ms() + interval_s * 1000
            properties = packet.properties.forwarded()
        if qos < 2 or packet_id not in self._publisher.inbound:
            client.metrics.published += 1
            self._metrics.received += 1
        self._publisher.receive(
            topic,
            packet.payload,
            qos,
            packet_id,
            retain=packet.retain,
            expires_ms=expires_ms,
            properties=properties,
        )

    def pubrel(self, packet_id: int) -> None:
        """Complete a QoS 2 message."""
        self._earlier_ids.discard(packet_id)
        self._publisher.pubrel(packet_id)

    def _drop(self, packet: Publish) -> None:
        """Acknowledge a message that no pattern takes, such as one of a removed pattern."""
        self._metrics.unmatched += 1
        self._client.metrics.drop(DropReason.PUBLISH_DENIED)
        if packet.qos:
            head = PUBACK_HEAD if packet.qos == 1 else PUBREC_HEAD
            self._publisher.answer(head + PACKET_ID[packet.packet_id])
