"""Translates MQTT 5 packets to MQTT 3.1.1, the only version that amqtt's plugins know.

Properties are left out. Subscription Options are reduced to the QoS. A reason code in CONNACK
becomes a return code. AUTH is left out. A PUBLISH with a topic alias gets its topic back.
"""

from broker_ext.wire import (
    Auth,
    Connack,
    Connect,
    Decoder,
    Packet,
    Property,
    Publish,
    Reason,
    Subscribe,
    SubscribeFilter,
    encode,
    return_code,
)


def as_mqtt3(packet: Packet) -> bytes:
    """Encode a packet for MQTT 3.1.1. Returns b"" for AUTH, which that version lacks."""
    match packet:
        case Auth():
            return b""
        case Connect():
            username = packet.username
            if packet.password is not None and username is None:
                username = b""  # a password alone is new in MQTT 5
            packet = packet._replace(
                version=min(packet.version, 4), username=username, is_bridge=False
            )
        case Connack() if packet.reason >= Reason.UNSPECIFIED_ERROR:
            packet = packet._replace(reason=return_code(packet.reason))
        case Subscribe():
            filters = tuple(SubscribeFilter(name, options & 3) for name, options in packet.filters)
            packet = packet._replace(filters=filters)
    return encode(packet, 4)


def sent_as_mqtt3(data: bytes, aliases: dict[int, bytes]) -> bytes:
    """Translate whole packets that were sent to an MQTT 5 client.

    aliases: topic aliases of the connection and their topics. This function fills the dictionary.
    """
    shown = bytearray()
    for packet in Decoder(server=False, version=5).feed(data):
        if type(packet) is Publish and packet.properties is not None:
            alias = packet.properties.get(Property.TOPIC_ALIAS)
            if alias is not None and packet.topic:
                aliases[alias] = packet.topic
            elif alias is not None:
                packet = packet._replace(topic=aliases[alias])  # noqa: PLW2901 - the same, in full
        shown += as_mqtt3(packet)
    return bytes(shown)
