"""Checks the retained messages that a persistent session receives during an exploration.

Each retained message must arrive once per SUBSCRIBE, after the older messages of its topic and
before the newer messages.
"""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from storage.topics.filters import matches

if TYPE_CHECKING:
    from collections.abc import Callable

    from broker_ext.wire import Publish
    from storage.api import Entry, Snapshot, Subscribe
    from tests.exploration.clients import Link

__all__ = ["RetainedLedger"]


@dataclass(slots=True)
class _Asked:
    """A stored SUBSCRIBE.

    behind: the head of the history at that time.
    owed: topic -> payload of the matching retained messages with QoS 1 or 2.
    """

    filter: bytes
    behind: int
    owed: dict[bytes, bytes] = field(default_factory=dict)


class RetainedLedger:
    """Tracks the retained messages that are due, and calls ``broken`` for each violation."""

    def __init__(self, broken: Callable[[str], None]) -> None:
        self._broken = broken
        self._asked: dict[bytes, list[_Asked]] = {}
        self._sent: dict[tuple[bytes, bytes], list[int]] = {}
        """(Client id, payload) -> the packet ids of its deliveries with RETAIN."""
        self._newest: dict[tuple[bytes, bytes], int] = {}
        self._place: dict[tuple[bytes, bytes], int] = {}

    def subscribed(self, op: Subscribe, before: Snapshot, retained: dict[bytes, Entry]) -> None:
        """Record which of the ``retained`` messages are due for newly stored subscriptions."""
        had = {sub.filter: sub.retained for sub in before.subscriptions}
        for sub in op.subscriptions:
            due = sub.retained
            if due is None or due == had.get(sub.filter):
                continue  # this SUBSCRIBE asks for no further retained messages
            asked = _Asked(sub.filter, due.behind)
            for topic, message in retained.items():
                if matches(sub.filter, topic) and message.qos and message.offset <= due.through:
                    asked.owed[topic] = message.payload
            self._asked.setdefault(before.consumer.client_id, []).append(asked)

    def forgive(self, client_id: bytes, topic_filter: bytes | None) -> None:
        """Stop expecting retained messages for a filter that may be removed. None means all."""
        for asked in self._asked.get(client_id, ()):
            if topic_filter in {None, asked.filter}:
                asked.owed.clear()

    def sent(self, link: Link, packet: Publish, offset: int) -> None:
        """Check a PUBLISH to a client. ``offset`` is 0 if the message is not in the history."""
        client_id = link.identity.client_id
        place = client_id, packet.topic
        if not packet.retain:
            self._newest[place] = max(self._newest.get(place, 0), offset)
            if offset <= self._place.get(place, 0) and not packet.dup:
                self._broken(f"P6: {link}: {packet.payload!r} came behind the retained message")
            return
        asked = [a for a in self._asked.get(client_id, ()) if matches(a.filter, packet.topic)]
        of_it = [a for a in asked if a.behind >= offset]  # it was retained before those
        ids = self._sent.setdefault((client_id, packet.payload), [])
        if packet.dup and packet.packet_id in ids:
            return
        ids.append(packet.packet_id)
        if asked and not of_it:
            self._broken(f"P10: {link}: {packet.payload!r} is retained, but newer than SUBSCRIBE")
        elif len(ids) > len(of_it):
            self._broken(f"P5: {link}: {packet.payload!r} came twice as a retained message")
        else:
            self._place[place] = behind = of_it[len(ids) - 1].behind
            if self._newest.get(place, 0) > behind:
                self._broken(f"P6: {link}: {packet.payload!r} came behind a newer message")

    def look_at_end(
        self, retained: dict[bytes, Entry], delivered: dict[tuple[bytes, bytes], int]
    ) -> None:
        """Check that each due message has arrived, unless it was replaced or deleted."""
        for client_id, all_asked in self._asked.items():
            for topic, payload in (owed for a in all_asked for owed in a.owed.items()):
                message = retained.get(topic)
                is_there = message is not None and message.payload == payload
                if is_there and not delivered.get((client_id, payload)):
                    self._broken(f"P10: {payload!r}, retained, never came to {client_id!r}")
