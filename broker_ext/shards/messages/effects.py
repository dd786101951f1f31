"""Applies a record of the shared log to a shard.

A record's effects are committed in the same batch as the shard's position, so a crash neither loses
nor repeats them. Every shard routes the messages and updates the group memberships.

Some changes must happen only once the record is in the log, and only on the shard that wrote it.
These *writer's effects* store QoS 2 packet ids, delete the stored wills and events that the record
has published (``outgoing``), and settle the deliveries that a group has passed to other shards
(``groups``).

The writer's effects have a separate position, ``own_through``. For example, a full disk stalls a
shard at record 20, and the shard publishes a will in record 25. The shard deletes the stored will
as soon as it has fetched that record (``log.look_ahead``), and sets ``own_through`` to 25. When its
reader later reaches record 25, only the effects common to all shards remain.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from broker_ext.broker import Broker
from broker_ext.shards.coordination.skipped_records import record_losses
from broker_ext.shards.log.records import RecordCodec, RecordContents, RecordHeader, RetainedLimits
from broker_ext.shards.log.writer import SharedLogWriter
from broker_ext.shards.messages.delivery import LogDelivery
from broker_ext.shards.messages.group_assignment import MembershipTable
from broker_ext.shards.messages.groups import ShardGroups
from broker_ext.shards.messages.outgoing import OutgoingRows
from broker_ext.shards.messages.polls import Polls
from storage.api import RETAINED, Advance, LossReason, Outcome

log = logging.getLogger("amqtt_durable.shards")


def _ignore(_: Outcome) -> None:
    """Ignore a refused write: a session that was deleted meanwhile needs no packet id."""


@dataclass(slots=True)
class RecordEffects:
    """Implements ``log.reader.RecordHandler``.

    joined: a bit for each shard that has written to the log.
    own_through: the last record whose writer's effects this shard has applied.
    retained_limits: the limits that each shard last announced. Never modify this dict in place.
    has_fenced: a record of this process is in the log, so no earlier process can write.
    on_moved: is called after each record, with whether the record changed any membership.
    on_fatal: is called with the reason if the shard cannot continue. It must stop all commits.
    """

    broker: Broker
    codec: RecordCodec
    writer: SharedLogWriter
    table: MembershipTable
    groups: ShardGroups
    delivery: LogDelivery
    outgoing: OutgoingRows
    polls: Polls
    joined: int = 0
    own_through: int = 0
    retained_limits: dict[int, RetainedLimits] = field(default_factory=dict)
    has_fenced: bool = False
    _own_read: int = 0
    """Like ``own_through``, but also advances at each fragment."""
    on_moved: Callable[[bool], None] = field(init=False)
    on_fatal: Callable[[str], None] = field(init=False)

    async def prepare(self, header: RecordHeader, contents: RecordContents) -> None:
        if contents.polled and header.shard == self.codec.shard:
            await self.polls.prepare(contents)

    def take(self, number: int, header: RecordHeader, contents: RecordContents | None) -> None:
        with self._applying(number):
            is_own = header.shard == self.codec.shard
            is_unapplied = is_own and self._is_unapplied(number)
            if is_unapplied and self._ends_shard(header):
                return
            changed = set() if contents is None else self._apply(number, header, contents)
            self.on_moved(bool(changed))
            if is_unapplied:
                self._take_own(number, header, contents)
            if changed:
                self.groups.update(changed)

    def take_ahead(
        self, number: int, header: RecordHeader, contents: RecordContents | None
    ) -> None:
        """Apply only the writer's effects of a record that the reader has not reached yet."""
        with self._applying(number):
            if self._is_unapplied(number) and not self._ends_shard(header):
                self.on_moved(False)
                self._take_own(number, header, contents)

    def limit_retained(self, limits: dict[int, RetainedLimits]) -> None:
        """Apply the lowest limits of all shards, so that all retain the same messages."""
        self.retained_limits = limits
        retained, known = self.broker.retained, limits.values() or [self.own_limits]
        retained.messages_max = min(one.messages for one in known)
        retained.bytes_max = min(one.bytes for one in known)

    @property
    def own_limits(self) -> RetainedLimits:
        """This shard's configured limits for retained messages."""
        settings = self.broker.settings
        return RetainedLimits(settings.max_retained_messages, settings.max_retained_bytes)

    @contextmanager
    def _applying(self, number: int) -> Iterator[None]:
        try:
            yield
        except Exception:
            # Continuing would skip the rest of the record. The next start reads the record again.
            log.exception("record %d of the shared log could not be applied", number)
            self.on_fatal("it has met an unexpected error")

    def _is_unapplied(self, number: int) -> bool:
        return number > self.own_through and number > self._own_read

    def _ends_shard(self, header: RecordHeader) -> bool:
        """End this process and return True if a newer process of the shard wrote the record."""
        is_replaced = header.mark != self.codec.mark and self.has_fenced
        if is_replaced:
            self.on_fatal("another process runs as this shard")
        return is_replaced

    def _apply(self, number: int, header: RecordHeader, contents: RecordContents) -> set[bytes]:
        """Apply the effects common to all shards. Returns the groups whose memberships changed."""
        changed: set[bytes] = set()
        is_own = header.shard == self.codec.shard
        self.joined |= 1 << header.shard
        if (limit := contents.retained_limits) is not None:
            self.limit_retained(self.retained_limits | {header.shard: limit})
        # The loss is recorded only once: a second record about the same shard finds no groups.
        for shard in contents.given_up if is_own else ():
            record_losses(self.broker, self.table.groups_of(shard), LossReason.SHARD_GIVEN_UP)
        if contents.starts or contents.memberships or contents.silent or contents.given_up:
            changed = self.table.apply(header.shard, contents)
        if contents.polled or contents.answers:
            self.polls.take(number, header.shard, contents)
        self.delivery.route(number, contents, are_own=is_own)
        if is_own and header.mark == self.codec.mark:
            self.delivery.is_replaying = False
        elif is_own:
            for message in contents.messages:
                if message[2] & RETAINED:
                    self.broker.wills.predates_outage(message[0])
        if self.codec.shard in contents.silent or self.codec.shard in contents.given_up:
            self.groups.presumed_down()
        if contents.padding and not is_own:
            self.writer.next()
        return changed

    def _take_own(self, number: int, header: RecordHeader, contents: RecordContents | None) -> None:
        is_of_this_process = header.mark == self.codec.mark
        self._own_read = number
        if contents is not None:
            self.own_through = number
            self._store_packet_ids(contents)
            for client_id, incarnation in contents.wills:
                self.broker.wills.published(client_id, incarnation)
            self.outgoing.written(contents.outgoing)
            if contents.settled:
                self.groups.settle(contents.settled)
        if is_of_this_process:
            self.has_fenced = True
            self.writer.read_back(number)
        else:
            self.writer.superseded(number)

    def _store_packet_ids(self, contents: RecordContents) -> None:
        offline: dict[tuple[int, bytes], dict[int, int]] = {}
        fingerprints = iter(contents.fingerprints)
        for client_id, consumer_id, incarnation, packet_id in contents.packet_ids:
            fingerprint = next(fingerprints, 0)
            session = self.broker.online(client_id)
            if session is None or session.record is None or session.incarnation != incarnation:
                offline.setdefault((consumer_id, incarnation), {})[packet_id] = fingerprint
            elif packet_id in session.publisher.inbound:  # else PUBREL arrived before PUBREC
                session.record.receive_inbound(packet_id, fingerprint)
        # Use one operation per offline session, because each operation rewrites the session.
        for (consumer_id, incarnation), received in offline.items():
            op = Advance(consumer_id, incarnation, received=list(received))
            op.fingerprints = list(received.values())
            self.broker.committer.submit(op, _ignore)
