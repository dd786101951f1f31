"""``Entry``, the type of every stored message: in the history, retained, in a will or in the
outbox."""

from typing import Final, NamedTuple

RETAINED: Final = 0x04
"""Entry.flags: the publisher set RETAIN (for Retain As Published of MQTT 5)."""
AUTHORIZED: Final = 0x08
"""Entry.flags of a will: the topic was authorized at CONNECT, using a token, a claimed user name
or session attributes, none of which is stored."""
LATEST: Final = 0x40
"""Entry.flags: the topic has ``keep: latest``, so a later entry with this flag supersedes it."""


class Entry(NamedTuple):
    """An MQTT message as the store holds it.

    offset: the number of the message in the history, starting at 1. A will, a retained copy and a
        message of the outbox have 0. A retained message has a sequence number instead, which keeps
        growing across restarts.
    topic: the topic name in UTF-8.
    payload: the payload.
    qos: the QoS as published. QoS 0 is stored only for offline sessions, without a guarantee.
    flags: any combination of the bits RETAINED, AUTHORIZED and LATEST.
    origin: the client id of the publisher, for MQTT 5 No Local. May be empty.
    expires_ms: when the message expires, or 0 for never.
    properties: the MQTT 5 properties to forward, encoded as on the wire without their length.

    The class is a NamedTuple for speed: the broker creates an entry for every stored PUBLISH.
    """

    offset: int
    topic: bytes
    payload: bytes
    qos: int
    flags: int = 0
    origin: bytes = b""
    expires_ms: int = 0
    properties: bytes = b""

    @property
    def size(self) -> int:
        """The total size of topic, payload and properties in bytes, as limits count it."""
        return len(self.topic) + len(self.payload) + len(self.properties)

    def __repr__(self) -> str:
        """No payload in logs (P13)."""
        return f"Entry(offset={self.offset}, qos={self.qos}, payload_bytes={len(self.payload)})"
