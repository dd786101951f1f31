"""Makes the subscriptions of a bridge at the remote broker, and removes outdated ones."""

from __future__ import annotations

import logging
from collections.abc import Container, Iterator, Sequence
from typing import Final

from broker_ext.bridges.errors import BridgeError
from broker_ext.config.bridges import BridgeOptions
from broker_ext.delivery.window import PACKET_IDS
from broker_ext.routing.options import RETAIN_AS_PUBLISHED
from broker_ext.wire import (
    Reason,
    Suback,
    Subscribe,
    SubscribeFilter,
    Unsuback,
    Unsubscribe,
    encode,
)
from storage.api import NO_LOCAL

log = logging.getLogger("amqtt_durable.bridges")

FILTERS_MAX: Final = 8
"""Filters in one packet. AWS IoT Core takes no more."""
_RETAINED_IF_NEW: Final = 0x10
"""Retain Handling 1: a subscription that exists brings no retained messages again."""


class RemoteSubscriptions:
    """The SUBSCRIBE and UNSUBSCRIBE packets of one connection, until they are answered.

    refusal: why a subscription is not in force, "" = all are.
    removed: the outdated filters that the remote broker has unsubscribed.
    """

    def __init__(self, options: BridgeOptions) -> None:
        self.refusal = ""
        self.removed: list[bytes] = []
        self._options = options
        self._unanswered: dict[int, Subscribe | Unsubscribe] = {}

    @property
    def is_answered(self) -> bool:
        """Whether every request has its answer."""
        return not self._unanswered

    def requests(self, outdated: Sequence[bytes], qos_max: int, in_use: Container[int]) -> bytes:
        """Return the packets that subscribe to all inbound patterns.

        outdated: filters that earlier options had.
        qos_max: the highest QoS of the remote broker.
        in_use: packet ids of the messages in flight.
        """
        version = self._options.version
        flags = NO_LOCAL | RETAIN_AS_PUBLISHED | _RETAINED_IF_NEW if version == 5 else 0
        wanted = [
            SubscribeFilter(topic_filter, min(qos, qos_max) | flags)
            for topic_filter, qos in self._options.remote_filters().items()
        ]
        ids = (number for number in range(PACKET_IDS, 0, -1) if number not in in_use)
        packets: list[Subscribe | Unsubscribe] = []
        packets += [Subscribe(next(ids), tuple(wanted[part])) for part in _parts(len(wanted))]
        packets += [Unsubscribe(next(ids), tuple(outdated[part])) for part in _parts(len(outdated))]
        self._unanswered = {packet.packet_id: packet for packet in packets}
        return b"".join(encode(packet, version) for packet in packets)

    def answered(self, answer: Suback | Unsuback) -> None:
        """Take an answer. Raises BridgeError if it fits no request."""
        request = self._unanswered.pop(answer.packet_id, None)
        if type(request) is Unsubscribe and type(answer) is Unsuback:
            if max(answer.reasons, default=0) < Reason.UNSPECIFIED_ERROR:
                self.removed += request.filters
        elif (
            type(request) is Subscribe
            and type(answer) is Suback
            and len(answer.reasons) == len(request.filters)
        ):
            for asked, granted in zip(request.filters, answer.reasons, strict=True):
                self._check(asked, granted)
        else:
            raise BridgeError("a malformed answer (it fits no SUBSCRIBE or UNSUBSCRIBE)")

    def _check(self, asked: SubscribeFilter, granted: int) -> None:
        name, topic_filter = self._options.name, asked.filter.decode()
        if granted >= Reason.UNSPECIFIED_ERROR:
            self.refusal = f"the subscription {topic_filter!r} is refused: {Reason(granted).text}"
        elif granted < asked.qos:
            log.warning("bridge %r: %r is granted only QoS %d", name, topic_filter, granted)


def _parts(count: int) -> Iterator[slice]:
    return (slice(begin, begin + FILTERS_MAX) for begin in range(0, count, FILTERS_MAX))
