"""The CONNECT of a bridge, and what the CONNACK says about limits and the session. Pure."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from broker_ext.bridges.errors import BridgeError
from broker_ext.config.bridges import BridgeOptions
from broker_ext.connections.mqtt5 import FOR_EVER
from broker_ext.delivery.window import PACKET_IDS
from broker_ext.wire import (
    CONNACK_CODES,
    Connack,
    Connect,
    ConnectWill,
    Properties,
    Property,
    Reason,
)

CONNECTED: Final = b"1"
DISCONNECTED: Final = b"0"
"""The payloads of a state topic, as Mosquitto has them."""
UNACCEPTABLE_VERSION: Final = 1
"""The return code of a broker that does not know the protocol level of Mosquitto's bridges."""

_REPORT: Final = re.compile(rb"(409|410) ([a-z_-]{1,40})")
_NO_PROPERTIES: Final = Properties(())


class RemoteLimits(NamedTuple):
    """What the remote broker takes, by its CONNACK and the bridge's options.

    window: how many messages may be in flight.
    packet_bytes_max: the largest packet, 0 = any.
    qos_max: 1 or 2.
    retains: whether a message may have RETAIN.
    keep_alive_s: the keep alive in force.
    """

    window: int
    packet_bytes_max: int
    qos_max: int
    retains: bool
    keep_alive_s: int


class RemoteLoss(NamedTuple):
    """The remote broker could not resume the session as it was.

    code: 409 or 410.
    reason: a stable name. Another amqtt-durable names the cause.
    """

    code: int
    reason: str


def connect_packet(
    options: BridgeOptions,
    client_id: bytes,
    password: bytes | None,
    *,
    receive_maximum: int,
    is_private: bool,
) -> Connect:
    """Return the CONNECT.

    receive_maximum: how many messages the remote broker may have in flight.
    is_private: use the protocol level by which Mosquitto recognises a bridge.
    """
    will = None
    if options.state_topic:
        will = ConnectWill(options.state_topic.encode(), DISCONNECTED, 1, options.retain)
    # No Maximum Packet Size: the remote broker would drop larger messages in silence.
    expiry_s = 0 if options.clean_start else options.session_expiry or FOR_EVER
    properties = Properties(
        ((Property.SESSION_EXPIRY_INTERVAL, expiry_s), (Property.RECEIVE_MAXIMUM, receive_maximum))
    )
    return Connect(
        options.version,
        client_id,
        clean_start=options.clean_start,
        keep_alive_s=options.keep_alive,
        username=options.username.encode() or None,
        password=password,
        will=will,
        properties=properties if options.version == 5 else None,
        is_bridge=is_private,
    )


def limits_of(options: BridgeOptions, connack: Connack) -> RemoteLimits:
    """Return the limits of a connection. Raises BridgeError if the bridge cannot use it."""
    if connack.reason:
        is_5 = options.version == 5 and connack.reason not in CONNACK_CODES
        text = Reason(connack.reason).text if is_5 else CONNACK_CODES[connack.reason]
        raise BridgeError(f"refused: {text}")
    get = (connack.properties or _NO_PROPERTIES).get
    if get(Property.MAXIMUM_QOS) == 0:
        raise BridgeError("the remote broker has Maximum QoS 0, so it acknowledges nothing")
    sizes = options.max_packet_bytes, get(Property.MAXIMUM_PACKET_SIZE, 0)
    return RemoteLimits(
        window=min(options.window, get(Property.RECEIVE_MAXIMUM, PACKET_IDS)),
        packet_bytes_max=min(filter(None, sizes), default=0),
        qos_max=get(Property.MAXIMUM_QOS, 2),
        retains=options.retain and bool(get(Property.RETAIN_AVAILABLE, 1)),
        keep_alive_s=get(Property.SERVER_KEEP_ALIVE) or options.keep_alive,
    )


def loss_of(connack: Connack, *, expects_session: bool) -> RemoteLoss | None:
    """Check a resume. Returns None if nothing is lost.

    expects_session: the bridge has left a session at the remote broker.
    """
    for name, value in (connack.properties or _NO_PROPERTIES).all(Property.USER_PROPERTY):
        if name == b"resume" and (report := _REPORT.fullmatch(value)):
            return RemoteLoss(int(report[1]), f"remote-{report[2].decode()}")
    if expects_session and not connack.session_present:
        return RemoteLoss(410, "remote-session-lost")
    return None
