"""A backend's iterator over the history, from a position that the backend stores.

The network runs in the caller's thread, and only while it waits for a message. So nothing piles up
behind a slow caller; if the keep alive runs out meanwhile, the follower reconnects and resumes.
"""

from __future__ import annotations

import logging
import ssl
import threading
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final, NamedTuple, Self

from paho.mqtt.client import Client, ConnectFlags, DisconnectFlags, MQTTMessage
from paho.mqtt.enums import CallbackAPIVersion, MQTTErrorCode, MQTTProtocolVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.reasoncodes import ReasonCode
from paho.mqtt.subscribeoptions import SubscribeOptions

from broker_ext.client.errors import Refused
from broker_ext.client.properties import resume_error, user_properties
from broker_ext.wire import Reason, valid_filter

log = logging.getLogger("amqtt_durable.client")

RETRY_MIN_S: Final = 0.1
RETRY_MAX_S: Final = 5.0
POLL_S: Final = 0.2
"""How soon a waiting follower notices ``stop``."""

_TEMPORARY: Final = frozenset(
    {
        Reason.UNSPECIFIED_ERROR,
        Reason.SERVER_UNAVAILABLE,
        Reason.SERVER_BUSY,
        Reason.QUOTA_EXCEEDED,
        Reason.CONNECTION_RATE_EXCEEDED,
    }
)
"""Refusals in CONNACK and SUBACK that are worth another attempt."""


class Position(NamedTuple):
    """A place in the history. Store both fields in the same transaction as your results."""

    generation: str
    offset: int


@dataclass(frozen=True, slots=True)
class Message:
    """One message.

    qos: 1 if it comes from the history; 0 if it was published with QoS 0 and is not replayed.
    position: where to resume once it is handled. A QoS 0 message repeats the previous position.
    """

    topic: str
    payload: bytes = field(repr=False)
    qos: int
    position: Position
    properties: Properties | None = field(repr=False)


class _FollowerState(Enum):
    OFFLINE = auto()
    SUBSCRIBING = auto()
    FOLLOWING = auto()


