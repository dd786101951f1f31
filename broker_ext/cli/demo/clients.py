"""The demo's paho-mqtt clients, which use persistent sessions and count their messages.

Automatic reconnects are off, and the demo reconnects each client once the broker answers. A failed
attempt would make paho republish a QoS 2 message as a new message (`amqtt-durable docs libraries`).
"""

import contextlib
import socket
from collections import Counter, deque
from typing import Final

from paho.mqtt import client as paho
from paho.mqtt.enums import CallbackAPIVersion

from broker_ext.cli.demo.broker import HOST, DemoFailed
from broker_ext.cli.demo.facts import Reading

INFLIGHT_MAX: Final = 100
"""The most in-flight messages per sensor. With paho's default of 20, latency limits the rate."""


class DemoClient:
    """A paho client. Its callbacks run in paho's thread, so they only append and count.

    present: The Session Present flag of each CONNACK.
    """

    def __init__(self, name: str) -> None:
        self.present: list[bool] = []
        self._paho = paho.Client(
            CallbackAPIVersion.VERSION2,
            client_id=name,
            clean_session=False,
            reconnect_on_failure=False,
        )
        self._paho.max_inflight_messages_set(INFLIGHT_MAX)
        self._paho.on_connect = self._on_connect

    def _on_connect(
        self, _client: paho.Client, _data: object, flags: paho.ConnectFlags, *_: object
    ) -> None:
        self.present.append(flags.session_present)

    def connect(self, port: int) -> None:
        """Connect or reconnect to the broker. Raises DemoFailed."""
        self._paho.loop_stop()  # the thread of the last connection
        try:
            self._paho.connect(HOST, port)
        except OSError as error:
            raise DemoFailed(f"a client cannot connect: {error}") from error
        self._paho.loop_start()

    def cut(self) -> None:
        """Lose the connection, without a DISCONNECT."""
        wire = self._paho.socket()
        if isinstance(wire, socket.socket):
            with contextlib.suppress(OSError):  # it is gone already
                wire.shutdown(socket.SHUT_RDWR)
        self._paho.loop_stop()

    def stop(self) -> None:
        """Disconnect, and end paho's thread."""
        self._paho.disconnect()
        self._paho.loop_stop()


class Sensor(DemoClient):
    """Publishes readings at QoS 1 and QoS 2 in turns.

    published: The number of readings, by topic.
    """

    def __init__(self, number: int) -> None:
        super().__init__(f"demo-sensor-{number}")
        self.published: Counter[str] = Counter()
        self.acknowledged = 0
        self._sent: dict[int, int] = {}
        self._answered: deque[int] = deque()
        self._number = number
        self._paho.on_publish = self._on_publish

    def _on_publish(self, _client: paho.Client, _data: object, packet_id: int, *_: object) -> None:
        """Count a PUBACK or PUBCOMP."""
        self._answered.append(packet_id)
        self.acknowledged += 1

    def measure(self) -> None:
        """Publish the next reading. Paho keeps it while the broker is offline."""
        qos = 1 + self.published.total() % 2
        topic = f"fleet/{self._number}/qos{qos}"  # MQTT promises an order for each topic and QoS
        self.published[topic] += 1
        self._sent[self._paho.publish(topic, b"%d" % self.published[topic], qos).mid] = qos
        self._forget_answered()

    def _forget_answered(self) -> None:
        while self._answered:
            self._sent.pop(self._answered.popleft(), None)

    def in_flight(self) -> Counter[int]:
        """Count the readings that are not acknowledged, by QoS."""
        self._forget_answered()
        return Counter(self._sent.values())

    @property
    def unacknowledged(self) -> int:
        """Readings that are not acknowledged."""
        return self.published.total() - self.acknowledged


class Alarm(DemoClient):
    """Publishes alerts at QoS 1."""

    def __init__(self) -> None:
        super().__init__("demo-alarm")
        self._sent: list[paho.MQTTMessageInfo] = []

    def publish(self, topic: str, alert: bytes) -> None:
        self._sent.append(self._paho.publish(topic, alert, 1))

    @property
    def acknowledged(self) -> int:
        return sum(one.rc == paho.MQTT_ERR_SUCCESS and one.is_published() for one in self._sent)


class Gateway(DemoClient):
    """Subscribes to all readings, unless its session has the subscription.

    got: The readings in the order of arrival.
    different: The readings without duplicates.
    redelivered: The number of QoS 1 duplicates with DUP set.
    altered: The number of payloads that are not a reading.
    wrong_qos: The number of readings that came with another QoS than they were published with.
    """

    def __init__(self, name: str = "demo-gateway") -> None:
        super().__init__(name)
        self.got: list[Reading] = []
        self.different: set[Reading] = set()
        self.redelivered = self.altered = self.wrong_qos = 0
        self.is_subscribed = False
        self._paho.on_message = self._on_message
        self._paho.on_subscribe = self._on_subscribe

    def _on_connect(
        self, client: paho.Client, data: object, flags: paho.ConnectFlags, *_: object
    ) -> None:
        super()._on_connect(client, data, flags)
        if not flags.session_present:
            client.subscribe("fleet/#", 2)

    def _on_subscribe(self, *_: object) -> None:
        self.is_subscribed = True

    def _on_message(self, _client: paho.Client, _data: object, message: paho.MQTTMessage) -> None:
        if not message.payload.isdigit():
            self.altered += 1
            return
        reading = Reading(message.topic, int(message.payload))
        self.wrong_qos += message.qos != int(message.topic[-1])
        self.redelivered += message.qos == 1 and message.dup and reading in self.different
        self.got.append(reading)
        self.different.add(reading)
