"""The connection of a follower: what it asks the broker, and which failures are worth a retry.

Rule 1. Every failure is raised as Refused, or logged as a warning and followed by another attempt.
Rule 2. Only ``connect`` blocks. The follower waits for the socket, in a thread or in asyncio.
"""

from __future__ import annotations

import logging
import ssl
from collections import deque
from enum import Enum, auto
from typing import Final

from paho.mqtt.client import Client, ConnectFlags, DisconnectFlags, MQTTMessage
from paho.mqtt.enums import MQTTErrorCode
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import MalformedPacket, Properties  # type: ignore[attr-defined]
from paho.mqtt.reasoncodes import ReasonCode
from paho.mqtt.subscribeoptions import SubscribeOptions

from broker_ext.client.errors import Refused
from broker_ext.client.message import Message, Position
from broker_ext.client.paho_hooks import accept_byte_order_marks, report_read_errors
from broker_ext.client.properties import resume_error, user_properties
from broker_ext.wire import Reason

log = logging.getLogger("amqtt_durable.client")

RETRY_MIN_S: Final = 0.1
RETRY_MAX_S: Final = 5.0
POLL_S: Final = 0.2
"""Longest wait for the socket, and so the time in which a follower notices ``stop``."""
SILENT_POLLS: Final = 50
"""Waits without a CONNACK or SUBACK between two warnings."""

_TEMPORARY: Final = frozenset(
    {
        Reason.UNSPECIFIED_ERROR,
        Reason.SERVER_UNAVAILABLE,
        Reason.SERVER_BUSY,
        Reason.QUOTA_EXCEEDED,
        Reason.USE_ANOTHER_SERVER,
        Reason.CONNECTION_RATE_EXCEEDED,
    }
)
"""Refusals in CONNACK and SUBACK that are worth another attempt."""
_REFUSING_ALERTS: Final = (
    "CERTIFICATE",
    "UNKNOWN_CA",
    "ACCESS_DENIED",
    "DECRYPT_ERROR",
    "HANDSHAKE_FAILURE",
    "PROTOCOL_VERSION",
)
"""Parts of the names of TLS alerts that another attempt would get again (RFC 8446, 6.2)."""


class _FollowerState(Enum):
    OFFLINE = auto()
    SUBSCRIBING = auto()
    FOLLOWING = auto()


