"""Routes the messages that a client publishes, and acknowledges them once they are stored.

A QoS 2 message must be routed only once, even if the client retransmits it after a reconnect. So
the session keeps each packet id until its PUBREL, and a persistent session stores the id in the
same commit as the message (P5).
"""

import asyncio

from broker_ext.sessions.client import Client
from broker_ext.wire import (
    PUBACK_HEAD,
    PUBCOMP_HEAD,
    PUBREC_HEAD,
    Puback,
    Publish,
    Pubrec,
    Reason,
    encode,
    two_bytes,
)
from storage.api import Snapshot


def encode_answer(qos: int, packet_id: int, reason: int) -> bytes:
    """Encode a PUBACK or PUBREC of MQTT 5 with a reason code."""
    return encode(Puback(packet_id, reason) if qos == 1 else Pubrec(packet_id, reason), 5)


class Publisher:
    """The part of a session that handles the client's PUBLISH and PUBREL packets.

    inbound: the packet ids of the QoS 2 messages that await their PUBREL.
    earlier: the fingerprints of earlier connections' packet ids, until this connection uses the id.
    """

    __slots__ = (
        "_retaining",
        "client_id",
        "earlier",
        "fingerprints",
        "inbound",
        "peer",
        "record",
        "router",
    )

    def __init__(self, client: Client, snapshot: Snapshot) -> None:
        self.router = client.router
        self.peer = client.peer
        self.client_id = client.id
        self.record = client.record
        self.inbound = set(snapshot.inbound)
        self.earlier = dict(snapshot.fingerprints)
        self.fingerprints = client.parts.fingerprints
        self._retaining: asyncio.Future[None] | None = None
        """The commit of the client's latest retained QoS 0 message."""

    def release_if_reused(self, packet: Publish) -> None:
        """Release the packet id of an earlier connection, if this PUBLISH is a new message.

        A new message has no DUP, and another topic or payload. Call this method before ``inbound``
        is consulted, and after a topic alias is resolved.
        """
        packet_id = packet.packet_id
        if packet.qos != 2 or packet_id not in self.earlier:
            return
        stored = self.earlier.pop(packet_id)
        if packet.dup or packet_id not in self.inbound:
            return
        if self.fingerprints.differs(stored, packet_id, packet.topic, packet.payload):
            assert self.record is not None
            self.inbound.remove(packet_id)
            self.record.release_inbound(packet_id)

    def receive(
        self,
        topic: bytes,
        payload: bytes,
        qos: int,
        packet_id: int,
        *,
        retain: bool,
        expires_ms: int = 0,
        properties: bytes = b"",
    ) -> None:
        """Route a PUBLISH, and acknowledge it after any commit that it needs (P1, P5)."""
        stored = False
        reason = 0
        if qos < 2 or packet_id not in self.inbound:  # else a retransmission [MQTT-4.3.3-2]
            if qos and self.peer.version == 5:
                reason = self._reason(topic, payload, qos, properties, retain=retain)
                if reason >= Reason.UNSPECIFIED_ERROR:
                    self.peer.acknowledge(encode_answer(qos, packet_id, reason), stored=False)
                    return
            stored = self.router.publish(
                topic,
                payload,
                qos,
                retain=retain,
                origin=self.client_id,
                expires_ms=expires_ms,
                properties=properties,
                saves_packet_id=qos == 2 and self.record is not None,
            )
            # If another node has taken over, it may have subscribers that this node does not know.
            if qos and not stored:
                stored = self.router.committer.confirm_ownership()
        if qos == 0:
            if stored:
                self._retaining = self.router.committer.open_batch.committed()
            return
        if qos == 1:
            data = (
                encode_answer(1, packet_id, reason)
                if reason
                else PUBACK_HEAD + two_bytes(packet_id)
            )
            self.peer.acknowledge(data, stored=stored)
            return
        if packet_id not in self.inbound:
            self.inbound.add(packet_id)
            if self.record is not None:
                fingerprint = self.fingerprints.of(packet_id, topic, payload)
                self.record.receive_inbound(packet_id, fingerprint)
                stored = True
        data = encode_answer(2, packet_id, reason) if reason else PUBREC_HEAD + two_bytes(packet_id)
        self.peer.acknowledge(data, stored=stored)

    def unstored_retained(self) -> asyncio.Future[None] | None:
        """Return None if the client's retained QoS 0 messages would survive a crash.

        Otherwise, return a future that is done when they would. Do not cancel the future.
        """
        return None if self._retaining is None or self._retaining.done() else self._retaining

    def answer(self, data: bytes) -> None:
        """Acknowledge or refuse a message that is not routed, after all earlier answers."""
        self.peer.acknowledge(data, stored=False)

    def needs_space(self, packet: Publish) -> bool:
        """Return whether a PUBLISH would add a QoS 1 or 2 message to the store."""
        if not packet.qos or (packet.qos == 2 and packet.packet_id in self.inbound):
            return False
        audience = self.router.audience(packet.topic, self.client_id)
        return audience is not None and bool(audience.log or (packet.retain and packet.payload))

    def _reason(
        self, topic: bytes, payload: bytes, qos: int, properties: bytes, *, retain: bool
    ) -> int:
        """Return the MQTT 5 reason code for a message's PUBACK or PUBREC.

        With "No matching subscribers", the message may still be retained. "Quota exceeded" refuses
        a message that cannot be retained, or that needs space on a full disk. But if an earlier
        acknowledgement is waiting for the disk, this message waits too (P11).
        """
        audience = self.router.audience(topic, self.client_id)
        if audience is None:
            self.router.refuse(topic)
            return Reason.TOPIC_NAME_INVALID
        is_written = audience.log or retain or (qos == 2 and self.record is not None)
        exceeds_retained = retain and not self.router.retained.takes(topic, payload, properties)
        if exceeds_retained:
            self.router.retained.report_full(self.client_id, topic)
        if exceeds_retained or (
            is_written and self.router.committer.full and not self.peer.awaiting
        ):
            self.router.metrics.refused_quota += 1
            return Reason.QUOTA_EXCEEDED
        return Reason.NO_MATCHING_SUBSCRIBERS if audience.is_empty else 0

    def forget_packet_ids(self) -> None:
        """Delete the packet ids of a session that resumes unchecked.

        A backup lacks the PUBRELs that arrived later. An outdated id would suppress the next
        message with that id, which is worse than a duplicate.
        """
        assert self.record is not None
        while self.inbound:
            self.record.release_inbound(self.inbound.pop())

    def pubrel(self, packet_id: int) -> None:
        """Answer a PUBREL, also one with an unknown packet id [MQTT-4.3.3-2]."""
        stored = False
        if packet_id in self.inbound:
            self.inbound.discard(packet_id)
            if self.record is not None:
                self.record.release_inbound(packet_id)
                stored = True
        self.peer.acknowledge(PUBCOMP_HEAD + two_bytes(packet_id), stored=stored)
