"""A connection of a bridge together with its open session: hands each packet to its part."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from broker_ext.bridges.connection import BridgeConnection
from broker_ext.bridges.errors import BridgeError
from broker_ext.bridges.handshake import CONNECTED, DISCONNECTED, RemoteLimits
from broker_ext.bridges.peer import BridgePeer
from broker_ext.bridges.receiving import BridgeReceiver
from broker_ext.bridges.sending import BridgeSender
from broker_ext.bridges.subscribing import RemoteSubscriptions
from broker_ext.bridges.topics import TopicMap
from broker_ext.config.bridges import BridgeOptions
from broker_ext.metrics.bridges import BridgeMetrics
from broker_ext.wire import (
    Disconnect,
    Packet,
    Pingresp,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Reason,
    Suback,
    Unsuback,
    encode,
)

STEADY_S: Final = 3.0
"""A shorter connection proves nothing: two gateways with one client id take turns that fast."""


class BridgeLink:
    """A bridge while it is connected.

    Outbound messages wait until the subscriptions are answered. So the packet ids of both cannot
    collide, and the answer to a bridged request finds its way back.

    is_ready: set when the subscriptions are answered, or the connection has ended.
    has_worked: the remote broker has acknowledged the whole backlog, or the connection has outlived
        the deadline of its first messages.
    """

    def __init__(
        self,
        connection: BridgeConnection,
        peer: BridgePeer,
        options: BridgeOptions,
        limits: RemoteLimits,
        topics: TopicMap,
        metrics: BridgeMetrics,
    ) -> None:
        assert peer.session is not None
        session = self.session = peer.session
        self.connection = connection
        self.subscriptions = RemoteSubscriptions(options)
        self.receiver = BridgeReceiver(session, topics, metrics)
        self.is_ready = asyncio.Event()
        self.has_worked = False
        self._sender = peer.sender = BridgeSender(
            connection, session, options, limits, topics, metrics
        )
        self._options = options
        self._limits = limits
        self._committer = session.client.committer
        self._begun_s = self._committer.clock.monotonic()
        self._subscribed_by_s = self._begun_s + options.ack_timeout
        end_session = connection.on_end

        def ended() -> None:
            end_session()
            self.is_ready.set()

        connection.on_end = ended
        connection.on_packets = self._handle
        connection.on_writable = session.subscriber.send_more
        connection.on_check = self._check_deadlines

    def start(self, outdated: Sequence[bytes], *, subscribes: bool) -> None:
        """Begin to exchange messages.

        outdated: filters to unsubscribe at the remote broker.
        subscribes: the remote broker may lack the subscriptions.
        """
        connection, subscriber = self.connection, self.session.subscriber
        self._publish_state(CONNECTED)
        if subscribes:
            in_use = {number for number, one in subscriber.window.inflights.items() if one.dup}
            requests = self.subscriptions.requests(outdated, self._limits.qos_max, in_use)
            connection.channel.write(requests)
        self._send_if_subscribed()
        self.session.subscriptions.suback_sent()  # retained messages of new subscriptions
        subscriber.send_more()
        subscriber.cursor.pump()
        connection.start(self._limits.keep_alive_s)

    def stop(self, why: str) -> None:
        """Disconnect in good order. DISCONNECT deletes the will, so this publishes the state."""
        self._publish_state(DISCONNECTED)
        self.connection.disconnect(why)

    def _publish_state(self, state: bytes) -> None:
        """QoS 0 is enough: if this packet is lost, the connection is, and the will follows."""
        if self._options.state_topic:
            packet = Publish(
                int(self._limits.retains), self._options.state_topic.encode(), 0, state
            )
            self.connection.channel.write(encode(packet, self._options.version))

    def _send_if_subscribed(self) -> None:
        if self.subscriptions.is_answered:
            self._sender.unpause()
            self.is_ready.set()

    def _handle(self, packets: list[Packet]) -> None:
        committer, subscriber = self._committer, self.session.subscriber
        waiting_bytes = committer.waiting_bytes
        for packet in packets:
            self._handle_one(packet)
            if self.connection.ended:
                return
        subscriber.send_more()
        owes_acks = subscriber.window.sent > 0
        if committer.waiting_bytes > waiting_bytes and committer.must_wait(owes_acks=owes_acks):
            self.connection.channel.pause_for_store(owes_acks=owes_acks)

    def _handle_one(self, packet: Packet) -> None:
        match packet:
            case Publish():
                self.receiver.publish(packet)
            case Puback() | Pubrec() | Pubcomp():
                self._sender.acknowledged(packet)
            case Pubrel():
                self.receiver.pubrel(packet.packet_id)
            case Suback() | Unsuback():
                self.subscriptions.answered(packet)
                self._send_if_subscribed()
            case Disconnect():
                raise BridgeError(f"disconnected: {Reason(packet.reason).text}")
            case Pingresp():
                pass
            case _:
                raise BridgeError(f"a malformed answer (an unexpected {type(packet).__name__})")

    def _check_deadlines(self, now_s: float) -> None:
        if self.connection.waits_for_store:
            self._subscribed_by_s = now_s + self._options.ack_timeout
        if not self.subscriptions.is_answered:
            if now_s >= self._subscribed_by_s:
                raise BridgeError("SUBSCRIBE was not answered within ack_timeout")
            return
        if self.receiver.is_stalled and not self._committer.is_nearly_full:
            self.has_worked = True
            raise BridgeError("the disk has space again, so inbound messages are fetched again")
        self._sender.check_deadline(now_s)
        subscriber, age_s = self.session.subscriber, now_s - self._begun_s
        is_drained = subscriber.cursor.live and not subscriber.window.inflights
        if age_s > 2 * self._options.ack_timeout or (is_drained and age_s >= STEADY_S):
            self.has_worked = True
