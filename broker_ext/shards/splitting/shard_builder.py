"""Builds one new shard by copying its part of a checked store (storage.maintenance.builder).

| data | new shard |
|---|---|
| a client's session, wills, losses, dead letters, unpublished events | the client's home |
| retained messages, watermarks, the timeline, receipt filters, expired notices | every shard |
| a message of the history, with its offset and ENDED mark | every shard that needs the message |
| groups | see ``groups`` |
| the position in the shared log, group memberships | none, because the log will be new |
| the records of sent and finished commands | none, because shards have no commands |
| the rest, such as sinks, bridges, their outbox and ``history_filters`` | ``Placement.first`` |

Other rows are left out instead of being deleted, so a split causes no losses, events or receipts.

The ENDED mark says that a message was already reported as expired or superseded. A group's *heir*
is the one new shard that gets the group's backlog.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial

from broker_ext.access.acl_edits import ACL_EDITS, ACL_RULES
from broker_ext.commands.finished import SECRET, TOTAL
from broker_ext.commands.record import COMMANDS
from broker_ext.events.presence import JOURNAL
from broker_ext.events.reports import RESTORED_THROUGH
from broker_ext.history.kept_backlogs import KEPT_BACKLOGS
from broker_ext.history.missing_sessions import MISSING
from broker_ext.retention.missing_options import REMEMBERED_OPTIONS
from broker_ext.routing.private_copies import private_filter
from broker_ext.sessions.fingerprints import FINGERPRINT_KEY
from broker_ext.sessions.plugin_subscriptions import SESSION_DB_IMPORTED
from broker_ext.shards.log.states import MEMBERS, POSITION
from broker_ext.shards.splitting.groups import DividedGroup, divide_groups
from broker_ext.shards.splitting.placement import Placement
from storage.api import GROUP, HISTORY_CLIENT_ID, UNLISTED, Subscription, is_client_or_handler
from storage.api.epochs import EPOCHS
from storage.api.expired_notices import EXPIRED_NOTICES
from storage.api.generations import is_later_generation
from storage.api.outbox import SESSIONS
from storage.api.reports import (
    AWAITED,
    REPORTING,
    REPORTS,
    UNRESOLVED,
    MessagesDeleted,
    SessionDeleted,
    Unresolved,
)
from storage.engine import states
from storage.engine.consumers import losses
from storage.engine.consumers.journal import ConsumerProgress, Journal
from storage.engine.consumers.records import progress_of, rows_of, subscriptions_of
from storage.engine.deletion import watermarks
from storage.engine.deletion.tasks import is_ended
from storage.engine.indexing.filter_state import FilterLoss, FilterState
from storage.engine.owed import needs, start_of
from storage.engine.reporting.pending_messages import pending_messages_of, receipt_filters
from storage.maintenance.builder import Builder
from storage.outbox.rows import COUNTS_PREFIX, NAME_PREFIX, MessageRow
from storage.outbox.tables import Tables
from storage.rows.blocks import Block, encode_block, number_of
from storage.rows.kv import U64, Database, ReadTxn, Space, WriteTxn
from storage.rows.meta import (
    Identity,
    read_counters,
    read_headroom,
    read_identity,
    read_timeline,
    write_headroom,
    write_timeline,
)
from storage.rows.records import ConsumerRow, decode_will
from storage.topics.filters import Filters, matches


class ShardBuilder:
    """Builds the store of one new shard. Call ``build`` once.

    source: a transaction of the store that is split.
    target: the empty database of the shard.
    identity: the identity of the new database.
    rebinds: move positions from the source's generation to the new generation, so that they stay
        valid. Pass False if the source itself would have got a new generation at its next start.
    """

    def __init__(
        self,
        source: ReadTxn,
        target: Database,
        identity: Identity,
        placement: Placement,
        index: int,
        *,
        rebinds: bool,
    ) -> None:
        self._source = source
        self._placement = placement
        self._index = index
        self._counters = read_counters(source)
        self._journal = Journal().follow(source, self._counters)
        self._groups = divide_groups(source, self._journal, placement)
        self._builder = Builder(target, identity, self._counters)
        self._generation = identity.generation
        self._rebound = read_identity(source).generation if rebinds else ""
        self._starts: Filters[int] = Filters()
        """For each filter, the offset after which a consumer of this shard needs messages."""
        self._in_flight: set[int] = set()
        self._lenders: set[int] = set()
        self.sessions = 0
        """The number of sessions copied to the shard."""

    @property
    def head(self) -> int:
        """The last offset of the new store."""
        return self._builder.counters.head

    def build(self) -> None:
        """Write all rows. Raises StoreError."""
        self._consumers()
        for group in self._groups:
            if group.is_on(self._index):
                self._group(group)
        self._retained()
        self._wills()
        self._states()
        self._missing_sessions()
        for lost in losses.read(self._source):
            if self._is_here(lost.client_id):
                self._builder.defer(partial(losses.add, lost=lost), losses.FILTERS_BYTES_MAX)
        self._outbox()
        self._builder.defer(partial(write_timeline, read_timeline(self._source)))
        if headroom := read_headroom(self._source):
            self._builder.defer(partial(write_headroom, headroom))
        self._history()

    def _is_here(self, name: bytes) -> bool:
        return self._placement.of_name(name) == self._index

    # ------------------------------------------------------------------------------ consumers

    def _consumers(self) -> None:
        source, placement = self._source, self._placement
        for key, raw in source.scan(Space.CONSUMER):
            record = ConsumerRow.unpack(int.from_bytes(key, "big"), raw)
            name = record.client_id
            if name.startswith(GROUP):
                continue
            if name == REPORTING or placement.of_record(record) == self._index:
                progress = progress_of(source, self._journal, record)
                self._add(record, progress, subscriptions_of(source, record.id))
                self._retained_copies(record.id)
                self.sessions += is_client_or_handler(name)

    def _group(self, group: DividedGroup) -> None:
        record, subs = group.record_on(self._index, self._counters.head)
        progress = ConsumerProgress.of(record)
        progress.claims = {claim.number: claim for claim in group.claims.get(self._index, ())}
        self._add(record, progress, subs)

    def _add(
        self, record: ConsumerRow, progress: ConsumerProgress, subs: Sequence[Subscription]
    ) -> None:
        """Add a consumer, and note which messages it needs."""
        consumer = record.consumer
        if consumer.generation == self._rebound:
            consumer = replace(consumer, generation=self._generation)
        claims = sorted(progress.claims.values())
        self._builder.consumer(consumer, subs, claims, {}, progress.inbound)
        self._in_flight.update(progress.in_flight())
        for sub in filter(needs, subs):
            # Followers of history_filters keep their own positions, so they may need any message.
            start = 0 if record.client_id == HISTORY_CLIENT_ID else start_of(sub, record.cursor)
            self._starts[sub.filter] = min(start, self._starts.get(sub.filter, start))

    def _retained_copies(self, consumer_id: int) -> None:
        """Copy a session's retained copies as raw rows, so that large payloads stay shared."""
        builder = self._builder
        for number, raw in rows_of(self._source, Space.HELD, consumer_id):
            key = U64.pack(consumer_id) + number
            builder.row(Space.HELD, key, raw)
            if lender := number_of(raw):
                builder.row(Space.LENT, U64.pack(lender) + key, b"")
                self._lenders.add(lender)

    def _retained(self) -> None:
        """Copy the retained messages, and replaced payloads that retained copies refer to."""
        for key, raw in self._source.scan(Space.RETAINED):
            self._builder.row(Space.RETAINED, key, raw)
        for key in map(U64.pack, sorted(self._lenders)):
            if (replaced := self._source.get(Space.LENT, key)) is not None:
                self._builder.row(Space.LENT, key, replaced)

    # ------------------------------------------------------------------------ single messages

    def _wills(self) -> None:
        for key, raw in self._source.scan(Space.WILL):
            if self._is_here(decode_will(key, raw).client_id):
                self._builder.row(Space.WILL, key, raw)

    def _states(self) -> None:
        for key, changes in states.of_kind(self._source, JOURNAL):
            # Leave out the connections of clients that belong to other shards.
            own = {
                one: name for one, name in changes.items() if name is None or self._is_here(name)
            }
            self._builder.state(JOURNAL.put(own, key))
        for key, report in states.of_kind(self._source, UNRESOLVED):
            self._unresolved(key, report)
        for key, raw in self._source.scan(Space.STATE):
            if self._takes_state(key):
                self._builder.row(Space.STATE, key, raw)

    def _missing_sessions(self) -> None:
        """Keep the split's new generation from being mistaken for a restore that lost sessions.

        If the source may lack sessions, the new shard inherits that state.
        """
        stored = MISSING.decode(states.read(self._source, MISSING.prefix))
        generation, until_ms = stored or ("", 0)
        is_due = generation != self._rebound and is_later_generation(self._rebound)
        if self._rebound and not is_due and is_later_generation(self._generation):
            self._builder.state(MISSING.put((self._generation, until_ms)))

    def _unresolved(self, key: bytes, report: Unresolved) -> None:
        """Copy a deletion report whose affected subscribers are not determined yet.

        Each shard later resolves the report for its own consumers. But a group reads different
        messages after the split, so its part is resolved now, from the source, for the heir.
        """
        source, filters = self._source, receipt_filters(self._source)
        heirs = {group.record.id: group.heir for group in self._groups}
        inherited = (one for one in report.consumer_ids if heirs.get(one) == self._index)
        found = (
            pending_messages_of(
                source, self._journal, one, filters, report.consumer_positions.get(one)
            )
            for one in inherited
        )
        if subscribers := list(filter(None, found)):
            resolved = MessagesDeleted(report.messages, subscribers, report.scope)
            number = key.removeprefix(UNRESOLVED.prefix)
            self._builder.state(REPORTS.put(resolved, REPORTS.prefix + number))
        if others := [one for one in report.consumer_ids if one not in heirs]:
            left = Unresolved(report.messages, report.scope, others, report.consumer_positions)
            self._builder.state(UNRESOLVED.put(left, key))

    def _takes_state(self, key: bytes) -> bool:
        if any(kind.has(key) for kind in (JOURNAL, POSITION, MEMBERS, UNRESOLVED, MISSING)):
            return False
        if key.startswith((COMMANDS.prefix, SECRET.prefix, TOTAL.prefix, UNLISTED)):
            return False
        for_all = (
            SESSION_DB_IMPORTED,
            EXPIRED_NOTICES,
            RESTORED_THROUGH,
            EPOCHS,
            FINGERPRINT_KEY,
            REMEMBERED_OPTIONS,
            ACL_RULES,
            ACL_EDITS,
        )
        if any(kind.has(key) for kind in for_all):
            return True
        if KEPT_BACKLOGS.has(key):
            row = KEPT_BACKLOGS.decode(states.read(self._source, key))
            return row is not None and self._is_here(row[0])
        report = REPORTS.decode(states.read(self._source, key)) if REPORTS.has(key) else None
        if isinstance(report, SessionDeleted):
            return self._is_here(report.client_id)
        # Every shard gets the AWAITED states, and resolves them for its own consumers.
        return AWAITED.has(key) or self._is_here(key)

    def _outbox(self) -> None:
        """Copy the outbox. Dead letters follow their session or group, to allow a reissue."""
        source, builder, first = self._source, self._builder, self._placement.first
        names = source.scan(Space.OUTBOX_QUEUE, NAME_PREFIX, COUNTS_PREFIX)
        queues = {int.from_bytes(raw, "big"): key[1:] for key, raw in names}
        if self._index == first:
            builder.defer(partial(self._make_queues, queues))  # empty ones too
            for key, raw in source.scan(Space.AUDIT):
                builder.row(Space.AUDIT, key, raw)
        heirs = {group.record.client_id: group.heir for group in self._groups}
        for key, raw in source.scan(Space.OUTBOX):
            row, index = MessageRow.unpack(int.from_bytes(key, "big"), raw), first
            if queues[row.queue] == SESSIONS:
                index = heirs.get(row.destination, self._placement.of_name(row.destination))
            if index == self._index:
                builder.message(row, queues[row.queue], source.get(Space.OUTBOX_BODY, key))

    def _make_queues(self, queues: dict[int, bytes], txn: WriteTxn) -> None:
        tables = Tables(txn, self._builder.counters)
        for number, name in queues.items():
            tables.make(number, name)
        tables.close()

    # -------------------------------------------------------------------------------- history

    def _history(self) -> None:
        builder = self._builder
        for topic, offset in watermarks.losses(self._source):
            builder.lose(topic, offset)
        for block in self._blocks():
            self._keep_needed(block)
        inherited = [group for group in self._groups if group.heir == self._index]
        for group in inherited:
            self._append_backlog(group)
        # The messages left out above have raised watermarks, but no consumer here has lost them. So
        # keep each filter's losses as the source recorded them.
        states = [FilterState.unpack(raw) for _, raw in self._source.scan(Space.FILTER)]
        known = {state.filter: state.lost for state in states}
        for group in inherited:
            if group.followed is not None:
                known[private_filter(group.name)] = known[group.followed.filter]
        known = dict.fromkeys(self._starts, FilterLoss()) | known
        builder.finish(known=known, deleted={state.filter: state.deleted for state in states})

    def _blocks(self) -> Iterator[Block]:
        for key, raw in self._source.scan(Space.HISTORY):
            yield Block(int.from_bytes(key, "big"), raw)

    def _keep_needed(self, block: Block) -> None:
        """Copy the messages of a block that this shard needs.

        The other messages raise the watermarks of their topics, as in compaction.
        """
        offsets = block.offsets
        kept = {at for at, offset in enumerate(offsets) if offset in self._in_flight}
        for topic, positions in block.positions().items():
            if starts := self._starts.match(topic):
                start = min(starts)
                kept.update(at for at in positions if offsets[at] > start)
        if kept:
            self._builder.encoded_block(block.first, block.keeping(sorted(kept)))
        for at in sorted(kept):
            if is_ended(self._source, self._counters, offsets[at]):
                self._builder.ended(offsets[at])
        going = [at for at in range(block.count) if at not in kept]
        for topic, offset in block.last_promised(going).items():
            self._builder.lose(topic, offset)

    def _append_backlog(self, group: DividedGroup) -> None:
        """Append the private copies of what a group is owed. They keep their age."""
        wanted = group.uncopied
        if wanted is None:
            return
        for block in self._blocks():
            if block.last <= wanted.from_offset:
                continue
            owed = [
                at
                for topic, positions in block.positions().items()
                if matches(wanted.filter, topic)
                for at in positions
                if block.offsets[at] > wanted.from_offset and block.is_promised(at)
                if not is_ended(self._source, self._counters, block.offsets[at])
            ]
            numbered = enumerate(block.entries(sorted(owed)), self.head + 1)
            copies = [group.private_copy(entry, offset) for offset, entry in numbered]
            while copies:
                raw, taken = encode_block(copies, 0, block.stored_ms)
                self._builder.append_block(raw)
                del copies[:taken]
