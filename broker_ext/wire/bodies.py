"""Decodes and encodes the body of each packet type. The table `FORMS` lists the functions.

The decoder's hot loop handles ordinary PUBLISH packets and acknowledgements itself. Every other
packet goes to `read_packet`, which decodes the packet or reports precisely what is wrong. A body
that is shorter or longer than its fields is malformed.
"""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, Final, NamedTuple

from broker_ext.wire import kinds
from broker_ext.wire.errors import (
    MalformedPacket,
    ProtocolError,
    UnencodablePacket,
)
from broker_ext.wire.fields import (
    BYTE,
    Fields,
    binary,
    byte,
    packet_id,
    two,
    variable_length,
)
from broker_ext.wire.names import TopicNames, check_topic
from broker_ext.wire.packets import (
    Auth,
    Connack,
    Connect,
    ConnectWill,
    Disconnect,
    LongRequest,
    Packet,
    Pingreq,
    Pingresp,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Suback,
    Subscribe,
    SubscribeFilter,
    Unsuback,
    Unsubscribe,
)
from broker_ext.wire.properties import Properties, Property, encode_properties, read_properties
from broker_ext.wire.reasons import Reason, valid_reason

FILTERS_MAX: Final = 65_536
"""The limit of filters per SUBSCRIBE or UNSUBSCRIBE. Each takes some 300 bytes until answered."""
STEP_FILTERS_MAX: Final = 256
"""How many topic filters are decoded in one step, during which no other client is served."""

PUBACK_HEAD: Final = b"\x40\x02"
PUBREC_HEAD: Final = b"\x50\x02"
PUBREL_HEAD: Final = b"\x62\x02"
PUBCOMP_HEAD: Final = b"\x70\x02"
"""Append a packet id to get an acknowledgement without a reason code, valid in every version."""

PINGREQ: Final = b"\xc0\x00"
PINGRESP: Final = b"\xd0\x00"
DISCONNECT: Final = b"\xe0\x00"

NEVER: Final = 6
"""A version above all real ones, for a packet that one side never sends."""


class Form(NamedTuple):
    """How one packet type is decoded and encoded.

    first: the first byte of the packet.
    read: reads the body, for a protocol version.
    write: writes the body, for a protocol version.
    from_client: the first version in which a client sends the packet.
    from_server: the first version in which a server sends the packet.
    """

    packet: type[Packet]
    first: int
    read: Callable[[Fields, int], Packet]
    write: Callable[[Any, int], bytes]
    from_client: int = 3
    from_server: int = 3


# -------------------------------------------------------------------------------- common fields


def _read_properties(fields: Fields, kind: int, version: int) -> Properties | None:
    return read_properties(fields, kind) if version == 5 else None


def _write_properties(properties: Properties | None, kind: int, version: int) -> bytes:
    return encode_properties(properties, kind) if version == 5 else b""


def _check_reason(kind: int, reason: int, version: int) -> None:
    if not valid_reason(kind, reason, version):
        what = f"packet type {kind} has no reason code 0x{reason:02X}"
        raise (
            ProtocolError(what, "MQTT5-2.4")
            if version == 5
            else MalformedPacket(what, "MQTT-4.8.0-1")
        )


def _write_reason(kind: int, reason: int, version: int) -> bytes:
    if not valid_reason(kind, reason, version):
        raise UnencodablePacket(f"packet type {kind} has no reason code {reason}")
    return BYTE[reason]


def _read_outcome(fields: Fields, kind: int, version: int) -> tuple[int, Properties | None]:
    """Read a reason code and properties at the end of a packet, where they may be left out."""
    if version < 5 or not fields:
        return 0, None
    reason = fields.byte()
    _check_reason(kind, reason, version)
    # An AUTH packet that has a reason code must also have a property length.
    return reason, read_properties(fields, kind) if fields or kind == kinds.AUTH else None


