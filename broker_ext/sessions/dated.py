"""The subscriber of an inline subscription, whose messages have their time of arrival."""

from __future__ import annotations

from broker_ext.history.arrival import dated
from broker_ext.history.reader import Reader
from broker_ext.routing.options import PLAIN, Options
from broker_ext.sessions.subscriber import Subscriber
from storage.api import Entry


class DatedSubscriber(Subscriber):
    """Dates each message before the message enters the send queue, where it may wait long.

    This is a subclass so that deliveries to other sessions do no extra work.
    """

    __slots__ = ()

    def offer(self, entry: Entry, qos: int, options: Options = PLAIN) -> None:
        super().offer(dated(entry, self.client.committer.clock.now_ms()), qos, options)

    def deliver(self, entry: Entry, qos: int, options: Options = PLAIN) -> None:
        super().deliver(dated(entry, self.client.committer.clock.now_ms()), qos, options)

    def reader(self) -> Reader:
        reader = super().reader()
        reader.is_dated = True
        return reader
