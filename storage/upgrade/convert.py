"""Writes the content of an old store to a new file, in the current format, and verifies it.

The result depends on nothing but that content, apart from the random parts of encryption.
"""

import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from storage.api import PutState, is_client_or_handler
from storage.api.errors import StoreCorrupt, StoreFull, StoreOfOtherVersion
from storage.api.outbox import Failure, State
from storage.encryption.database import unlock, with_encryption
from storage.encryption.keys import Keyring
from storage.engine.check import check
from storage.engine.consumers import losses
from storage.engine.indexing.filter_state import FilterLoss
from storage.maintenance.builder import Builder
from storage.maintenance.files import Kind, Step, open_database, opened_with
from storage.outbox.rows import MessageRow, encode_audit
from storage.outbox.tables import Tables
from storage.rows.blocks import encode_message, encode_sparse
from storage.rows.kv import U64, U64_U64, ReadTxn, Space, WriteTxn
from storage.rows.meta import (
    FORMAT,
    Applied,
    Identity,
    StoreCounters,
    read_counters,
    write_headroom,
)
from storage.upgrade.format3 import Format3
from storage.upgrade.format12 import Format12
from storage.upgrade.format13 import Format13
from storage.upgrade.format14 import Format14
from storage.upgrade.format15 import Format15
from storage.upgrade.layouts import OldStore, format_of
from storage.upgrade.trees import Damaged, open_trees

READERS: Final[dict[int, type[OldStore]]] = {
    3: Format3,
    12: Format12,
    13: Format13,
    14: Format14,
    15: Format15,
}

GROWTH: Final = 1.5
INDEX_BYTES: Final = 128
SPARE_BYTES: Final = 32 << 20
"""The estimate of disk space: GROWTH times the used pages of the old file, a row of the index for
each message, and space for the write-ahead log."""

_COUNTED: Final = (
    Space.CONSUMER,
    Space.SUBSCRIPTION,
    Space.CLAIM,
    Space.HELD,
    Space.INBOUND,
    Space.RETAINED,
    Space.WILL,
    Space.OUTBOX,
    Space.OUTBOX_BODY,
    Space.AUDIT,
)
"""Spaces that have as many rows after an upgrade as before."""


@contextmanager
def open_old(file: Path, kind: Kind, *, writes: bool = False) -> Iterator[OldStore]:
    """Open a store of an older format with the reader for that format.

    Raises StoreOfOtherVersion, StoreUnavailable, or StoreCorrupt, also for damage that is found
    inside the ``with`` block.
    """
    try:
        with open_trees(file, kind, writes=writes) as trees:
            found = format_of(trees)
            if found not in READERS:
                raise StoreOfOtherVersion(str(file.parent), found, FORMAT)
            yield READERS[found](trees)
    except Damaged as error:
        reason = (
            f"it cannot be upgraded: {error}. Run `check --repair` with the version that wrote it,"
            " or restore a backup; nothing was changed"
        )
        raise StoreCorrupt(str(file.parent), reason) from error


def convert(
    old: OldStore,
    file: Path,
    identity: Identity,
    *,
    keyring: Keyring | None,
    seal_topics: bool = False,
    step: Step,
) -> None:
    """Build a database in ``file``, and verify it.

    old: the source, which must be unlocked.
    identity: the identity of the new database.
    keyring: if there is one, every message is encrypted with its current key.
    seal_topics: encrypt topics, even if the source does not.
    step: is told the progress.

    Raises Damaged, StoreFull, StoreUnavailable.
    """
    _require_space(old, file.parent)
    with closing(open_database(file, old.trees.kind, create=True)) as database:
        database.write(identity.write)
        if applied := old.applied():
            database.write(Applied(*applied).write)
        seal_topics |= "subscription" in old.encrypted
        database_keys = unlock(
            database, keyring, path=str(file), is_new=True, seal_topics=seal_topics
        )
        builder = Builder(
            with_encryption(database, database_keys), identity, StoreCounters(**old.counters)
        )
        if timeline := old.timeline():
            builder.row(Space.META, b"timeline", timeline)
        step("copying sessions, retained messages and the outbox")
        _copy_sessions(old, builder)
        _copy_outbox(old, builder)
        messages = _copy_history(old, builder, step)
        step("building the index")
        known = {name: FilterLoss(*loss) for name, loss in old.filter_losses().items()}
        builder.finish(known=known, deleted=old.filter_deletions())
        if isinstance(old, Format3):
            builder.leave_headroom()
        elif headroom := old.headroom():
            database.write(partial(write_headroom, headroom))
        database.sync()
    step("verifying")
    with closing(open_database(file, old.trees.kind)) as database:
        opened_with(keyring, database, file.parent).read(partial(_verify, old, messages))