def _write_outcome(kind: int, version: int, reason: int, properties: Properties | None) -> bytes:
    if version < 5 or (not reason and properties is None):
        return b""
    written = _write_reason(kind, reason, version)
    if properties is None and kind != kinds.AUTH:
        return written
    return written + encode_properties(properties, kind)


def _read_reasons(fields: Fields, kind: int, version: int) -> bytes:
    """Read the reason codes of a SUBACK or UNSUBACK, one per filter."""
    reasons = fields.rest()
    if not reasons:
        clause = "MQTT-3.8.4-5" if kind == kinds.SUBACK else "MQTT5-3.11.3-1"
        raise ProtocolError("an answer without a reason code", clause)
    for reason in reasons:
        _check_reason(kind, reason, version)
    return reasons


def _write_reasons(kind: int, reasons: bytes, version: int) -> bytes:
    for reason in set(reasons):
        _write_reason(kind, reason, version)
    return reasons


def _read_filter(fields: Fields) -> bytes:
    text = fields.text()  # [MQTT-3.8.3-1], [MQTT-3.10.3-1]
    if not text:
        what = "a topic filter is empty"
        raise MalformedPacket(what, "MQTT-4.7.3-1", Reason.TOPIC_FILTER_INVALID)
    return text


# ---------------------------------------------------------------------------- CONNECT, CONNACK

_BRIDGE: Final = 0x80
_PROTOCOLS: Final = {
    3: b"\x00\x06MQIsdp\x03",
    4: b"\x00\x04MQTT\x04",
    5: b"\x00\x04MQTT\x05",
    _BRIDGE | 3: b"\x00\x06MQIsdp\x83",
    _BRIDGE | 4: b"\x00\x04MQTT\x84",
}
"""Protocol level -> the beginning of a CONNECT."""
_LEVELS: Final = {head: level for level, head in _PROTOCOLS.items()}


def read_connect(body: bytes) -> Connect:
    """Return a CONNECT. Raises MalformedPacket."""
    fields = Fields(body)
    head = body[: 3 + body[1]] if len(body) > 1 else b""
    level = _LEVELS.get(head)
    if level is None:
        raise _unknown_protocol(fields)
    fields.at = len(head)
    connect = _read_connect(fields, level & ~_BRIDGE)
    fields.end()
    return connect._replace(is_bridge=True) if level & _BRIDGE else connect


def _unknown_protocol(fields: Fields) -> MalformedPacket:
    if fields.binary() not in (b"MQTT", b"MQIsdp"):
        return MalformedPacket("the protocol name is not MQTT", "MQTT-3.1.2-1")
    # what follows an unknown level may have any shape, so look no further
    what = f"protocol level {fields.byte()} is not accepted"
    return MalformedPacket(what, "MQTT-3.1.2-2", Reason.UNSUPPORTED_PROTOCOL_VERSION)


def _read_connect(fields: Fields, version: int) -> Connect:
    flags = fields.byte()
    if version == 3:  # MQTT 3.1 ignores the reserved flag, and will flags without a will
        flags &= 0xFE if flags & 4 else 0xC2
    _check_connect_flags(flags, version)
    keep_alive_s = fields.two()
    properties = read_properties(fields, kinds.CONNECT) if version == 5 else None
    client_id = fields.text()  # [MQTT-3.1.3-4]
    will = None
    if flags & 4:
        will_properties = _read_properties(fields, kinds.WILL, version)
        topic = fields.binary()
        check_topic(topic)  # [MQTT-3.1.3-10]; it will be the topic of a PUBLISH
        payload = fields.binary()
        will = ConnectWill(topic, payload, flags >> 3 & 3, flags & 32 == 32, will_properties)
    # in MQTT 3.1 the packet may end before a name or password that its flags announce
    username = fields.text() if flags & 128 and (version > 3 or fields) else None  # [MQTT-3.1.3-11]
    password = fields.binary() if flags & 64 and (version > 3 or fields) else None
    return Connect(
        version, client_id, flags & 2 == 2, keep_alive_s, username, password, will, properties
    )


