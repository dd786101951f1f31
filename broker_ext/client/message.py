"""What a follower yields."""

from dataclasses import dataclass, field
from datetime import datetime
from typing import NamedTuple

from paho.mqtt.properties import Properties


class Position(NamedTuple):
    """A place in the broker's history, from which a ``Follower`` can resume.

    Store both fields in the same transaction as your results.

    generation: the id of the broker's store, which changes after a restore.
    offset: the number of the last message that was handled.
    """

    generation: str
    offset: int


@dataclass(frozen=True, slots=True)
class Message:
    """A message that a ``Follower`` or an ``AsyncFollower`` yields.

    topic: the topic name.
    payload: the payload.
    qos: 1 for a stored message. 0 for a QoS 0 message, which cannot be replayed.
    position: store this position after handling the message, and resume from there. A QoS 0 message
        repeats the position of the previous message.
    properties: the MQTT 5 properties. With QoS 1, the broker adds the first two User Properties.
    time: when the message arrived at the broker, in UTC, to about a second. None if the broker does
        not send the time.
    """

    topic: str
    payload: bytes = field(repr=False)
    qos: int
    position: Position
    properties: Properties | None = field(repr=False)
    time: datetime | None = field(default=None, compare=False)
