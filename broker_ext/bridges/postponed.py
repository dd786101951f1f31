"""Inbound messages of a bridge that wait, unacknowledged, while the disk is nearly full.

The bridge keeps reading meanwhile: the acknowledgements of its outbound messages free the space.
"""

from __future__ import annotations

from typing import Final

from broker_ext.bridges.errors import BridgeError
from broker_ext.wire import Packet, Publish, Pubrel

PACKET_BYTES: Final = 128
"""Memory of a packet, without its topic, payload and properties."""


class PostponedPackets:
    """The waiting packets of one connection, in their order.

    bytes_max: how much may wait.
    """

    def __init__(self, bytes_max: int) -> None:
        self._packets: list[Packet] = []
        self._bytes = 0
        self._bytes_max = bytes_max

    def __bool__(self) -> bool:
        return bool(self._packets)

    def passing(self, packets: list[Packet], *, is_nearly_full: bool) -> list[Packet]:
        """Take the packets that have to wait, and return those to handle now.

        Raises BridgeError if too much waits already. The remote broker still has those messages.
        """
        if not is_nearly_full:
            if self._packets:
                packets, self._packets, self._bytes = self._packets + packets, [], 0
            return packets
        passing: list[Packet] = []
        for packet in packets:
            # a PUBREL must not pass a resent PUBLISH, which would look new after it (P5)
            if (type(packet) is Publish and packet.qos) or (type(packet) is Pubrel and self):
                self._add(packet)
            else:
                passing.append(packet)
        return passing

    def _add(self, packet: Packet) -> None:
        if self._bytes > self._bytes_max:
            raise BridgeError("the disk is nearly full, and too many inbound messages wait for it")
        self._packets.append(packet)
        self._bytes += PACKET_BYTES
        if type(packet) is Publish:
            properties = packet.properties.forwarded() if packet.properties else b""
            self._bytes += len(packet.topic) + len(packet.payload) + len(properties)
