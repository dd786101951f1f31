"""A connection, as its own parts see it. ``connections.connection`` explains the members."""

from __future__ import annotations

from typing import Protocol

from broker_ext.connections.channel import Channel
from broker_ext.connections.connection_set import ConnectionSet
from broker_ext.connections.hooks import ClientAcl, PluginHooks
from broker_ext.connections.mqtt5 import Mqtt5
from broker_ext.sessions.peer import Peer
from broker_ext.wire import Decoder, MalformedPacket, Packet


class Link(Peer, Protocol):
    """What ``Handshake`` and ``Inbound`` use beyond what sessions use."""

    connection_set: ConnectionSet
    channel: Channel
    decoder: Decoder
    hooks: PluginHooks
    acl: ClientAcl | None
    mqtt5: Mqtt5 | None
    peername: str
    is_bridge: bool
    published: int

    @property
    def address(self) -> str: ...
    def send(self, packet: Packet) -> None: ...
    def malformed(self, error: MalformedPacket) -> None: ...
    def caught_up(self) -> None: ...
