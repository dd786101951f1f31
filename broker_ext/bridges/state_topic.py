"""Publishes a bridge's connection state on the remote broker.

The state has QoS 1, like the will, so that the remote broker queues it for offline subscribers. It
is never resent: it is lost only with the connection, which triggers the will. While it is in
flight, it counts towards the remote broker's Receive Maximum.
"""

from typing import Final

from broker_ext.bridges.connection import BridgeConnection
from broker_ext.bridges.handshake import CONNECTED, DISCONNECTED, RemoteLimits
from broker_ext.bridges.subscribing import RemoteSubscriptions
from broker_ext.config.bridges import BridgeOptions
from broker_ext.delivery.window import Window
from broker_ext.wire import Publish, encode

WAIT_S: Final = 3.0
"""How long the PUBACK is awaited. A remote broker may ignore a message that its ACL denies."""


class StateTopic:
    """The state topic on one connection. Does nothing if the bridge has no such topic.

    subscriptions: hands out the packet ids that no message uses.
    is_due: the state "connected" has yet to be published.
    """

    def __init__(
        self,
        connection: BridgeConnection,
        options: BridgeOptions,
        limits: RemoteLimits,
        window: Window,
        subscriptions: RemoteSubscriptions,
    ) -> None:
        self.is_due = bool(options.state_topic)
        self._connection = connection
        self._options = options
        self._limits = limits
        self._window = window
        self._subscriptions = subscriptions
        self._published_s = 0.0

    @property
    def is_in_flight(self) -> bool:
        """Whether the PUBACK is awaited. No other message may be sent meanwhile."""
        return bool(self._subscriptions.state_id)

    def connected(self) -> None:
        """Publish "connected" if that is due, unless it has to wait for a PUBCOMP.

        The remote broker may still count the QoS 2 messages of the last connection.
        """
        inflights = self._window.inflights.values()
        if self.is_due and sum(one.qos == 2 for one in inflights) < self._limits.window:
            self.is_due = False
            self._publish(CONNECTED)

    def disconnected(self) -> bool:
        """Publish "disconnected". Returns False if there is no send quota, so the will must."""
        if self._options.state_topic:
            if len(self._window.inflights) + self.is_in_flight >= self._limits.window:
                return False
            self._publish(DISCONNECTED)
        return True

    def acknowledged(self, packet_id: int) -> bool:
        """Handle a PUBACK. Returns whether it belongs to the state."""
        is_own = packet_id == self._subscriptions.state_id
        if is_own:
            self._subscriptions.state_id = 0
        return is_own

    def check(self) -> None:
        """Stop waiting for a PUBACK that is overdue."""
        if self._connection.now_s >= self._published_s + WAIT_S:
            self._subscriptions.state_id = 0

    def _publish(self, state: bytes) -> None:
        qos = min(self._limits.qos_max, 1)
        packet_id = self._subscriptions.state_id = self._subscriptions.free_id() if qos else 0
        self._published_s = self._connection.now_s
        topic = self._options.state_topic.encode()
        packet = Publish(qos << 1 | self._limits.retains, topic, packet_id, state)
        self._connection.channel.write(encode(packet, self._options.version))
