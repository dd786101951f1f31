"""The reason codes of MQTT 5 (section 2.4), and the packets that may carry each code.

The manual's page ``mqtt`` says when the broker sends each code. MQTT 3.1.1 has only the return
codes of CONNACK, and 0x80 in SUBACK. For any other error, its connection is closed.
"""

from enum import IntEnum
from typing import Final, NamedTuple

from broker_ext.wire import kinds


class Reason(IntEnum):
    """Reason codes, by their names in the specification."""

    SUCCESS = 0x00
    GRANTED_QOS_1 = 0x01
    GRANTED_QOS_2 = 0x02
    DISCONNECT_WITH_WILL_MESSAGE = 0x04
    NO_MATCHING_SUBSCRIBERS = 0x10
    NO_SUBSCRIPTION_EXISTED = 0x11
    CONTINUE_AUTHENTICATION = 0x18
    RE_AUTHENTICATE = 0x19
    UNSPECIFIED_ERROR = 0x80
    MALFORMED_PACKET = 0x81
    PROTOCOL_ERROR = 0x82
    IMPLEMENTATION_SPECIFIC_ERROR = 0x83
    UNSUPPORTED_PROTOCOL_VERSION = 0x84
    CLIENT_IDENTIFIER_NOT_VALID = 0x85
    BAD_USER_NAME_OR_PASSWORD = 0x86
    NOT_AUTHORIZED = 0x87
    SERVER_UNAVAILABLE = 0x88
    SERVER_BUSY = 0x89
    BANNED = 0x8A
    SERVER_SHUTTING_DOWN = 0x8B
    BAD_AUTHENTICATION_METHOD = 0x8C
    KEEP_ALIVE_TIMEOUT = 0x8D
    SESSION_TAKEN_OVER = 0x8E
    TOPIC_FILTER_INVALID = 0x8F
    TOPIC_NAME_INVALID = 0x90
    PACKET_IDENTIFIER_IN_USE = 0x91
    PACKET_IDENTIFIER_NOT_FOUND = 0x92
    RECEIVE_MAXIMUM_EXCEEDED = 0x93
    TOPIC_ALIAS_INVALID = 0x94
    PACKET_TOO_LARGE = 0x95
    MESSAGE_RATE_TOO_HIGH = 0x96
    QUOTA_EXCEEDED = 0x97
    ADMINISTRATIVE_ACTION = 0x98
    PAYLOAD_FORMAT_INVALID = 0x99
    RETAIN_NOT_SUPPORTED = 0x9A
    QOS_NOT_SUPPORTED = 0x9B
    USE_ANOTHER_SERVER = 0x9C
    SERVER_MOVED = 0x9D
    SHARED_SUBSCRIPTIONS_NOT_SUPPORTED = 0x9E
    CONNECTION_RATE_EXCEEDED = 0x9F
    MAXIMUM_CONNECT_TIME = 0xA0
    SUBSCRIPTION_IDENTIFIERS_NOT_SUPPORTED = 0xA1
    WILDCARD_SUBSCRIPTIONS_NOT_SUPPORTED = 0xA2

    @property
    def text(self) -> str:
        """The name of the code as plain text, for logs."""
        return self.name.replace("_", " ").lower()


class ReasonString(NamedTuple):
    """The explanation that accompanies a reason code. It never quotes an exception or a packet.

    text: the Reason String.
    pairs: the User Properties.
    """

    text: bytes = b""
    pairs: tuple[tuple[bytes, bytes], ...] = ()


NO_REASON_STRING: Final = ReasonString()

TEMPORARY_REFUSALS: Final = frozenset(
    {Reason.SERVER_UNAVAILABLE, Reason.SERVER_BUSY, Reason.CONNECTION_RATE_EXCEEDED}
)
"""The CONNACK reason codes to which the option ``on_unavailable`` applies."""

_RETURN_CODES: Final = {
    Reason.UNSUPPORTED_PROTOCOL_VERSION: 1,
    Reason.CLIENT_IDENTIFIER_NOT_VALID: 2,
    Reason.BAD_USER_NAME_OR_PASSWORD: 5,
    Reason.NOT_AUTHORIZED: 5,
}
_UNAVAILABLE: Final = 3


def return_code(reason: int) -> int:
    """Return the MQTT 3.1.1 CONNACK return code (table 3.1) for a reason code of 0x80 or above."""
    return _RETURN_CODES.get(Reason(reason), _UNAVAILABLE)


REASONS: Final = {
    kind: frozenset(bytes.fromhex(codes))
    for kind, codes in {
        kinds.CONNACK: "00 80 81 82 83 84 85 86 87 88 89 8A 8C 90 95 97 99 9A 9B 9C 9D 9F",
        kinds.PUBACK: "00 10 80 83 87 90 91 97 99",
        kinds.PUBREC: "00 10 80 83 87 90 91 97 99",
        kinds.PUBREL: "00 92",
        kinds.PUBCOMP: "00 92",
        kinds.SUBACK: "00 01 02 80 83 87 8F 91 97 9E A1 A2",
        kinds.UNSUBACK: "00 11 80 83 87 8F 91",
        kinds.DISCONNECT: "00 04 80 81 82 83 87 89 8B 8C 8D 8E 8F 90 93 94 95 96 97 98 99"
        "9A 9B 9C 9D 9E 9F A0 A1 A2",
        kinds.AUTH: "00 18 19",
    }.items()
}
"""Packet type -> the reason codes that it may carry."""

CONNACK_CODES: Final[dict[int, str]] = {
    0: "Connection Accepted",
    1: "unacceptable protocol version",
    2: "identifier rejected",
    3: "Server unavailable",
    4: "bad user name or password",
    5: "not authorized",
}
"""Return codes of CONNACK before MQTT 5."""


def valid_reason(kind: int, reason: int, version: int = 5) -> bool:
    """Whether a packet type may carry a reason code in this version."""
    if version < 5:
        return reason in (CONNACK_CODES if kind == kinds.CONNACK else (0, 1, 2, 0x80))
    return reason in REASONS.get(kind, ())