def _check_connect_flags(flags: int, version: int) -> None:
    if flags & 1:
        raise MalformedPacket("the reserved CONNECT flag is 1", "MQTT-3.1.2-3")
    if flags & 4:
        if flags & 24 == 24:
            raise MalformedPacket("the will has QoS 3", "MQTT-3.1.2-14")
    elif flags & 24:
        raise MalformedPacket("there is a will QoS but no will", "MQTT-3.1.2-13")
    elif flags & 32:
        raise MalformedPacket("there is a will retain but no will", "MQTT-3.1.2-15")
    if flags & 64 and not flags & 128 and version < 5:
        raise MalformedPacket("a password without a user name", "MQTT-3.1.2-22")


def _write_connect(packet: Connect, _version: int) -> bytes:
    version = packet.version
    level = version | _BRIDGE if packet.is_bridge else version
    if level not in _PROTOCOLS:
        raise UnencodablePacket(f"protocol level {level} is not known")
    flags = packet.clean_start << 1
    body = _write_properties(packet.properties, kinds.CONNECT, version) + binary(packet.client_id)
    will = packet.will
    if will is not None:
        if will.qos not in (0, 1, 2):
            raise UnencodablePacket(f"the will has QoS {will.qos}")
        flags |= 4 | will.qos << 3 | will.retain << 5
        body += _write_properties(will.properties, kinds.WILL, version)
        body += binary(will.topic) + binary(will.payload)
    if packet.username is not None:
        flags |= 128
        body += binary(packet.username)
    if packet.password is not None:
        if packet.username is None and version < 5:
            raise UnencodablePacket("a password without a user name")
        flags |= 64
        body += binary(packet.password)
    return _PROTOCOLS[level] + BYTE[flags] + two(packet.keep_alive_s) + body


def _read_connack(fields: Fields, version: int) -> Connack:
    flags = fields.byte()
    reason = fields.byte()
    if flags & 254:
        raise MalformedPacket("reserved CONNACK flags are set", "MQTT-4.8.0-1")
    _check_reason(kinds.CONNACK, reason, version)
    if flags and reason:
        raise ProtocolError("a session is present in a refused connection", "MQTT-3.2.2-4")
    return Connack(flags == 1, reason, _read_properties(fields, kinds.CONNACK, version))


def _write_connack(packet: Connack, version: int) -> bytes:
    reason = _write_reason(kinds.CONNACK, packet.reason, version)
    properties = _write_properties(packet.properties, kinds.CONNACK, version)
    return BYTE[packet.session_present] + reason + properties


# ----------------------------------------------------------------- PUBLISH and what answers it


def _read_publish(flags: int, fields: Fields, version: int, names: TopicNames) -> Publish:
    topic = fields.binary()
    if topic or version < 5:
        topic = names.admit(topic)
    ident = fields.packet_id() if flags & 6 else 0
    properties = _read_properties(fields, kinds.PUBLISH, version)
    if not topic and (properties is None or properties.get(Property.TOPIC_ALIAS) is None):
        raise ProtocolError("neither a topic name nor a topic alias", "MQTT5-3.3.2.1")
    return Publish(flags, topic, ident, fields.rest(), properties)


def publish_head(first_byte: int, topic: bytes, body_bytes: int) -> bytes:
    """Return the fixed header and the topic field of a PUBLISH.

    first_byte: 0x30 | flags.
    body_bytes: the size of what will follow: packet id, properties and payload.

    Raises UnencodablePacket if the topic or the packet is too long.
    """
    return BYTE[first_byte] + variable_length(2 + len(topic) + body_bytes) + binary(topic)


def _encode_publish(packet: Publish, version: int) -> bytes:
    flags = packet.flags
    if not 0 <= flags <= 15 or flags & 6 == 6 or (flags & 8 and not flags & 6):
        raise UnencodablePacket(f"{flags} are no flags of a PUBLISH")
    rest = packet_id(packet.packet_id) if flags & 6 else b""
    rest += _write_properties(packet.properties, kinds.PUBLISH, version) + packet.payload
    return publish_head(0x30 | flags, packet.topic, len(rest)) + rest


