"""What one record does to a shard. All of it is in the batch that has the record's position."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field

from broker_ext.broker import Broker
from broker_ext.shards.delivery import LogDelivery
from broker_ext.shards.groups import ShardGroups
from broker_ext.shards.outgoing import OutgoingEvents
from broker_ext.shards.records import LAST, Contents, RecordCodec, RecordHeader
from broker_ext.shards.seats import SeatTable
from broker_ext.shards.writer import SharedLogWriter
from storage.api import RETAINED, Advance, Outcome

log = logging.getLogger("amqtt_durable.shards")


def _ignore(_: Outcome) -> None:
    """A record that was deleted meanwhile needs no packet id."""


@dataclass(slots=True)
class RecordEffects:
    """Implements ``reader.RecordHandler``.

    joined: a bit for each shard that has written to the log.
    on_moved: is called after each record, with whether it has changed the seats.
    on_given_up: is called with a shard that is given up.
    on_fatal: is called with the reason why the shard cannot go on. Nothing may be committed then.
    """

    broker: Broker
    codec: RecordCodec
    writer: SharedLogWriter
    table: SeatTable
    groups: ShardGroups
    delivery: LogDelivery
    outgoing: OutgoingEvents
    joined: int = 0
    on_moved: Callable[[bool], None] = field(init=False)
    on_given_up: Callable[[int], None] = field(init=False)
    on_fatal: Callable[[str], None] = field(init=False)

    def take(self, number: int, header: RecordHeader, contents: Contents | None) -> None:
        try:
            self._take(number, header, contents)
        except Exception:
            # to go on would pass over the rest of the record; the next start reads it again
            log.exception("record %d of the shared log could not be applied", number)
            self.on_fatal("it has met an unexpected error")

    def _take(self, number: int, header: RecordHeader, contents: Contents | None) -> None:
        is_own = header.shard == self.codec.shard
        is_of_this_process = is_own and header.mark == self.codec.mark
        if is_own and not is_of_this_process and not self.delivery.is_replaying:
            self.on_fatal("another process writes for it")
            return
        if is_of_this_process and contents is None and header.flags & LAST:
            self.on_fatal("it was given up in the middle of a large message")
            return
        changed: set[bytes] = set()
        if contents is not None:
            self.joined |= 1 << header.shard
            if contents.starts or contents.seats or contents.silent or contents.given_up:
                changed = self.table.apply(header.shard, contents)
            self.delivery.route(number, contents)
            if is_own:
                self._apply_own(contents)
            if contents.silent or contents.given_up:
                self._apply_verdicts(contents)
        self.on_moved(bool(changed))
        if is_of_this_process:
            if contents is not None:
                self.delivery.is_replaying = False
            self.writer.read_back(number)
        elif is_own:
            self.writer.superseded(number)
        if changed:
            self.groups.update(changed)

    def _apply_own(self, contents: Contents) -> None:
        wills = self.broker.wills
        for client_id, consumer_id, incarnation, packet_id in contents.packet_ids:
            self._store_packet_id(client_id, consumer_id, incarnation, packet_id)
        for client_id, incarnation in contents.wills:
            wills.published(client_id, incarnation)
        self.outgoing.written(contents.outgoing)
        if contents.settled:
            self.groups.settle(contents.settled)
        if self.delivery.is_replaying:
            for message in contents.messages:
                if message[2] & RETAINED:
                    wills.predates_outage(message[0])

    def _store_packet_id(
        self, client_id: bytes, consumer_id: int, incarnation: bytes, packet_id: int
    ) -> None:
        session = self.broker.online(client_id)
        if session is None or session.record is None or session.incarnation != incarnation:
            op = Advance(consumer_id, incarnation, received=[packet_id])
            self.broker.committer.submit(op, _ignore)
        elif packet_id in session.publisher.inbound:  # else its PUBREL has not waited for PUBREC
            session.record.receive_inbound(packet_id)

    def _apply_verdicts(self, contents: Contents) -> None:
        for shard in contents.given_up:
            self.on_given_up(shard)
        if self.codec.shard in (*contents.silent, *contents.given_up):
            self.groups.presumed_down()
