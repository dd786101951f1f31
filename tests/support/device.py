"""A paho client for MQTT 3.1.1 that records what it receives."""

import time
from typing import NamedTuple

import paho.mqtt.client as mqtt

from tests.support.ports import HOST
from tests.support.waiting import wait_until

QUIET_S = 0.3
"""After this time without a message, a test assumes that no further message will arrive."""


class Received(NamedTuple):
    """A message that paho has delivered."""

    topic: str
    payload: bytes
    qos: int
    dup: bool
    retain: bool


class Device:
    """A client with a persistent session, unless ``clean``. It is online during a ``with`` block.

    reconnects: whether paho reconnects by itself, one second after a lost connection.
    paho: the paho client. Set a will or a password on it before ``connect``.
    received: the messages of all connections.
    acknowledged: the packet ids of the publishes that the broker has acknowledged.
    session_present_flags: Session Present of each successful CONNACK.
    """

    def __init__(self, port, client_id, *, clean=False, reconnects=False):
        self.port = port
        self.client_id = client_id
        self.received = []
        self.acknowledged = set()
        self.session_present_flags = []
        self.is_online = False
        self._is_closed = False
        self._refusal = None
        self._first_unread = 0
        self._subacks = set()
        self.paho = mqtt.Client(
            mqtt.CallbackAPIVersion.VERSION2,
            client_id,
            clean_session=clean,
            protocol=mqtt.MQTTv311,
            reconnect_on_failure=reconnects,
        )
        self.paho.reconnect_delay_set(1, 1)
        self.paho.max_inflight_messages_set(100)
        self.paho.on_connect = self._on_connect
        self.paho.on_disconnect = self._on_disconnect
        self.paho.on_message = self._on_message
        self.paho.on_publish = lambda _client, _data, mid, *_: self.acknowledged.add(mid)
        self.paho.on_subscribe = lambda _client, _data, mid, *_: self._subacks.add(mid)

    def __enter__(self):
        try:
            return self.connect()
        except BaseException:
            self.disconnect()
            raise

    def __exit__(self, *_):
        self.disconnect()

    @property
    def session_present(self):
        """Session Present of the last successful CONNACK."""
        return self.session_present_flags[-1]

    @property
    def payloads(self):
        """The payloads of ``received``."""
        return [message.payload for message in self.received]

    @property
    def unread(self):
        """The payloads since the last ``connect``, except those that ``take`` has returned."""
        return [message.payload for message in self.received[self._first_unread :]]

    def connect(self):
        """Open a new connection, and wait until the broker accepts it."""
        before = len(self.session_present_flags)
        self._open()
        wait_until(lambda: len(self.session_present_flags) > before, "no successful CONNACK")
        return self

    def connect_refused(self):
        """Open a new connection, wait until the broker refuses it, and return the reason code."""
        self._open()
        return wait_until(lambda: self._refusal, "the broker does not refuse the connection")

    def connect_closed(self):
        """Open a new connection, and wait until the broker closes it without a refusing CONNACK."""
        self._open()
        self.wait_until_closed()
        assert not self._refusal
        return self

    def disconnect(self):
        """Send DISCONNECT if the device is connected, and stop paho's thread."""
        self.paho.disconnect()
        self.paho.loop_stop()
        return self

    def wait_until_closed(self):
        """Wait until the broker has closed the connection."""
        wait_until(lambda: self._is_closed, "the broker does not close the connection")
        self.paho.loop_stop()

    def subscribe(self, *filters, qos=1):
        """Subscribe, and wait for the SUBACK."""
        _, mid = self.paho.subscribe([(name, qos) for name in filters])
        assert mid is not None, "the device is offline"
        wait_until(lambda: mid in self._subacks, "no SUBACK")
        return self

    def publish(self, topic, payload, qos=1, *, retain=False):
        """Publish without waiting, and return the packet id."""
        return self.paho.publish(topic, payload, qos, retain=retain).mid

    def publish_all(self, topic, payloads, qos):
        """Publish each payload with ``qos(index)``, then wait for all acknowledgements."""
        mids = {self.publish(topic, payload, qos(i)) for i, payload in enumerate(payloads)}
        wait_until(lambda: mids <= self.acknowledged, "not every message is acknowledged")

    def deliver(self, topic, *payloads, qos=1):
        """Publish each payload and wait for its acknowledgement, so each has its own commit."""
        for payload in payloads:
            self.publish_all(topic, [payload], lambda _: qos)

    def take(self, count):
        """Wait for the next ``count`` unread payloads, and return them."""
        self._wait_for_unread(count)
        taken = self.unread[:count]
        self._first_unread += count
        return taken

    def texts(self, count):
        """Wait for ``count`` messages and any others in flight. Return ``unread`` as text."""
        self._wait_for_unread(count)
        self.settle()
        return [payload.decode() for payload in self.unread]

    def settle(self):
        """Wait until the broker has read the PUBACK of every received message.

        paho sends the PUBACK after its callback, so only a second round trip is sure to follow it.
        """
        for _ in range(2):
            self.subscribe(f"settled/{self.client_id}", qos=0)

    def wait_until_quiet(self):
        """Wait until no message has arrived for QUIET_S."""
        before = -1
        while len(self.received) != before:
            before = len(self.received)
            time.sleep(QUIET_S)

    def is_quiet(self):
        """Wait for QUIET_S, and return whether there is still no unread message."""
        time.sleep(QUIET_S)
        return not self.unread

    def _open(self):
        self.disconnect()
        self._is_closed = False
        self._refusal = None
        self._first_unread = len(self.received)
        self.paho.connect(HOST, self.port)
        self.paho.loop_start()

    def _wait_for_unread(self, count):
        wanted = self._first_unread + count
        wait_until(lambda: len(self.received) >= wanted, f"fewer than {count} messages")

    def _on_connect(self, _client, _data, flags, reason, _properties):
        if reason.is_failure:
            self._refusal = reason.value
        else:
            self.is_online, self._is_closed = True, False
            self.session_present_flags.append(flags.session_present)

    def _on_disconnect(self, *_):
        self.is_online, self._is_closed = False, True

    def _on_message(self, _client, _data, message):
        self.received.append(
            Received(message.topic, message.payload, message.qos, message.dup, message.retain)
        )
