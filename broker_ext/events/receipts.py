"""Publishes receipts, which tell a backend whether each subscriber acknowledged a message.

Only QoS 1 and 2 messages whose topics match the ``receipts`` option get receipts.

If the last clean member of a group leaves just before the broker crashes, the group's messages in
memory may get no receipt.
"""

from collections.abc import Callable, Iterable, Sequence
from itertools import filterfalse
from typing import Final

from broker_ext.delivery.ledger import MessageSummary
from broker_ext.events.publisher import EventPublisher, subscriber_name
from broker_ext.history.record import FETCH_BYTES_MAX, FETCH_MAX
from broker_ext.metrics.events import text_of
from broker_ext.routing.audience import Audience
from broker_ext.routing.private_copies import plain_entry
from broker_ext.routing.topics import remembered
from broker_ext.wire import Properties, Property
from storage.api import SINK_PREFIX, Entry
from storage.api.errors import EntryDamaged, EntryGone
from storage.topics.filters import Filters, is_shared

NO_SUBSCRIBER: Final = "no_subscriber"
"""The drop reason for a message that has no subscriber with QoS 1 or 2."""
SHARD_UNKNOWN: Final = "shard-unknown"
"""The reason of the ``gap`` that is published if it is unknown whether a shard has a subscriber."""


def granted_qos(audience: Audience, no_local: int = 0) -> int | None:
    """Return the highest QoS of the subscribers other than sinks, or None if there are none.

    An offline session counts with QoS 1.

    no_local: how many of the offline subscriptions are the publisher's, and have No Local.
    """
    if audience.offline > no_local:
        return 1
    receivers = (*audience.durable, *audience.direct)
    granted = (qos for one, qos, _ in receivers if not one.client_id.startswith(SINK_PREFIX))
    return max(granted, default=None)


class Receipts:
    """The receipts of a broker.

    A ``name`` is the client id of a subscriber, or the shared subscription of a group.

    wants: whether the messages of a topic get receipts.
    has_group: whether a durable group subscribes to a topic.
    has_shards: a message of a group may have been sent by another shard, which handed it back.
    restored_through: the messages up to this offset come from a backup, so they may have been sent
        after the backup was made.
    """

    def __init__(
        self,
        publisher: EventPublisher,
        filters: Iterable[str],
        has_group: Callable[[bytes], bool],
        *,
        has_shards: bool = False,
    ) -> None:
        self.has_shards = has_shards
        self.restored_through = 0
        self.publisher = publisher
        wanted = Filters[bool]()
        for name in filters:
            wanted[name.encode()] = True
        self.wants = remembered(lambda topic: bool(wanted.match(topic)))
        self._has_group = has_group

    def add(self, kind: str, name: bytes, summary: MessageSummary, **more: object) -> bool:
        """Publish a receipt with the open batch. Returns whether anybody subscribes to it."""
        name, correlation = subscriber_name(name), summary.correlation
        fields = {
            "client_id": text_of(name) or None,
            "topic": text_of(summary.topic),
            "publisher": text_of(summary.origin),
            "offset": summary.offset or None,
            "correlation_data": correlation,
            **more,
        }
        properties = b""
        if correlation is not None:
            properties = Properties(((Property.CORRELATION_DATA, correlation),)).forwarded()
        return self.publisher.add(kind, name, fields, properties)

    def dropped(
        self, name: bytes, summary: MessageSummary, reason: str, *, in_flight: bool, **more: object
    ) -> bool:
        """Publish that a subscriber will never acknowledge a message. Returns the same as ``add``.

        in_flight: the message may have been sent to the subscriber.
        """
        in_flight |= self.has_shards and is_shared(name)
        in_flight |= 0 < summary.offset <= self.restored_through
        return self.add("dropped", name, summary, reason=reason, in_flight=in_flight, **more)

    def unknown(self, summary: MessageSummary) -> None:
        """Publish that a message may have no subscriber on any shard."""
        self.add("gap", b"", summary, reason=SHARD_UNKNOWN, messages=1)

    def summary_of(self, stored: Entry) -> MessageSummary | None:
        """Return the receipt data of a stored message, or None if the message gets no receipts."""
        entry = plain_entry(stored)
        return MessageSummary.of(entry) if entry.qos and self.wants(entry.topic) else None

    async def read(self, name: bytes, offsets: Sequence[int]) -> list[MessageSummary]:
        """Read the receipt data of a subscriber's in-flight messages. Raises StoreError.

        Messages that a limit has deleted are left out, because the store reports them separately.
        """
        summaries: list[MessageSummary] = []
        left = list(offsets)
        while left:
            try:
                entries = await self.publisher.committer.store.fetch(
                    left[:FETCH_MAX], FETCH_BYTES_MAX
                )
            except (EntryGone, EntryDamaged) as error:
                if isinstance(error, EntryDamaged):
                    self.publisher.gap(name, "damaged", 1)
                left = list(filterfalse(error.offset.__eq__, left))
            else:
                summaries += filter(None, map(self.summary_of, entries))
                del left[: len(entries)]
        return summaries

    def rerouted(self, message: Entry, audience: Audience) -> None:
        """Repeat the check of ``routed`` for a message whose subscription could not be saved."""
        if not self.has_shards:
            self.routed(message, audience)
        elif not granted_qos(audience):  # this shard has already reported having a subscriber
            self.unknown(MessageSummary.of(message))

    def routed(self, message: Entry, audience: Audience) -> bool:
        """Publish a receipt if nobody but a sink subscribes to a message with QoS 1 or 2.

        The router calls this before it delivers. Returns whether the open batch has a receipt.
        """
        qos = granted_qos(audience)
        if qos or (audience.log and self._has_group(message.topic)):
            return False
        if not self.dropped(
            b"", MessageSummary.of(message), NO_SUBSCRIBER, in_flight=qos is not None
        ):
            return False
        self.publisher.flush()  # immediately, so that back pressure applies to the publisher
        return True
