"""Determines who receives a message, from the filters that match its topic.

The router keeps the subscribers of each filter in a ``FilterSubscribers``. A client with
overlapping filters must get a message only once, so ``Audience`` merges the subscribers of all
matching filters.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Protocol

from broker_ext.routing.options import Options, joined
from storage.api import Entry


class Receiver(Protocol):
    """An online subscriber: a session, a group, a sink or a history subscription."""

    @property
    def durable(self) -> bool:
        """Whether the receiver reads its messages from the history."""
        ...

    @property
    def keeps_qos0(self) -> bool:
        """Whether QoS 0 messages are stored for the receiver while it is offline."""
        ...

    @property
    def client_id(self) -> bytes:
        """The id that No Local compares with the publisher's."""
        ...

    def offer(self, entry: Entry, qos: int, options: Options, /) -> None:
        """Accept an entry that is being appended to the history, if the send quota allows.

        The router calls this only for a durable receiver.
        """
        ...

    def deliver(self, entry: Entry, qos: int, options: Options, /) -> None:
        """Accept a message directly, without a cursor."""
        ...

    @property
    def catches_up(self) -> bool:
        """Whether the receiver still reads its backlog, including messages with QoS 0."""
        ...


@dataclass(slots=True, eq=False)
class FilterSubscribers:
    """The subscribers of one topic filter.

    last_logged: no entry above this offset matches the filter.
    durable: how many durable consumers have the filter, online or offline.
    followers: how many of these consumers are not sessions, and so need no stored QoS 0 messages.
    subscribers: the online receivers, each with its QoS and options.
    audience: the cached audience of this filter alone, or None after a change.
    """

    last_logged: int
    durable: int = 0
    followers: int = 0
    subscribers: dict[Receiver, tuple[int, Options]] | None = None
    audience: Audience | None = None


class Audience:
    """The receivers of a message, each listed once with its highest QoS and merged options (P10).

    origin: the publisher, whose No Local subscriptions are left out.
    log: a durable consumer needs the message.
    offline: how many subscriptions of these consumers belong to offline sessions.
    durable: the online receivers that follow the history and have QoS >= 1.
    direct: the online receivers that get the message from memory.
    local: the client ids of receivers with No Local.
    """

    __slots__ = ("direct", "durable", "local", "log", "offline")

    def __init__(self, matching: Iterable[FilterSubscribers], origin: bytes | None = None) -> None:
        self.log, self.offline = False, 0
        self.local: dict[bytes, None] = {}
        receivers: dict[Receiver, tuple[int, Options]] = {}
        for of_filter in matching:
            offline = of_filter.durable - of_filter.followers
            for receiver, (qos, options) in (of_filter.subscribers or {}).items():
                if qos and receiver.keeps_qos0:
                    offline -= 1
                if options.no_local:
                    self.local[receiver.client_id] = None
                    if receiver.client_id == origin:
                        continue  # [MQTT5-3.8.3-3]
                if (other := receivers.get(receiver)) is None:
                    receivers[receiver] = qos, options
                else:
                    receivers[receiver] = max(qos, other[0]), joined((other[1], options))
            self.log |= of_filter.durable > 0
            self.offline += max(offline, 0)
        self.durable: list[tuple[Receiver, int, Options]] = []
        self.direct: list[tuple[Receiver, int, Options]] = []
        for receiver, (qos, options) in receivers.items():
            receiving = self.durable if qos and receiver.durable else self.direct
            receiving.append((receiver, qos, options))

    @property
    def is_empty(self) -> bool:
        """Whether no receiver gets the message, now or later."""
        return not (self.log or self.durable or self.direct)
