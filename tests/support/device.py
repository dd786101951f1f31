"""A paho client that records what it receives."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import paho.mqtt.client as mqtt
from paho.mqtt.enums import CallbackAPIVersion
from paho.mqtt.properties import Properties
from paho.mqtt.reasoncodes import ReasonCode

from broker_ext.cli.demo.broker import BrokerProcess
from tests.support.ports import HOST
from tests.support.waiting import wait_until

QUIET_S: Final = 0.3
"""How long nothing may arrive before we believe that nothing more comes."""


class Got(NamedTuple):
    """A message as paho handed it over."""

    topic: str
    payload: bytes
    qos: int
    dup: bool
    retain: bool


class Device:
    """A paho client that notes what it sees. It comes back by itself when it is cut off."""

    def __init__(self, broker: BrokerProcess, client_id: str, *, clean: bool = False) -> None:
        self.port = broker.port
        self.got: list[Got] = []
        self.acknowledged: set[int] = set()
        self.present: list[bool] = []
        self.subacks: list[int] = []
        self.is_up = False
        self.paho = mqtt.Client(
            CallbackAPIVersion.VERSION2, client_id, clean_session=clean, protocol=mqtt.MQTTv311
        )
        self.paho.reconnect_delay_set(1, 1)
        self.paho.max_inflight_messages_set(100)
        self.paho.on_connect = self._on_connect
        self.paho.on_disconnect = self._on_disconnect
        self.paho.on_message = self._on_message
        self.paho.on_publish = self._on_publish
        self.paho.on_subscribe = self._on_subscribe

    def _on_connect(
        self,
        _client: mqtt.Client,
        _userdata: Any,
        flags: mqtt.ConnectFlags,
        reason: ReasonCode,
        _properties: Properties | None,
    ) -> None:
        if not reason.is_failure:
            self.present.append(flags.session_present)
            self.is_up = True

    def _on_disconnect(self, *_: Any) -> None:
        self.is_up = False

    def _on_message(self, _client: mqtt.Client, _userdata: Any, message: mqtt.MQTTMessage) -> None:
        self.got.append(
            Got(message.topic, bytes(message.payload), message.qos, message.dup, message.retain)
        )

    def _on_publish(
        self,
        _client: mqtt.Client,
        _userdata: Any,
        mid: int,
        _reason: ReasonCode,
        _properties: Properties,
    ) -> None:
        self.acknowledged.add(mid)

    def _on_subscribe(
        self,
        _client: mqtt.Client,
        _userdata: Any,
        mid: int,
        _reasons: list[ReasonCode],
        _properties: Properties | None,
    ) -> None:
        self.subacks.append(mid)

    def up(self) -> Device:
        """Connect, and wait until the broker says yes."""
        before = len(self.present)
        self.paho.connect(HOST, self.port, keepalive=30)
        self.paho.loop_start()
        wait_until(lambda: len(self.present) > before, "no CONNACK")
        return self

    def down(self) -> None:
        """DISCONNECT."""
        self.paho.disconnect()
        self.paho.loop_stop()

    def subscribe(self, topic_filter: str, qos: int) -> Device:
        mid = self.paho.subscribe(topic_filter, qos)[1]
        assert mid is not None
        wait_until(lambda: mid in self.subacks, "no SUBACK")
        return self

    def publish(self, topic: str, payload: bytes, qos: int, *, retain: bool = False) -> int:
        return self.paho.publish(topic, payload, qos, retain=retain).mid

    def publish_all(self, topic: str, payloads: list[bytes], qos: Callable[[int], int]) -> None:
        """Publish, and wait for every acknowledgement."""
        mids = {self.publish(topic, payload, qos(i)) for i, payload in enumerate(payloads)}
        wait_until(lambda: mids <= self.acknowledged, "not everything is acknowledged")

    def settle(self) -> None:
        """Wait until the broker has read the PUBACK of every message in ``got``.

        paho sends it after the callback, so the first request may overtake it. The second cannot.
        """
        for _ in range(2):
            self.subscribe("settle", 0)

    def quiet(self) -> None:
        """Wait until nothing more arrives."""
        before = -1
        while len(self.got) != before:
            before = len(self.got)
            time.sleep(QUIET_S)

    @property
    def payloads(self) -> list[bytes]:
        return [got.payload for got in self.got]