def _acknowledgement(packet: type[Puback | Pubrec | Pubrel | Pubcomp], first: int) -> Form:
    """Return the form of one of the four acknowledgements, which are alike."""
    kind = first >> 4

    def read(fields: Fields, version: int) -> Packet:
        return packet(fields.packet_id(), *_read_outcome(fields, kind, version))

    def write(packet: Puback | Pubrec | Pubrel | Pubcomp, version: int) -> bytes:
        ident, reason, properties = packet
        return packet_id(ident) + _write_outcome(kind, version, reason, properties)

    return Form(packet, first, read, write)


# --------------------------------------------------------- SUBSCRIBE, UNSUBSCRIBE, their answers


def read_in_steps(request: LongRequest, version: int) -> Iterator[Subscribe | Unsubscribe | None]:
    """Yield None for each step, and the whole packet at the end. Raises MalformedPacket."""
    head, fields = request.head, Fields(request.rest)
    if isinstance(head, Subscribe):
        subscriptions = list(head.filters)
        yield from _extend_in_steps(subscriptions, _subscribe_filters(fields, version))
        yield head._replace(filters=tuple(subscriptions))
    else:
        names = list(head.filters)
        yield from _extend_in_steps(names, _unsubscribe_filters(fields))
        yield head._replace(filters=tuple(names))


def _extend_in_steps[Filter: (SubscribeFilter, bytes)](
    filters: list[Filter], more: Iterator[Filter]
) -> Iterator[None]:
    while some := list(islice(more, STEP_FILTERS_MAX)):
        filters += some
        if len(filters) > FILTERS_MAX:
            what = f"a packet has more than {FILTERS_MAX} topic filters"
            raise MalformedPacket(what, "MQTT-4.8.0-1", Reason.QUOTA_EXCEEDED)
        yield None


def _read_subscribe(fields: Fields, version: int) -> Subscribe | LongRequest:
    ident = fields.packet_id()
    properties = read_properties(fields, kinds.SUBSCRIBE) if version == 5 else None
    if not fields:
        raise ProtocolError("a SUBSCRIBE without a filter", "MQTT-3.8.3-3")
    filters = [_read_subscribe_filter(fields, version)]
    while fields:
        if len(filters) >= STEP_FILTERS_MAX:
            return LongRequest(Subscribe(ident, tuple(filters), properties), fields.rest())
        filters.append(_read_subscribe_filter(fields, version))
    return Subscribe(ident, tuple(filters), properties)


def _subscribe_filters(fields: Fields, version: int) -> Iterator[SubscribeFilter]:
    while fields:
        yield _read_subscribe_filter(fields, version)


def _read_subscribe_filter(fields: Fields, version: int) -> SubscribeFilter:
    topic_filter = _read_filter(fields)
    options = fields.byte()
    if version == 5:
        _check_options(topic_filter, options)
    elif options > 2:
        raise MalformedPacket("reserved bits of a requested QoS are set", "MQTT-3.8.3-4")
    return SubscribeFilter(topic_filter, options)


def _check_options(topic_filter: bytes, options: int) -> None:
    """Check MQTT 5 Subscription Options: QoS in bits 0-1, No Local 2, Retain Handling 4-5.

    Bit 3, Retain As Published, may have either value.
    """
    if options & 0xC0:
        raise MalformedPacket("reserved Subscription Options are set", "MQTT5-3.8.3-5")
    if options & 3 == 3:
        raise ProtocolError("a requested QoS is 3", "MQTT5-3.8.3.1")
    if options & 0x30 == 0x30:
        raise ProtocolError("Retain Handling is 3", "MQTT5-3.8.3.1")
    if options & 4 and topic_filter.startswith(b"$share/"):
        raise ProtocolError("No Local on a shared subscription", "MQTT5-3.8.3-4")


