"""Retained values in the backlog of a restored store. Pure.

That backlog may have crossed after the backup, and newer values behind it. So before it is sent,
the bridge *asks* for the remote value of each changed topic of the backup: it subscribes to the
topic with QoS 0 for a moment. ``retained`` decides what follows from an answer (its rule 5).
Without one, the backup's value counts as the newer one.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from broker_ext.bridges.notes import BridgeNotes
from broker_ext.bridges.retained import MirroredRetained
from broker_ext.bridges.topics import TopicMap
from broker_ext.wire import Publish

ASKED_MAX: Final = 500
"""Topics at a time. Mosquitto queues 1,000 messages for a client."""
FAILURES_MAX: Final = 5
"""Connections that may end without an answer: some brokers hang up at a denied SUBSCRIBE."""


class BackupValues:
    """What one bridge has yet to ask for, over all its connections."""

    def __init__(self, topics: TopicMap, notes: BridgeNotes, local: MirroredRetained) -> None:
        self._topics = topics
        self._notes = notes
        self._local = local
        self._unanswered: dict[bytes, bytes] | None = None
        """Remote topic -> local topic. None = there has been no connection."""
        self._asked: list[bytes] = []
        self._failures = 0

    @property
    def holds_backlog(self) -> bool:
        """Whether outbound messages have to wait."""
        return bool(self._unanswered)

    def connected(self) -> None:
        """Begin a connection."""
        if self._unanswered is None:
            local = filter(self._notes.of_backup.__contains__, self._notes.topics)
            self._unanswered = {
                name: one for one in local if (name := self._topics.to_remote(one)) is not None
            }
        if self._failures == FAILURES_MAX:
            self._unanswered.clear()
        self._failures += 1  # until there is an answer

    def ask(self) -> list[bytes]:
        """Return the remote topics to ask for next."""
        self._asked = list(islice(self._unanswered or (), ASKED_MAX))
        return self._asked

    def takes(self, packet: Publish) -> bool:
        """Return whether a message is only an answer, which must not be routed."""
        if not (self._unanswered and self._asked) or packet.qos or not packet.retain:
            return False
        if (topic := self._unanswered.get(packet.topic)) is not None:
            self._local.compare_with_backup(topic, packet.payload)
        return topic is not None

    def answered(self) -> None:
        """Note that all values have come that were asked for."""
        assert self._unanswered is not None
        while self._asked:
            del self._unanswered[self._asked.pop()]
        self._failures = 0
