"""Handles a client's PUBLISH on a shard, by appending the message to the shared log.

The message is acknowledged when the shard has read it back from the log (P1). Refusals and other
answers wait behind earlier acknowledgements, to keep their order [MQTT-4.6.0-2].

For QoS 2, a persistent session's packet id travels in the message's record. The id is committed
together with the position of that record, and PUBREC waits for the commit. So replaying the log
never restores an id that the client has already released (P5).
"""

import asyncio
from collections.abc import Callable

from broker_ext.metrics.counters import DropReason
from broker_ext.sessions.client import Client
from broker_ext.sessions.publisher import Publisher, encode_answer
from broker_ext.shards.log.dates import shift_ms
from broker_ext.shards.log.records import LoggedMessage
from broker_ext.shards.log.writer import PendingRecord, SharedLogWriter
from broker_ext.wire import PUBACK_HEAD, PUBREC_HEAD, Publish, Reason, two_bytes
from storage.api import RETAINED, Snapshot


class ShardPublisher(Publisher):
    """A client that publishes to the shared log.

    bypass: tries to deliver a QoS 0 message while the log is stuck, and returns whether it did.
    """

    __slots__ = ("_answering", "_bypass", "_last_retained", "_takes", "_writer")

    def __init__(
        self,
        client: Client,
        snapshot: Snapshot,
        writer: SharedLogWriter,
        bypass: Callable[[LoggedMessage], bool],
    ) -> None:
        super().__init__(client, snapshot)
        self._writer = writer
        self._bypass = bypass
        self._takes = client.parts.settings.allows_name
        self._answering: PendingRecord | None = None
        """The record that the latest answer to the client waits for."""
        self._last_retained: PendingRecord | None = None
        """The record of the client's latest retained QoS 0 message."""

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
        if qos == 2 and packet_id in self.inbound:  # a repetition [MQTT-4.3.3-2]
            self._answer_in_order(self._send_after_commit, PUBREC_HEAD + two_bytes(packet_id))
            return
        if not self._takes(topic) or (
            retain and qos and self._is_refused(topic, payload, properties)
        ):
            self._refuse(topic, qos, packet_id)
            return
        date_ms = expires_ms + shift_ms(self.router.committer) if expires_ms else 0
        flags = qos | RETAINED if retain else qos
        message = topic, payload, flags, self.client_id, date_ms, properties
        if not qos and self._writer.is_stuck and self._bypass(message):
            return
        unwritten = self._writer.newest(len(topic) + len(payload) + len(properties))
        unwritten.contents.messages.append(message)
        unwritten.publishers.add(self.client_id)
        if not qos:
            if retain:
                self._last_retained = unwritten
            return
        self._answering = unwritten
        if qos == 1:
            unwritten.answers.append((self._send, PUBACK_HEAD + two_bytes(packet_id)))
            return
        self.inbound.add(packet_id)
        if (record := self.record) is not None:
            owner = self.client_id, record.consumer_id, record.incarnation
            unwritten.contents.packet_ids.append((*owner, packet_id))
            unwritten.contents.fingerprints.append(self.fingerprints.of(packet_id, topic, payload))
        unwritten.answers.append((self._send_after_commit, PUBREC_HEAD + two_bytes(packet_id)))

    def _is_refused(self, topic: bytes, payload: bytes, properties: bytes) -> bool:
        """Return whether to refuse a retained message over the limit, which needs MQTT 5."""
        return self.peer.version == 5 and not self.router.retained.takes(topic, payload, properties)

    def _refuse(self, topic: bytes, qos: int, packet_id: int) -> None:
        reason = Reason.QUOTA_EXCEEDED if self._takes(topic) else Reason.TOPIC_NAME_INVALID
        if reason == Reason.QUOTA_EXCEEDED:
            self.router.metrics.refused_quota += 1
            self.router.retained.report_full(self.client_id, topic)
        else:
            self.router.refuse(topic)
        if qos and self.peer.version == 5:
            self.answer(encode_answer(qos, packet_id, reason))
            return
        self.router.metrics.drop(DropReason.PUBLISH_DENIED)
        if qos:
            self.answer((PUBACK_HEAD if qos == 1 else PUBREC_HEAD) + two_bytes(packet_id))

    def unstored_retained(self) -> asyncio.Future[None] | None:
        record = self._last_retained
        return None if record is None or record.is_read_back else record.read_back()

    def answer(self, data: bytes) -> None:
        self._answer_in_order(self._send, data)

    def _answer_in_order(self, send: Callable[[bytes], None], data: bytes) -> None:
        if self._answering is None or self._answering.is_read_back:
            send(data)
        else:
            self._answering = self._writer.newest(0)
            self._answering.answers.append((send, data))

    def _send(self, data: bytes) -> None:
        if self.peer.ended is None:
            self.peer.acknowledge(data, stored=False)

    def _send_after_commit(self, data: bytes) -> None:
        if self.peer.ended is None:
            self.peer.acknowledge(data, stored=self.record is not None)

    def needs_space(self, packet: Publish) -> bool:
        """Return True for every new QoS 1 or 2 message, even if no session here would store it.

        A shard with a full disk prevents trimming, so its messages would fill the log.
        """
        return packet.qos == 1 or (packet.qos == 2 and packet.packet_id not in self.inbound)
