"""A fleet of paho devices that take commands, driven by one thread."""

import select
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import paho.mqtt.client as mqtt
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

FLEET_TIMEOUT_S = 120


class FleetDevice:
    """A paho client with a persistent session.

    seen: how often it has received each command, by its id.
    present: Session Present of each CONNACK.
    """

    def __init__(self, number: int, port: int, expiry_s: int = 3600, qos: int = 1) -> None:
        self.name = f"dev-{number}"
        self.seen: Counter[str] = Counter()
        self.present: list[bool] = []
        self.is_subscribed = False
        self.is_wanted = True
        self._qos = qos
        self.client: Any = mqtt.Client(
            mqtt.CallbackAPIVersion.VERSION2, self.name, protocol=mqtt.MQTTv5
        )
        self.client.on_connect = self._connected
        self.client.on_subscribe = lambda *_: setattr(self, "is_subscribed", True)
        self.client.on_message = self._received
        session = Properties(PacketTypes.CONNECT)
        session.SessionExpiryInterval = expiry_s
        self.client.connect_async("127.0.0.1", port, clean_start=False, properties=session)

    def reconnect(self) -> None:
        """After a failed attempt paho would publish a QoS 2 message again that has had its PUBREC
        (the manual's page `devices`). This device keeps to the protocol."""
        for message in self.client._out_messages.values():
            if message.state == mqtt.mqtt_ms_resend_pubrel:
                message.state = mqtt.mqtt_ms_wait_for_pubcomp
        self.client.reconnect()

    def _connected(self, client: Any, _userdata: object, flags: Any, *_: object) -> None:
        self.present.append(flags.session_present)
        self.is_subscribed = False
        client.subscribe(f"cmd/{self.name}", qos=self._qos)

    def _received(self, _client: object, _userdata: object, message: Any) -> None:
        self.seen[str(message.properties.CorrelationData, "utf-8")] += 1


@contextmanager
def running(devices: list[FleetDevice]) -> Iterator[None]:
    """Drive all devices in one thread. A device stays connected while ``is_wanted`` is true."""
    stop = threading.Event()

    def drive() -> None:
        while not stop.is_set():
            sockets = {}
            for device in devices:
                client = device.client
                if client.socket() is None and device.is_wanted:
                    with suppress(OSError):  # the broker is down
                        device.reconnect()
                elif client.socket() is not None and not device.is_wanted:
                    client.disconnect()
                if client.socket() is not None:
                    sockets[client.socket()] = client
            for readable in select.select(list(sockets), [], [], 0.02)[0]:
                sockets[readable].loop_read()
            for client in sockets.values():
                if client.want_write():
                    client.loop_write()

    thread = threading.Thread(target=drive)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
        for device in devices:
            device.client.disconnect()
