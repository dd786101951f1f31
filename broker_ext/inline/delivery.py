"""The broker's record of a message on its way to the program.

The program never sees a delivery. Each call gets a new ``InlineMessage`` instead, so nothing that
the program assigns to a message changes what the broker does.
"""

from typing import Final, Protocol

import msgspec

from broker_ext.history.arrival import arrived_ms
from broker_ext.inline.envelope import RetryEnvelope
from storage.api import RETAINED, Entry
from storage.api.outbox import Failure, Message
from storage.system.clock import Clock

SUCCESS: Final = Failure.NONE
"""The result of an acknowledged delivery."""
POSTPONED: Final = Failure.INDETERMINATE
"""How the outbox records the crashes for which a message is postponed."""


class DeliverySource(Protocol):
    """Where deliveries come from, and what stores their results. Use a source in the event loop."""

    def take(self) -> InlineDelivery | None:
        """Return the next delivery, or None if no delivery is ready."""
        ...

    async def add_ready(self, deliveries: list[InlineDelivery], limit: int) -> None:
        """Extend a list that begins with the result of ``take``, up to a length.

        Does not wait for messages to arrive. Raises StoreError.
        """
        ...

    def settle(self, delivery: InlineDelivery, failure: Failure, said: bytes) -> bool:
        """Store why the program has failed, with the text of the exception, or store SUCCESS.

        Returns whether the message's answers may be published. They may not if the result comes too
        late, so that the message may be delivered again, or if a replay discards answers.
        """
        ...


class InlineDelivery(msgspec.Struct, eq=False):  # a dataclass is slower to create
    """One attempt to pass a message to the program, which may take several calls.

    id, retain, dup, sequence: as in ``InlineMessage``.
    entry: the message, with its time of arrival.
    ordinal: as in ``RetryEnvelope``.
    packet_id: the packet id in the session, or 0.
    claimed: the message of the outbox, if the delivery comes from there.
    is_replayed: the delivery comes from a replay.
    result: how the delivery was settled, or None.
    said: the text of the exception or the reason that came with the result.
    postponed_ms: the time that ``postpone`` was given, or 0.
    """

    source: DeliverySource
    id: str
    entry: Entry
    retain: bool
    dup: bool
    sequence: int
    ordinal: int
    packet_id: int = 0
    claimed: Message | None = None
    is_replayed: bool = False
    result: Failure | None = None
    said: bytes = b""
    postponed_ms: int = 0

    def __repr__(self) -> str:
        """No payload in logs (P13)."""
        return f"<delivery {self.id}>"

    @property
    def topic(self) -> str:
        """The topic name."""
        return self.entry.topic.decode()

    @property
    def arrival_ms(self) -> int:
        """The time of arrival, in broker time."""
        return arrived_ms(self.entry)

    @property
    def is_retry(self) -> bool:
        """Whether the message comes from the outbox."""
        return self.claimed is not None

    def is_early(self, now_ms: int) -> bool:
        """Return whether the message is a retry that is not due yet."""
        return self.claimed is not None and self.claimed.due_ms > now_ms

    def settle(self, result: Failure, said: bytes = b"") -> None:
        """Store the result, unless the delivery has a result already.

        said: the text of the exception.
        """
        if self.result is None:
            self.result, self.said = result, said
            self.source.settle(self, result, said)

    def postpone(self, until_ms: int, said: bytes) -> None:
        """Move the message to the outbox until a time. This uses up no retry."""
        self.postponed_ms = until_ms
        self.settle(POSTPONED, said)

    def outbox_body(self) -> Entry:
        """Return the message as the outbox stores it."""
        publisher = self.entry.origin.decode("utf-8", "replace")
        envelope = RetryEnvelope(self.id, self.arrival_ms, self.sequence, publisher, self.ordinal)
        body = self.entry._replace(flags=0, origin=envelope.encode())
        # The offset of a retained copy is no offset of the history.
        return body._replace(offset=0, flags=RETAINED) if self.retain else body


def still_due(deliveries: list[InlineDelivery], clock: Clock) -> list[InlineDelivery]:
    """Settle the deliveries that have expired, and return those that are not settled."""
    due = []
    for delivery in deliveries:
        if (expires_ms := delivery.entry.expires_ms) and expires_ms <= clock.now_ms():
            delivery.settle(Failure.EXPIRED)
        elif delivery.result is None:
            due.append(delivery)
    return due