class Follower:
    """Yields each stored message of some topic filters once, in order, across reconnects.

    position: resume after it, as a ``Position`` or a (generation, offset) row of a database.
    previous: without a position, begin with the last N stored messages.
    client: an MQTT 5 paho client with your credentials and TLS settings, not connected. The
        follower sets its callbacks and runs its network loop.

    Entering the ``with`` block waits for the broker to accept the position. Entering and iterating
    raise GenerationChanged (409), HistoryUnavailable (410) or Refused, and retry anything else.
    """

    def __init__(
        self,
        filters: str | Iterable[str],
        host: str = "127.0.0.1",
        port: int = 1883,
        *,
        position: tuple[str, int] | None = None,
        previous: int = 0,
        client: Client | None = None,
        keepalive: int = 60,
    ) -> None:
        self._filters = [filters] if isinstance(filters, str) else list(filters)
        if not self._filters or not all(valid_filter(name.encode()) for name in self._filters):
            raise ValueError("filters must be at least one valid topic filter")
        if client is None:
            client = Client(CallbackAPIVersion.VERSION2, protocol=MQTTProtocolVersion.MQTTv5)
        if client.protocol != MQTTProtocolVersion.MQTTv5:
            raise ValueError("a follower needs a client with protocol=MQTTv5")
        self._client = client
        self._position = None if position is None else Position(position[0], int(position[1]))
        self._previous = previous
        self._state = _FollowerState.OFFLINE
        self._received: deque[MQTTMessage] = deque()
        self._refusal: Refused | None = None
        self._retry_s = 0.0
        self._stopped = threading.Event()
        client.on_connect = self._on_connect
        client.on_subscribe = self._on_subscribe
        client.on_message = self._on_message
        client.on_disconnect = self._on_disconnect
        client.connect_async(host, port, keepalive, clean_start=True)

    @property
    def position(self) -> Position:
        """Where to resume: after the last message that was yielded, or where the follower began."""
        if self._position is None:
            raise RuntimeError("the follower has not reached the broker yet")
        return self._position

    def __enter__(self) -> Self:
        while self._state is not _FollowerState.FOLLOWING and not self._stopped.is_set():
            self._step()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
        self._client.disconnect()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Message:
        while not self._stopped.is_set():
            if self._received and self._position is not None:
                return self._take(self._received.popleft())
            self._step()
        raise StopIteration

    def stop(self) -> None:
        """End the iteration. Another thread may call it."""
        self._stopped.set()

    def _take(self, message: MQTTMessage) -> Message:
        # the User Properties of a QoS 0 message are all the publisher's, whatever their names
        if message.qos:
            self._position = _position_in(message.properties) or self._position
        return Message(
            message.topic, bytes(message.payload), message.qos, self.position, message.properties
        )

    def _step(self) -> None:
        """Connect, or handle one packet. Raises Refused."""
        if self._refusal is not None:
            self._client.disconnect()
            raise self._refusal
        if self._state is _FollowerState.OFFLINE:
            self._connect()
        elif self._client.loop(POLL_S) != MQTTErrorCode.MQTT_ERR_SUCCESS:
            self._state = _FollowerState.OFFLINE

    def _connect(self) -> None:
        if self._stopped.wait(self._retry_s):
            return
        self._retry_s = min(max(2 * self._retry_s, RETRY_MIN_S), RETRY_MAX_S)
        try:
            self._client.reconnect()
        except ssl.SSLCertVerificationError as error:
            raise Refused(f"the broker's certificate is not trusted: {error}") from error
        except OSError as error:
            log.warning("cannot reach the broker, trying again: %s", error)
        else:
            self._state = _FollowerState.SUBSCRIBING

    def _on_connect(
        self,
        client: Client,
        _userdata: object,
        _flags: ConnectFlags,
        reason: ReasonCode,
        properties: Properties | None,
    ) -> None:
        if reason.is_failure:
            self._refused("the connection", reason, properties)
            return
        request = Properties(PacketTypes.SUBSCRIBE)  # type: ignore[no-untyped-call]
        if self._position is None:
            request.UserProperty = [("previous-count", str(self._previous))]
        else:
            request.UserProperty = [
                ("resume-generation", self._position.generation),
                ("resume-position", str(self._position.offset)),
            ]
        options = SubscribeOptions(qos=1, retainHandling=SubscribeOptions.RETAIN_DO_NOT_SEND)
        client.subscribe([(name, options) for name in self._filters], properties=request)

    def _on_subscribe(
        self,
        _client: Client,
        _userdata: object,
        _packet_id: int,
        reasons: list[ReasonCode],
        properties: Properties | None,
    ) -> None:
        for name, reason in zip(self._filters, reasons, strict=True):
            if reason.value != 1:  # anything but Granted QoS 1
                self._refused(f"a QoS 1 subscription to {name!r}", reason, properties)
                return
        start = _position_in(properties)
        if start is None:
            self._refusal = Refused("the broker named no position: it is not amqtt-durable 0.2+")
            return
        if warning := getattr(properties, "ReasonString", ""):
            log.warning("the broker warns: %r", warning)
        self._position = self._position or start
        self._state = _FollowerState.FOLLOWING
        self._retry_s = RETRY_MIN_S

    def _on_message(self, _client: Client, _userdata: object, message: MQTTMessage) -> None:
        self._received.append(message)

    def _on_disconnect(
        self,
        _client: Client,
        _userdata: object,
        _flags: DisconnectFlags,
        reason: ReasonCode,
        properties: Properties | None,
    ) -> None:
        self._state = _FollowerState.OFFLINE
        self._refusal = self._refusal or resume_error(properties)
        if self._refusal is None and not self._stopped.is_set():
            log.warning("lost the connection to the broker, reconnecting: %s", reason)

    def _refused(self, what: str, reason: ReasonCode, properties: Properties | None) -> None:
        self._state = _FollowerState.OFFLINE
        text = f"the broker refused {what}: {reason}"
        if reason.value in _TEMPORARY:
            log.warning("%s; trying again", text)
        else:
            self._refusal = resume_error(properties) or Refused(text)


def _position_in(properties: Properties | None) -> Position | None:
    found = user_properties(properties)
    if "generation" not in found or not found.get("position", "").isdecimal():
        return None
    return Position(found["generation"], int(found["position"]))
