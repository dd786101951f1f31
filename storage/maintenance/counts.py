"""Counts the messages, sessions and other contents of a store, for `check --json`.

A row that is damaged or cannot be decrypted counts as a row, but its content is not counted.
"""

from contextlib import closing, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Final

from storage.api import GROUP, is_client_or_handler
from storage.api.errors import RecordDamaged
from storage.encryption.keys import Keyring
from storage.engine.consumers.journal import Journal
from storage.engine.consumers.records import progress_of, subscriptions_of
from storage.engine.deletion import watermarks
from storage.maintenance.files import database_file, locked, open_database, opened_with
from storage.maintenance.inspect import Inspection, try_read
from storage.outbox.reads import backlog
from storage.rows.blocks import Block, Damage
from storage.rows.kv import ReadTxn, Space
from storage.rows.meta import StoreCounters, read_counters, read_identity
from storage.rows.records import ConsumerRow
from storage.topics.filters import is_shared

_COUNTED: Final = {
    "blocks": "history",
    "subscriptions": "subscription",
    "filters": "filter",
    "held": "held",
    "retained": "retained",
    "wills": "will",
    "outbox_messages": "outbox",
    "audit": "audit",
}
"""For each key of the result, the kind of row that it counts."""


def store_counts(
    data: Path, found: Inspection, keyring: Keyring | None
) -> dict[str, int | str] | None:
    """Return an inspected store's counts, or None if it is too damaged. Raises StoreError."""
    rows, file = found.rows, database_file(data, found.kind)
    if not rows or found.log is None:
        return None
    with locked(data), closing(open_database(file, found.kind)) as database:
        walked = try_read(opened_with(keyring, database, data), _walk)
    return walked and {
        **walked,
        **{name: rows[kind][0] for name, kind in _COUNTED.items()},
        "history_bytes": rows["history"][1],
        "retained_bytes": rows["retained"][1],
        "outbox_bytes": rows["outbox"][1] + rows["outbox_body"][1],
        "file_bytes": file.stat().st_size,
    }


def _walk(txn: ReadTxn) -> dict[str, int | str]:
    counters, queues = read_counters(txn), backlog(txn)
    return {
        **asdict(read_identity(txn)),
        "head": counters.head,
        "floor": counters.floor,
        "coarse": counters.coarse,
        "entries": counters.messages,
        **_history(txn),
        **_consumers(txn, counters),
        "outbox_waiting": sum(queue.waiting for queue in queues),
        "outbox_claimed": sum(queue.claimed for queue in queues),
        "outbox_dead": sum(queue.dead for queue in queues),
    }


def _history(txn: ReadTxn) -> dict[str, int]:
    topics = {hash(loss.topic) for loss in watermarks.losses(txn) if loss.topic}
    marked, oldest_ms = len(topics), 0
    for key, raw in txn.scan(Space.HISTORY):
        with suppress(Damage):
            block = Block(int.from_bytes(key), raw)
            topics.update(map(hash, block.positions()))
            oldest_ms = oldest_ms or block.stored_ms
    return {"topics": len(topics), "marks": marked, "oldest_ms": oldest_ms}


def _consumers(txn: ReadTxn, counters: StoreCounters) -> dict[str, int]:
    names = "sessions", "groups", "sessions_attached", "sessions_expiring", "deliveries", "inbound"
    counts = dict.fromkeys(names, 0)
    journal, needed_from = Journal().follow(txn, counters), counters.head
    for key, raw in txn.scan(Space.CONSUMER):
        with suppress(RecordDamaged):
            record = ConsumerRow.unpack(int.from_bytes(key), raw)
            if record.client_id.startswith(GROUP):
                counts["groups"] += 1
            elif is_client_or_handler(record.client_id):
                counts["sessions"] += 1
                counts["sessions_attached"] += record.detached_ms == 0
                counts["sessions_expiring"] += record.deadline_ms is not None
            progress = progress_of(txn, journal, record)
            claims = progress.claims.values()
            counts["deliveries"] += sum(len(claim.deliveries) for claim in claims)
            counts["inbound"] += len(progress.inbound)
            needed_from = min([needed_from, *(offset - 1 for offset in progress.in_flight())])
            for sub in subscriptions_of(txn, record.id):
                if sub.qos and not is_shared(sub.filter):
                    needed_from = min(needed_from, max(progress.cursor, sub.from_offset))
    return counts | {"needed_from": needed_from}
