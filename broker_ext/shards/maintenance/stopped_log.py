"""Lets `split` and `rekey` discard the shared log of a stopped broker without losing data.

That is safe only if all shards have stopped cleanly at the same record.

Open *polls* must be finished first. In a poll, a shard asks the other shards through the log
whether a message had a subscriber there, to decide on the receipt ``no_subscriber``.
"""

import shutil
from collections.abc import Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from broker_ext.shards.directory import LOG, NATS, RETIRED, has_log
from broker_ext.shards.log.states import MEMBERS, POSITION, LogPosition
from broker_ext.shards.maintenance.layout import shards_in
from broker_ext.shards.messages.outgoing import OUTGOING
from broker_ext.shards.messages.polls import POLLS
from storage.api.errors import StoreCorrupt, StoreUnusable
from storage.encryption.keys import Keyring
from storage.engine import states
from storage.maintenance.files import database_file, kind_in, locked, open_database, opened_with
from storage.rows.kv import Database, ReadTxn, Space, WriteTxn
from storage.system.files import rename, sync_directory
from storage.system.paths import exists

type _Answers = dict[tuple[bytes, int], dict[int, int]]
"""One shard's ``PollAnswer.subscribers``, by log id and record number."""


def position_in(txn: ReadTxn) -> LogPosition | None:
    """Return a shard's stored position, or None if it has no position. Raises StoreCorrupt."""
    position = POSITION.decode(states.read(txn, POSITION.prefix))
    if position is None and txn.get(Space.STATE, POSITION.prefix) is not None:
        raise StoreCorrupt("", "its position in the shared log cannot be read")
    return position


def why_log_is_needed(positions: Sequence[LogPosition | None]) -> str:
    """Return why the log may contain unstored messages, or "" if the shards have stored all."""
    if len({one and (one.log_id, one.at, one.digest) for one in positions}) > 1:
        numbers = ", ".join(str(one.at if one else 0) for one in positions)
        return f"its shards have stopped at different records of the shared log ({numbers})"
    if killed := [str(one.index) for one in positions if one and not one.is_stopped]:
        # a record is acknowledged before any shard has committed it
        return f"not all shards have stopped cleanly (shard {', '.join(killed)})"
    return ""


def finish_polls(databases: Sequence[Database]) -> None:
    """Apply the answers that were unsent at the stop to the open polls (``messages.polls``).

    Idempotent. Raises StoreError.

    databases: the databases of all shards, ordered by shard number.
    """
    answers = [database.read(_unsent_answers) for database in databases]
    for database in databases if any(answers) else ():
        database.write(partial(_take_answers, answers))
        database.sync()


def _unsent_answers(txn: ReadTxn) -> _Answers:
    return {
        (row.log_id, answer.number): answer.subscribers
        for _, row in states.of_kind(txn, OUTGOING)
        if not isinstance(row, list)
        for answer in row.answers
        if answer.subscribers is not None
    }


def _take_answers(answers: Sequence[_Answers], txn: WriteTxn) -> None:
    for key, poll in states.of_kind(txn, POLLS):
        for shard, found in enumerate(answers):
            if (subscribers := found.get((poll.log_id, poll.number))) is not None:
                poll.awaited &= ~(1 << shard)
                poll.note(subscribers)
        states.put(txn, POLLS.put(poll, key))


def retire_log(data: Path, keyring: Keyring | None) -> None:
    """Delete the log, whose files still contain old records. The next start creates a new log.

    The log is renamed to RETIRED, the shards' positions are deleted, and then RETIRED is deleted.
    No broker starts while RETIRED exists, so a killed command must be run again.

    data: a locked directory, whose shards have the current format.

    Raises StoreUnusable if the log is still needed, another StoreError, or OSError.
    """
    shards, retired = shards_in(data), data / NATS / RETIRED
    if has_log(data):
        positions = []
        for shard in shards:
            with locked(shard), closing(_open(shard, keyring)) as database:
                positions.append(database.read(position_in))
        if finding := why_log_is_needed(positions):
            advice = "the shared log needs the old keys until you run `rekey` on the running broker"
            raise StoreUnusable(str(data), f"{finding}: {advice}")
        with locked(data / NATS):
            rename(data / NATS / LOG, retired)
    if not exists(retired):
        return
    with ExitStack() as held:
        databases = []
        for shard in shards:
            held.enter_context(locked(shard))
            databases.append(held.enter_context(closing(_open(shard, keyring))))
        finish_polls(databases)
        for database in databases:
            database.write(_forget_log)
            database.sync()
    shutil.rmtree(retired)
    sync_directory(retired.parent)


def _open(shard: Path, keyring: Keyring | None) -> Database:
    kind = kind_in(shard)
    return opened_with(keyring, open_database(database_file(shard, kind), kind), shard)


def _forget_log(txn: WriteTxn) -> None:
    for kind in (POSITION, MEMBERS):
        states.drop(txn, kind.prefix)