def _require_space(old: OldStore, directory: Path) -> None:
    needed = int(old.trees.used_bytes() * GROWTH) + old.messages * INDEX_BYTES + SPARE_BYTES
    free = shutil.disk_usage(directory).free
    if free < needed:
        raise StoreFull(
            f"{directory}: the upgrade from format {old.FORMAT} needs {needed >> 20} MiB of free"
            f" disk space, and there are {free >> 20} MiB; nothing was changed"
        )


def _copy_sessions(old: OldStore, builder: Builder) -> None:
    for consumer in old.consumers():
        owner = consumer.id
        claims = list(old.claims(owner))
        inbound = dict.fromkeys(old.inbound(owner), 0)
        builder.consumer(consumer, old.subscriptions(owner), claims, {}, inbound)
    # as rows, so that a large payload that is in flight to many sessions stays stored once
    for owner, number, copy in old.copies():
        builder.row(Space.HELD, U64_U64.pack(owner, number), encode_message(copy, copy.offset))
    for key, lender in old.lent():
        builder.row(Space.LENT, key, encode_message(lender, lender.offset) if lender else b"")
    for message in old.retained():
        builder.retained(message)
    for will in old.wills():
        if is_client_or_handler(will.client_id):
            builder.will(will)
        else:  # up to format 14, a state was stored as a will
            builder.state(PutState(will.incarnation, will.message.payload))
    for state in old.states():
        builder.state(state)
    for lost in old.lost_backlogs():
        builder.defer(partial(losses.add, lost=lost), losses.FILTERS_BYTES_MAX)


def _copy_outbox(old: OldStore, builder: Builder) -> None:
    queues = old.queues()

    def put_queues(txn: WriteTxn) -> None:
        tables = Tables(txn, builder.counters)
        for number, name in queues.items():
            tables.make(number, name)
        tables.close()

    builder.defer(put_queues)  # empty ones too
    for fields, body, said in old.outbox():
        row = MessageRow(**fields)
        if row.queue not in queues:
            raise Damaged("a queue of its outbox is missing")
        row = row._replace(state=State(row.state), failure=Failure(row.failure))
        builder.message(row, queues[row.queue], encode_message(body, note=said) if body else None)
    for record in old.audit():
        builder.row(Space.AUDIT, U64.pack(record.number), encode_audit(record))


def _copy_history(old: OldStore, builder: Builder, step: Step) -> int:
    """Copy the blocks and the watermarks, and return the number of messages."""
    floor, head = old.counters["floor"], old.counters["head"]
    messages = shown = 0
    for block in old.blocks():
        if block.entries:
            # keep the block's whole range: extra rows for gaps could take a full history over its
            # limit
            raw = encode_sparse(block.first, block.last, block.entries, block.stored_ms)
            builder.encoded_block(block.first, raw)
        messages += len(block.entries)
        if (tenths := 10 * (block.last - floor) // (head - floor)) > shown:
            shown = tenths
            step(f"copying messages: {10 * tenths} %")
    for offset in old.ended():
        builder.ended(offset)
    for topic, offset in old.marks():
        builder.lose(topic, offset)
    return messages


def _verify(old: OldStore, messages: int, txn: ReadTxn) -> None:
    """Check every checksum and invariant of the copy, and that nothing is missing in it."""
    if faults := check(txn):
        raise Damaged(faults[0])
    counts = {"messages": (read_counters(txn).messages, messages)}
    counts["lost backlogs"] = len(losses.read(txn)), len(old.lost_backlogs())
    for space in _COUNTED:
        name = space.name.lower()
        spaces = (space, Space.STATE) if space is Space.WILL else (space,)
        rows = sum(1 for one in spaces for _ in txn.scan(one))
        counts[f"rows of kind {name}"] = rows, old.count(name)
    for what, (found, wanted) in counts.items():
        if found != wanted:
            raise Damaged(f"{found} of its {wanted} {what} could be copied")