def _write_subscribe(packet: Subscribe, version: int) -> bytes:
    if not packet.filters:
        raise UnencodablePacket("a SUBSCRIBE without a filter")
    head = packet_id(packet.packet_id)
    head += _write_properties(packet.properties, kinds.SUBSCRIBE, version)
    return head + b"".join(binary(name) + byte(options) for name, options in packet.filters)


_ONE_FAILURE: Final = bytes(min(reason, 0x80) for reason in range(256))
"""Translates SUBACK reason codes for MQTT 3, whose only failure code is 0x80."""


def _read_suback(fields: Fields, version: int) -> Suback:
    ident = fields.packet_id()
    properties = _read_properties(fields, kinds.SUBACK, version)
    return Suback(ident, _read_reasons(fields, kinds.SUBACK, version), properties)


def _write_suback(packet: Suback, version: int) -> bytes:
    head = packet_id(packet.packet_id)
    if version == 5:
        head += encode_properties(packet.properties, kinds.SUBACK)
    reasons = packet.reasons
    if not reasons.strip(b"\0\1\2"):  # all are granted
        return head + reasons
    if version < 5:
        reasons = reasons.translate(_ONE_FAILURE)
    return head + _write_reasons(kinds.SUBACK, reasons, version)


def _read_unsubscribe(fields: Fields, version: int) -> Unsubscribe | LongRequest:
    ident = fields.packet_id()
    properties = _read_properties(fields, kinds.UNSUBSCRIBE, version)
    filters = tuple(islice(_unsubscribe_filters(fields), STEP_FILTERS_MAX))
    if not filters:
        raise ProtocolError("an UNSUBSCRIBE without a filter", "MQTT-3.10.3-2")
    packet = Unsubscribe(ident, filters, properties)
    return LongRequest(packet, fields.rest()) if fields else packet


def _unsubscribe_filters(fields: Fields) -> Iterator[bytes]:
    while fields:
        yield _read_filter(fields)


def _write_unsubscribe(packet: Unsubscribe, version: int) -> bytes:
    if not packet.filters:
        raise UnencodablePacket("an UNSUBSCRIBE without a filter")
    head = packet_id(packet.packet_id)
    head += _write_properties(packet.properties, kinds.UNSUBSCRIBE, version)
    return head + b"".join(map(binary, packet.filters))


def _read_unsuback(fields: Fields, version: int) -> Unsuback:
    ident = fields.packet_id()
    if version < 5:
        return Unsuback(ident)
    properties = read_properties(fields, kinds.UNSUBACK)
    return Unsuback(ident, _read_reasons(fields, kinds.UNSUBACK, version), properties)


def _write_unsuback(packet: Unsuback, version: int) -> bytes:
    head = packet_id(packet.packet_id)
    if version < 5:
        return head
    head += encode_properties(packet.properties, kinds.UNSUBACK)
    return head + _write_reasons(kinds.UNSUBACK, packet.reasons, 5)


# ------------------------------------------------------------------------------------ the table

FORMS: Final = {
    form.first >> 4: form
    for form in (
        Form(Connect, 0x10, _read_connect, _write_connect, from_server=NEVER),
        Form(Connack, 0x20, _read_connack, _write_connack, from_client=NEVER),
        _acknowledgement(Puback, 0x40),
        _acknowledgement(Pubrec, 0x50),
        _acknowledgement(Pubrel, 0x62),
        _acknowledgement(Pubcomp, 0x70),
        Form(Subscribe, 0x82, _read_subscribe, _write_subscribe, from_server=NEVER),
        Form(Suback, 0x90, _read_suback, _write_suback, from_client=NEVER),
        Form(Unsubscribe, 0xA2, _read_unsubscribe, _write_unsubscribe, from_server=NEVER),
        Form(Unsuback, 0xB0, _read_unsuback, _write_unsuback, from_client=NEVER),
        Form(Pingreq, 0xC0, lambda *_: Pingreq(), lambda *_: b"", from_server=NEVER),
        Form(Pingresp, 0xD0, lambda *_: Pingresp(), lambda *_: b"", from_client=NEVER),
        Form(
            Disconnect,
            0xE0,
            lambda fields, version: Disconnect(*_read_outcome(fields, kinds.DISCONNECT, version)),
            lambda packet, version: _write_outcome(kinds.DISCONNECT, version, *packet),
            from_server=5,
        ),
        Form(
            Auth,
            0xF0,
            lambda fields, version: Auth(*_read_outcome(fields, kinds.AUTH, version)),
            lambda packet, version: _write_outcome(kinds.AUTH, version, *packet),
            from_client=5,
            from_server=5,
        ),
    )
}
"""The form of each packet type except PUBLISH, whose first byte has variable flags."""

