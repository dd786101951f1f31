"""The one exit of a delivery: what became of a message for a subscriber.

Whoever ends a delivery in the event loop says so here, and nowhere else. That counts a drop, keeps
it for ``trace``, and publishes the receipt. Messages that end while they are queued on disk have no
delivery: the store reports those (``events.reports``).

Rule 1. The caller ends the delivery in the same turn of the loop, so its receipt is in the same
        batch. A crash undoes both or neither.
Rule 2. A delivery forgets its message when it is sent, and keeps what its receipt needs.
Rule 3. An acknowledgement of a delivery whose message is not read yet is ignored. The message is
        sent again in a moment, as if the acknowledgement had come a little later.
Rule 4. A stale message without receipts is counted by each reader that passes over it, once. If
        none has, compaction counts it for all. The store may not know yet how far a reader is.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from broker_ext.delivery.ledger import PAST, Command, InFlightMessage
from broker_ext.delivery.window import Window
from broker_ext.events.publisher import PREFIX
from broker_ext.events.receipts import NO_SUBSCRIBER, Receipts
from broker_ext.metrics.counters import DropReason, Metrics
from broker_ext.wire import Puback, Pubrec, Reason
from storage.api import GROUP_COPY, RETAINED_COPY, Entry

DROPS_MAX: Final = 10_000
"""The newest drops that ``trace`` knows with their subscribers."""


class DeliveryOutcomes:
    """The ends of all deliveries of a broker.

    A ``name`` is the client id of a subscriber, or the shared subscription of a group.

    receipts: None = the option ``receipts`` is empty.
    drops: (name, offset) -> the reason as in a receipt, the newest last.
    forgotten: reason -> the highest offset that has left ``drops``.
    """

    def __init__(self, metrics: Metrics, receipts: Receipts | None = None) -> None:
        self._metrics = metrics
        self.receipts = receipts
        self.drops: OrderedDict[tuple[bytes, int], str] = OrderedDict()
        self.forgotten: dict[str, int] = {}
        self._passed: OrderedDict[int, None] = OrderedDict()
        """The offsets of the stale messages that readers have last passed over."""

    def has_receipt(self, entry: Entry) -> bool:
        """Whether a message gets receipts."""
        return self.receipts is not None and entry.qos > 0 and self.receipts.wants(entry.topic)

    def prepare(self, inflight: InFlightMessage) -> Command | None:
        """Keep what the receipt of a delivery needs (rule 2). Returns None if it gets none."""
        entry, state = inflight.entry, inflight.state
        is_retained = state & (RETAINED_COPY | GROUP_COPY) == RETAINED_COPY
        if inflight.command is None and entry and not is_retained and self.has_receipt(entry):
            inflight.command = Command.of(entry)
        return inflight.command

    # ------------------------------------------------------------------------------- the ends

    def acknowledged(
        self, name: bytes, window: Window, packet: Puback | Pubrec, *, fits_any_qos: bool = False
    ) -> bool:
        """Note an acknowledgement, before the window handles it.

        fits_any_qos: the message was sent with QoS 1, whatever QoS its delivery has.
        Returns False if the acknowledgement has to be ignored (rule 3).
        """
        inflight = window.inflights.get(packet.packet_id)
        if (
            inflight is None
            or inflight.state & PAST
            or not (inflight.sent or inflight.dup)
            or not (fits_any_qos or inflight.qos == (1 if type(packet) is Puback else 2))
        ):
            return True
        receipts = self.receipts
        if receipts is not None and not inflight.sent and inflight.entry is None:
            return False
        if packet.reason >= Reason.UNSPECIFIED_ERROR:
            self.dropped(name, inflight, DropReason.REJECTED, reason_code=int(packet.reason))
        elif receipts is not None and (command := self.prepare(inflight)):
            receipts.add("delivered", name, command)
        return True

    def dropped(
        self, name: bytes, what: InFlightMessage | Entry, reason: DropReason, **more: object
    ) -> None:
        """Note that a subscriber will never acknowledge a message.

        what: its delivery, or the message if it has none. That has the QoS of the subscriber.
        more: further fields of the receipt.
        """
        if isinstance(what, InFlightMessage):
            offset = 0 if what.state & RETAINED_COPY else what.offset
            self.passed_over(what.group_name or name, offset, reason)
            command, in_flight = self.prepare(what) if what.qos else None, self._may_be_sent(what)
        else:
            self.passed_over(name, what.offset, reason)
            command, in_flight = Command.of(what) if self.has_receipt(what) else None, False
        if command is not None and self.receipts is not None:
            self.receipts.dropped(name, command, reason.name.lower(), in_flight=in_flight, **more)
        if reason is DropReason.NEVER_ACKNOWLEDGED and self.receipts is not None:
            entry = what.entry if isinstance(what, InFlightMessage) else what
            if entry is not None and entry.topic.startswith(PREFIX):
                self.receipts.publisher.gap(name, reason.name.lower(), 1)  # it may be a receipt

    def _may_be_sent(self, inflight: InFlightMessage) -> bool:
        """Return whether any client may have received the message of a delivery.

        Neither a session's stored copy of a group's message nor the shared log of shards records
        whether the message was sent to an earlier member.
        """
        if inflight.may_be_sent or inflight.state & GROUP_COPY:
            return True
        return bool(inflight.group_name) and self.receipts is not None and self.receipts.has_shards

    def sent_with_qos0(self, name: bytes, inflight: InFlightMessage) -> None:
        """Note the end of a delivery with AT_MOST_ONCE, which nobody will acknowledge."""
        if self.receipts is not None and (command := self.prepare(inflight)):
            self.receipts.dropped(name, command, NO_SUBSCRIBER, in_flight=True)

    def passed_over(self, name: bytes, offset: int, reason: DropReason) -> None:
        """Note a drop whose receipt is not made here, if it has one. It may be known already: a
        cursor goes back, and after a restart a group finds deleted what the store reports."""
        if (name, offset) not in self.drops:
            self._metrics.drop(reason)
        self.remember(name, offset, reason.name.lower())

    def passed_stale(self, name: bytes, offset: int, reason: DropReason) -> None:
        """Note that a reader passes over a stale message (rule 4)."""
        if (b"", offset) not in self.drops:
            self.passed_over(name, offset, reason)
            self._passed[offset] = None
            if len(self._passed) > DROPS_MAX:
                self._passed.popitem(last=False)

    def deleted_stale(self, offset: int, reason: DropReason) -> None:
        """Note that compaction has deleted a stale message which was queued (rule 4)."""
        if offset not in self._passed:
            self._metrics.drop(reason)
        self.remember(b"", offset, reason.name.lower())

    def remember(self, name: bytes, offset: int, reason: str) -> None:
        """Keep a drop for ``trace``. name: b"" = all who had the message queued."""
        if offset > 0:
            self.drops[name, offset] = reason
            if len(self.drops) > DROPS_MAX:
                (_, offset), reason = self.drops.popitem(last=False)
                self.forgotten[reason] = max(offset, self.forgotten.get(reason, 0))
