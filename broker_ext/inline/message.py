"""What an inline subscription yields."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from functools import cached_property

from broker_ext.history.arrival import arrival_date
from broker_ext.wire import Properties, Property, read_forwarded
from storage.api import Entry
from storage.system.timeline import Timeline


class InlineMessage:
    """A message from ``plugin.subscribe``. Call ``ack`` when you have handled the message.

    topic: the topic name.
    payload: the payload.
    qos: 0 if the message was published with QoS 0. Otherwise 1, which means at least once.
    retain: whether this is a retained message, which is delivered because a filter is new.
    dup: whether the program may have received the message before.
    """

    def __init__(
        self,
        entry: Entry,
        timeline: Timeline,
        acknowledge: Callable[[], None] | None,
        *,
        retain: bool,
        dup: bool,
    ) -> None:
        self.topic = entry.topic.decode()
        self.payload = entry.payload
        self.qos = 0 if acknowledge is None else 1
        self.retain = retain
        self.dup = dup
        self._entry = entry
        self._timeline = timeline
        self._acknowledge = acknowledge

    def __repr__(self) -> str:
        """No payload in logs (P13)."""
        return f"InlineMessage({self.topic!r}, {len(self.payload)} bytes)"

    def ack(self) -> None:
        """Acknowledge the message, so that the broker does not deliver the message again.

        You may acknowledge in any order, and from any thread. The call does nothing for QoS 0, for
        a message that is acknowledged already, or after the subscription was closed.
        """
        acknowledge, self._acknowledge = self._acknowledge, None
        if acknowledge is not None:
            acknowledge()

    @property
    def time(self) -> datetime:
        """When the message arrived at the broker, in UTC, to about a second.

        If ``retain`` is true, this is the time of delivery instead.
        """
        return arrival_date(self._entry, self._timeline)

    @property
    def content_type(self) -> str | None:
        """The Content Type of MQTT 5."""
        return self._text(Property.CONTENT_TYPE)

    @property
    def response_topic(self) -> str | None:
        """The Response Topic of MQTT 5."""
        return self._text(Property.RESPONSE_TOPIC)

    @property
    def correlation_data(self) -> bytes | None:
        """The Correlation Data of MQTT 5."""
        data: bytes | None = self._properties.get(Property.CORRELATION_DATA)
        return data

    @property
    def user_properties(self) -> list[tuple[str, str]]:
        """The User Properties of MQTT 5, as pairs of a name and a value."""
        pairs = self._properties.all(Property.USER_PROPERTY)
        return [(name.decode(), value.decode()) for name, value in pairs]

    def _text(self, identifier: Property) -> str | None:
        value: bytes | None = self._properties.get(identifier)
        return None if value is None else value.decode()

    @cached_property
    def _properties(self) -> Properties:
        return read_forwarded(self._entry.properties) or Properties(())
