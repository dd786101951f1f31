"""Reads the packets of followers. A *feed* is one SUBSCRIBE that follows, and what it received.

A Subscription Identifier marks the messages of each feed. ``Evidence`` keeps feeds apart from plain
subscriptions, because a follower may ask for old messages, and for the same message again.
"""

from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from broker_ext.wire import Property
from tests.simulation.oracle.timeline import matches


class Position(NamedTuple):
    generation: str
    offset: int


class Delivery(NamedTuple):
    """A PUBLISH with a position. message: None if the PUBLISH has no payload."""

    at: float
    position: Position
    message: object
    packet: object


def user_properties(packet):
    pairs = packet.properties.all(Property.USER_PROPERTY) if packet.properties else ()
    return {name.decode(): value.decode() for name, value in pairs}


def identifiers_of(packet):
    return packet.properties.all(Property.SUBSCRIPTION_IDENTIFIER) if packet.properties else ()


def position_in(packet, prefix=""):
    """Return the position in a packet's User Properties, or None. A refusal gives no position."""
    told = user_properties(packet)
    if f"{prefix}position" not in told or "resume" in told:
        return None
    return Position(told[f"{prefix}generation"], int(told[f"{prefix}position"]))


@dataclass(eq=False)
class Feed:
    """One SUBSCRIBE with a position or with ``previous-count``.

    asked, answered: the times of SUBSCRIBE and SUBACK.
    resume: the position in SUBSCRIBE, if there is one.
    previous: the ``previous-count``, or 0.
    start: the position in SUBACK, unless the feed was refused.
    qos: the granted QoS, which is the same for all filters.
    replaced: when the client asked for the next feed on the same link.
    """

    link: object
    filters: list
    asked: float
    resume: Position | None
    previous: int
    answered: float = inf
    start: Position | None = None
    qos: int = 0
    replaced: float = inf
    deliveries: list = field(default_factory=list)
    refusal: dict | None = None
    """The User Properties of a SUBACK that refuses the position."""

    @classmethod
    def of(cls, link, at, subscribe):
        """Return the feed that a SUBSCRIBE asks for, or None for a plain SUBSCRIBE."""
        resume = position_in(subscribe, "resume-")
        previous = user_properties(subscribe).get("previous-count")
        if resume is None and previous is None:
            return None
        filters = [name.decode() for name, _ in subscribe.filters]
        return cls(link, filters, at, resume, int(previous or 0))

    def read_suback(self, at, packet):
        self.answered, self.start, self.qos = at, position_in(packet), packet.reasons[0]
        if "resume" in (told := user_properties(packet)):
            self.refusal = told

    def read_publish(self, at, packet, message):
        """Note a message from the history. Retained and live QoS 0 messages have no position."""
        if (position := position_in(packet)) is not None:
            self.deliveries.append(Delivery(at, position, message, packet))

    def takes(self, message):
        return any(matches(name, message.topic) for name in self.filters)

    @property
    def position(self):
        """The last position that the follower had from this feed, or None."""
        return self.deliveries[-1].position if self.deliveries else self.start or self.resume
