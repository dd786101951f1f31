"""Topic aliases (section 3.3.2.3.4): a number that stands for a topic name on one connection.

Each direction has its own numbers. Everywhere else a message has its topic, so aliases are never
stored.
"""

from collections import OrderedDict
from typing import Final

from broker_ext.wire import MalformedPacket, Property, ProtocolError, Reason, two_bytes

ALIASES_MAX: Final = 64
"""The most aliases that the broker uses for one client, however many the client permits (P12)."""
TOPIC_BYTES_MIN: Final = 4
"""For a shorter topic, an alias would save no bytes."""

_ALIAS: Final = bytes((Property.TOPIC_ALIAS,))


class AliasesIn:
    """The aliases that a client uses.

    alias_maximum: the Topic Alias Maximum of the CONNACK.
    topic_bytes_max: a longer topic is truncated to one byte more, so it is still refused.
    """

    __slots__ = ("_alias_maximum", "_kept_bytes", "_topics")

    def __init__(self, alias_maximum: int, topic_bytes_max: int) -> None:
        self._alias_maximum = alias_maximum
        self._kept_bytes = topic_bytes_max + 1
        self._topics: dict[int, bytes] = {}

    def topic(self, alias: int, topic: bytes) -> bytes:
        """Return the topic of a PUBLISH with an alias. Raises MalformedPacket.

        topic: the topic as it was sent. If empty, the alias must already have a topic.
        """
        if not 0 < alias <= self._alias_maximum:
            what = "a topic alias is above the maximum"
            raise MalformedPacket(what, "MQTT5-3.3.2-9", Reason.TOPIC_ALIAS_INVALID)
        if topic:
            self._topics[alias] = topic[: self._kept_bytes]
            return topic
        known = self._topics.get(alias)
        if known is None:
            raise ProtocolError("a topic alias stands for nothing yet", "MQTT5-3.3.2.3.4")
        return known


class Aliases:
    """The aliases that the broker uses towards a client.

    Each new topic gets an alias until all aliases are in use. Then a new topic takes the alias of
    the least recently sent topic, if that topic was sent at least twice as many messages ago as
    there are aliases. So even if a client receives more topics than there are aliases, most aliases
    stay useful.
    """

    __slots__ = ("_alias_maximum", "_sent", "_topics")

    def __init__(self, alias_maximum: int) -> None:
        self._alias_maximum = min(alias_maximum, ALIASES_MAX)
        self._topics: OrderedDict[bytes, tuple[int, int]] = OrderedDict()
        self._sent = 0

    def shorten(self, topic: bytes) -> tuple[bytes, bytes]:
        """Return the topic to write, and the encoded alias property or b""."""
        self._sent += 1
        topics = self._topics
        found = topics.get(topic)
        if found is not None:
            alias = found[0]
            topics[topic] = (alias, self._sent)
            topics.move_to_end(topic)
            return b"", _ALIAS + two_bytes(alias)
        if len(topic) < TOPIC_BYTES_MIN or not self._alias_maximum:
            return topic, b""
        if len(topics) < self._alias_maximum:
            alias = len(topics) + 1
        else:
            oldest = next(iter(topics))
            alias, sent = topics[oldest]
            if self._sent - sent < 2 * self._alias_maximum:
                return topic, b""
            del topics[oldest]
        topics[topic] = (alias, self._sent)
        return topic, _ALIAS + two_bytes(alias)
