"""What a follower yields."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from paho.mqtt.properties import Properties


class Position(NamedTuple):
    """A place in the history. Store both fields in the same transaction as your results."""

    generation: str
    offset: int


@dataclass(frozen=True, slots=True)
class Message:
    """One message.

    qos: 1 if the message comes from the history; 0 if it has QoS 0 and is not replayed.
    position: where to resume once the message is handled. QoS 0 repeats the previous position.
    properties: the MQTT 5 properties. With QoS 1, the first two User Properties are the broker's.
    """

    topic: str
    payload: bytes = field(repr=False)
    qos: int
    position: Position
    properties: Properties | None = field(repr=False)
