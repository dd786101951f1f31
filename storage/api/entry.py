"""A message, wherever it is stored."""

from __future__ import annotations

from typing import Final, NamedTuple

RETAINED: Final = 0x04
"""Entry.flags: the publisher set RETAIN (for Retain As Published of MQTT 5)."""
AUTHORIZED: Final = 0x08
"""Entry.flags of a will: allowed at CONNECT, by a token or claimed name that is not stored."""
LATEST: Final = 0x40
"""Entry.flags: the topic has ``keep: latest``, so a later entry with this flag supersedes it."""


class Entry(NamedTuple):
    """A message. It is a NamedTuple, because one is made for every durable PUBLISH.

    offset: 1, 2, 3, ... in the history. A will or a retained copy has 0. A retained message has a
        number here, which grows with each one that is stored, also over restarts.
    qos: the QoS as published. The history has QoS 0 only for offline sessions, and promises nothing
        for it.
    flags: any of RETAINED, AUTHORIZED and LATEST.
    origin: the client id of the publisher, for MQTT 5 No Local. It may be empty.
    expires_ms: when the message expires; 0 means never.
    properties: the MQTT 5 properties to forward, as on the wire without their length.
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
        """The bytes of topic, payload and properties, for limits."""
        return len(self.topic) + len(self.payload) + len(self.properties)

    def __repr__(self) -> str:
        """No payload in logs (P13)."""
        return f"Entry(offset={self.offset}, qos={self.qos}, payload_bytes={len(self.payload)})"