class FollowerConnection:
    """Keeps a paho client subscribed to the history.

    While ``is_offline``, wait ``next_retry_s`` and call ``connect``. Otherwise wait up to POLL_S
    for ``fileno``, unless ``has_unread``, and call ``exchange``.

    client: the paho client, which knows the broker's address.
    filters: the topic filters.
    position: the position after the last message that was taken; None until the broker names one.
    previous: without a position, the number of stored messages to begin with.
    """

    def __init__(
        self, client: Client, filters: list[str], position: Position | None, previous: int
    ) -> None:
        self.client = client
        self.position = position
        self._filters = filters
        self._previous = previous
        self._state = _FollowerState.OFFLINE
        self._received: deque[MQTTMessage] = deque()
        self._refusal: Refused | None = None
        self._trouble = ""
        """Why the connection ends, if the broker or the socket has said so."""
        self._retry_s = 0.0
        self._silent_polls = 0
        client.on_connect = self._on_connect
        client.on_subscribe = self._on_subscribe
        client.on_message = lambda _client, _userdata, message: self._receive(message)
        client.on_disconnect = self._on_disconnect
        client.manual_ack_set(True)  # so every message is acknowledged in one place
        accept_byte_order_marks(client, self._receive)
        report_read_errors(client, self._on_read_error)

    @property
    def is_offline(self) -> bool:
        """Whether the next step is ``connect``."""
        return self.client.socket() is None or self._state is _FollowerState.OFFLINE

    @property
    def is_following(self) -> bool:
        """Whether the broker has accepted the position."""
        return self._state is _FollowerState.FOLLOWING

    @property
    def has_unread(self) -> bool:
        """Whether TLS has decrypted bytes for which the socket will not become readable."""
        pending = getattr(self.client.socket(), "pending", None)
        return pending is not None and pending() > 0

    def fileno(self) -> int:
        """Return the file descriptor of the socket, or -1 if the socket is closed."""
        socket = self.client.socket()
        return -1 if socket is None else socket.fileno()

    def take(self) -> Message | None:
        """Return the next message that has arrived, and move the position past it."""
        if not self._received or self.position is None:
            return None
        message = self._received.popleft()
        # the User Properties of a QoS 0 message are all the publisher's, whatever their names
        if message.qos:
            self.position = _position_in(message.properties) or self.position
        return Message(
            message.topic, bytes(message.payload), message.qos, self.position, message.properties
        )

    def check(self) -> None:
        """Raise Refused if another attempt would be in vain."""
        if self._refusal is not None:
            self.client.disconnect()
            raise self._refusal

    def next_retry_s(self) -> float:
        """Return the pause before the next ``connect``. Each call doubles the following one."""
        pause_s = self._retry_s
        self._retry_s = min(max(2 * pause_s, RETRY_MIN_S), RETRY_MAX_S)
        return pause_s

    def connect(self) -> None:
        """Open the socket and send CONNECT. The call blocks, up to paho's ``connect_timeout``."""
        self._trouble, self._silent_polls = "", 0
        self._state = _FollowerState.OFFLINE
        try:
            self.client.reconnect()
        except OSError as error:
            self._refusal = _tls_refusal(error)
            if self._refusal is None:
                log.warning("cannot reach the broker, trying again: %s", error)
            return
        self._state = _FollowerState.SUBSCRIBING
        if self.client.socket() is None:
            self._lost(MQTTErrorCode.MQTT_ERR_CONN_LOST)

    def exchange(self, *, is_readable: bool) -> None:
        """Handle one packet if the socket is readable, write what waits, and keep alive."""
        if not is_readable and not self.is_following:
            self._silent_polls += 1
            if self._silent_polls % SILENT_POLLS == 0:
                log.warning("the broker has not answered for %.0f s", self._silent_polls * POLL_S)
        client = self.client
        try:
            result = client.loop_read() if is_readable else MQTTErrorCode.MQTT_ERR_SUCCESS
        except MalformedPacket:  # paho 2.1 raises what 2.2 returns
            result = MQTTErrorCode.MQTT_ERR_PROTOCOL
        result = result or client.loop_write() or client.loop_misc()
        if result or client.socket() is None:
            self._lost(result)

    def _lost(self, result: MQTTErrorCode) -> None:
        """Report the end of the connection, unless a refusal has been reported already."""
        state, self._state = self._state, _FollowerState.OFFLINE
        if state is _FollowerState.OFFLINE or self._refusal is not None:
            return
        if result is MQTTErrorCode.MQTT_ERR_PROTOCOL:
            self._refusal = Refused("the server's answer is not MQTT 5: check host, port and TLS")
        elif state is _FollowerState.FOLLOWING:
            why = self._trouble or "the socket was closed"
            log.warning("lost the connection to the broker, reconnecting: %s", why)
        else:
            why = self._trouble or "the socket was closed; check the port and TLS"
            log.warning("the broker did not accept the connection, trying again: %s", why)

    def _receive(self, message: MQTTMessage) -> None:
        """Acknowledge at once: the position that the caller stores is what counts."""
        self._received.append(message)
        self.client.ack(message.mid, message.qos)

    def _on_read_error(self, error: OSError) -> None:
        self._trouble = str(error)
        self._refusal = self._refusal or _tls_refusal(error)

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
        if self.position is None:
            request.UserProperty = [("previous-count", str(self._previous))]
        else:
            request.UserProperty = [
                ("resume-generation", self.position.generation),
                ("resume-position", str(self.position.offset)),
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
        self.position = self.position or start
        self._state = _FollowerState.FOLLOWING
        self._retry_s = RETRY_MIN_S

    def _on_disconnect(
        self,
        _client: Client,
        _userdata: object,
        flags: DisconnectFlags,
        reason: ReasonCode,
        properties: Properties | None,
    ) -> None:
        self._refusal = self._refusal or resume_error(properties)
        if flags.is_disconnect_packet_from_server or reason.value == Reason.KEEP_ALIVE_TIMEOUT:
            self._trouble = str(reason)

    def _refused(self, what: str, reason: ReasonCode, properties: Properties | None) -> None:
        self._state = _FollowerState.OFFLINE
        text = f"the broker refused {what}: {reason}"
        if reason.value in _TEMPORARY:
            log.warning("%s; trying again", text)
        else:
            self._refusal = resume_error(properties) or Refused(text)


def _tls_refusal(error: OSError) -> Refused | None:
    """Return the refusal for a failure of TLS that another attempt would repeat."""
    alert = getattr(error, "reason", None) or ""
    if isinstance(error, ssl.SSLCertVerificationError):
        refusal = Refused(f"the broker's certificate is not trusted: {error}")
    elif "_ALERT_" in alert and any(name in alert for name in _REFUSING_ALERTS):
        refusal = Refused(f"the broker refused the client's certificate or TLS settings: {error}")
    else:
        return None
    refusal.__cause__ = error
    return refusal


def _position_in(properties: Properties | None) -> Position | None:
    found = user_properties(properties)
    if "generation" not in found or not found.get("position", "").isdecimal():
        return None
    return Position(found["generation"], int(found["position"]))
