"""Finds the topics whose every message a handler rejects, such as those of an old firmware.

Their dead letters are too few for a burst (``dead_letters``). Only the successes in between tell
them from scattered bad payloads, and successes are not stored. So a restart begins a new count.

A ``reject()`` without a reason or an exception does not count, because programs filter that way.
"""

from collections import OrderedDict
from collections.abc import Iterable
from typing import Final, NamedTuple

from broker_ext.inline.delivery import SUCCESS, InlineDelivery
from broker_ext.metrics.problems import TOPIC_BYTES_MAX
from storage.api.outbox import Failure

IN_A_ROW_MIN: Final = 10
LISTED_MS: Final = 2 * 3_600_000
"""How long a topic is listed after its last rejection. Many devices report only once an hour."""
TOPICS_MAX: Final = 10_000
"""Beyond this many topics, the topic with the oldest rejection is forgotten."""


class _Rejections(NamedTuple):
    topic: bytes
    in_a_row: int
    first_arrival_ms: int
    last_ms: int


class RejectedTopics:
    """Counts the consecutive rejections of each topic, for one handler."""

    def __init__(self) -> None:
        self._topics: OrderedDict[int, _Rejections] = OrderedDict()
        """By the hash of the whole topic, the least recent first."""

    def __bool__(self) -> bool:
        """Whether a success could end a count."""
        return bool(self._topics)

    def count(self, deliveries: Iterable[InlineDelivery], now_ms: int) -> None:
        """Note the results of a call."""
        topics = self._topics
        for delivery in deliveries:
            topic = delivery.entry.topic
            if delivery.result is SUCCESS:
                topics.pop(hash(topic), None)
            elif delivery.is_retry or delivery.is_replayed:
                continue  # an old message that fails again says nothing about the new messages
            elif delivery.result is Failure.REJECTED and delivery.said:
                before = topics.pop(hash(topic), None)
                in_a_row = 1 if before is None else before.in_a_row + 1
                first_ms = delivery.arrival_ms if before is None else before.first_arrival_ms
                topics[hash(topic)] = _Rejections(
                    topic[:TOPIC_BYTES_MAX], in_a_row, first_ms, now_ms
                )
                if len(topics) > TOPICS_MAX:
                    topics.popitem(last=False)

    def listed(self, now_ms: int) -> dict[bytes, int]:
        """Return the topics to report, truncated, and when their first rejected message arrived."""
        return {
            one.topic: one.first_arrival_ms
            for one in self._topics.values()
            if one.in_a_row >= IN_A_ROW_MIN and now_ms - one.last_ms < LISTED_MS
        }
