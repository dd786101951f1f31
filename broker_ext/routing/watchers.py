"""Keeps the live messages that an operator watches, until the admin API sends them.

A watcher is no subscriber. It is in no ``Audience``, so it cannot affect what is stored, a reason
code, a receipt or a problem, and no publisher waits for it.
"""

import asyncio
from collections import deque
from collections.abc import Iterable
from typing import Final, NamedTuple

from broker_ext.routing.private_copies import PRIVATE
from storage.topics.filters import Filters

QUEUE_MESSAGES_MAX: Final = 10_000
QUEUE_BYTES_MAX: Final = 4 << 20
"""The limits of one watcher's queue. Beyond them, the oldest messages are skipped (P12)."""


class WatchedMessage(NamedTuple):
    """A message as it was routed.

    at_ms: the broker time of the routing.
    payload: the beginning of the payload.
    payload_bytes: the size of the whole payload.
    """

    at_ms: int
    topic: bytes
    payload: bytes
    payload_bytes: int
    qos: int
    retain: bool
    origin: bytes

    @property
    def size(self) -> int:
        return len(self.topic) + len(self.payload) + len(self.origin)


class TrafficWatcher:
    """The queue of one operator's messages. Pass it to ``Router.add_watcher``.

    payload_bytes_max: longer payloads are cut.
    has_messages: is set while the queue is not empty.
    """

    def __init__(self, filters: Iterable[bytes], payload_bytes_max: int) -> None:
        self.has_messages = asyncio.Event()
        self._filters: Filters[bool] = Filters()
        for topic_filter in filters:
            self._filters[topic_filter] = True
        self._payload_bytes_max = payload_bytes_max
        self._queue: deque[WatchedMessage] = deque()
        self._bytes = 0
        self._skipped = 0

    def matches(self, topic: bytes) -> bool:
        """Return whether the watcher wants a topic. The broker's private copies are no traffic."""
        return bool(self._filters.match(topic)) and not topic.startswith(PRIVATE)

    def add(
        self, at_ms: int, topic: bytes, payload: bytes, qos: int, origin: bytes, *, retain: bool
    ) -> None:
        """Queue a message."""
        kept = payload[: self._payload_bytes_max]
        message = WatchedMessage(at_ms, topic, kept, len(payload), qos, retain, origin)
        self._queue.append(message)
        self._bytes += message.size
        while len(self._queue) > QUEUE_MESSAGES_MAX or self._bytes > QUEUE_BYTES_MAX:
            self._bytes -= self._queue.popleft().size
            self._skipped += 1
        self.has_messages.set()

    def take(self, messages_max: int, bytes_max: int) -> tuple[int, list[WatchedMessage]]:
        """Remove the oldest messages. Returns how many were skipped before them, and the messages.

        bytes_max: the last message may exceed this size.
        """
        taken: list[WatchedMessage] = []
        bytes_left = self._bytes - bytes_max
        while self._queue and len(taken) < messages_max and self._bytes > bytes_left:
            taken.append(self._queue.popleft())
            self._bytes -= taken[-1].size
        if not self._queue:
            self.has_messages.clear()
        skipped, self._skipped = self._skipped, 0
        return skipped, taken