_ANSWERS: Final[dict[int, type[Puback | Pubrec]]] = {kinds.PUBACK: Puback, kinds.PUBREC: Pubrec}
_TOO_LARGE: Final = BYTE[Reason.PACKET_TOO_LARGE]
_FORMS_BY_PACKET: Final = {form.packet: form for form in FORMS.values()}


def check_header(first: int, version: int, *, server: bool) -> None:
    """Raise MalformedPacket if a first byte is invalid for this direction and version.

    This check needs no body, so an invalid packet does not have to be buffered.
    """
    kind = first >> 4
    flags = first & 15
    if kind == kinds.PUBLISH:
        if flags & 6 == 6:
            raise MalformedPacket("a PUBLISH has QoS 3", "MQTT-3.3.1-4")
        if flags & 8 and not flags & 6:
            raise MalformedPacket("a QoS 0 PUBLISH has DUP = 1", "MQTT-3.3.1-2")
        return
    form = FORMS.get(kind)
    if form is None or (kind == kinds.AUTH and version < 5):
        raise MalformedPacket(f"packet type {kind} is reserved", "MQTT-4.8.0-1")
    if version < (form.from_client if server else form.from_server):
        what = f"packet type {kind} does not travel in this direction"
        raise ProtocolError(what, "MQTT-4.8.0-1")
    expected = form.first & 15
    # MQTT 3.1 reserves no flag. It only demands QoS 1 of PUBREL, SUBSCRIBE and UNSUBSCRIBE
    if flags != expected and not (version == 3 and (not expected or flags & 6 == expected)):
        what = f"reserved flags of packet type {kind} are {flags}, not {expected}"
        raise MalformedPacket(what, "MQTT-2.2.2-2")


def read_packet(
    first: int, body: bytes, version: int, names: TopicNames, *, server: bool = True
) -> Packet:
    """Return the packet for a checked first byte and a body. Raises MalformedPacket."""
    fields = Fields(body)
    kind = first >> 4
    if kind == kinds.PUBLISH:
        publish = _read_publish(first & 15, fields, version, names)
        properties = publish.properties
        if server and properties and properties.get(Property.SUBSCRIPTION_IDENTIFIER) is not None:
            what = "a client sent a Subscription Identifier with a message"
            raise ProtocolError(what, "MQTT5-3.3.4-6")
        return publish
    if not server and version == 5 and kind in _ANSWERS and body[2:3] == _TOO_LARGE:
        # Mosquitto sends this code beyond its message_size_limit, against the specification.
        return _ANSWERS[kind](fields.packet_id(), Reason.PACKET_TOO_LARGE)
    packet = FORMS[kind].read(fields, version)
    fields.end()
    return packet


def encode(packet: Packet, version: int = 4) -> bytes:
    """Encode any packet. Raises UnencodablePacket. Strings are not validated again.

    Properties and acknowledgement reason codes are omitted for versions that cannot carry them, as
    the specification requires of a server that forwards between versions.

    packet: any packet except a LongRequest, which has to be decoded completely first.
    version: the protocol version of the connection. A CONNECT carries its own version.
    """
    if type(packet) is Publish:
        return _encode_publish(packet, version)
    form = _FORMS_BY_PACKET[type(packet)]
    if version < 5 and type(packet) is Auth:
        raise UnencodablePacket(f"there is no AUTH in version {version}")
    body = form.write(packet, version)
    return BYTE[form.first] + variable_length(len(body)) + body
