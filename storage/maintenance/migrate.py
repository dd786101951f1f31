"""Migrates a store between SQLite and LMDB, by copying every row."""

from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

from storage.api.errors import StoreCorrupt, StoreUnusable
from storage.api.generations import continuing
from storage.disk.identity import IdentityFile, with_new_generation
from storage.encryption.keys import Keyring
from storage.maintenance.files import (
    Kind,
    Step,
    check_copy,
    copy_rows,
    database_file,
    files_in,
    identity_of,
    kind_in,
    locked,
    must_not_be_a_backup,
    open_database,
    opened_with,
    put_in_place,
    replacing,
    sidecar_file,
    silent,
)
from storage.system.paths import exists


def migrate(
    data: Path,
    *,
    source: Kind,
    target: Kind,
    to_data: Path | None = None,
    keep_in: Path,
    keyring: Keyring | None = None,
    step: Step = silent,
) -> tuple[int, Path | None]:
    """Copy a database to the other backend, and give the copy a new generation.

    to_data: a directory for the new database. With None, the old database is replaced.
    keep_in: where the files of the old database go if it is replaced.
    keyring: as for ``back_up``.

    Returns the number of rows, and where the old files are (None if they were not moved).
    Raises StoreLocked if a broker serves one of the directories, StoreUnusable, StoreCorrupt,
    StoreUnavailable, OSError. The old database is untouched then, and after a crash.
    """
    data = data.resolve()
    goal = data if to_data is None else to_data.resolve()
    if not exists(database_file(data, source)):
        reason = f"the database in it is of kind {kind_in(data)}, not {source}"
        raise StoreUnusable(str(data), reason)
    with replacing(goal, target) as incoming, ExitStack() as opened:
        if goal == data:
            must_not_be_a_backup(data)
        else:
            opened.enter_context(locked(data))
            if files_in(goal):
                raise StoreUnusable(
                    str(goal), "the directory already holds a database: name another directory"
                )
        old = opened.enter_context(closing(open_database(database_file(data, source), source)))
        identity, counters = identity_of(old, data)
        minted = with_new_generation(identity)
        original = IdentityFile(
            database_file(data, source), sidecar_file(data, source), is_synced=True
        )
        if goal == data and not original.compare(identity, counters.head):
            minted = replace(minted, generation=continuing(identity.generation))
        with closing(open_database(incoming, target, create=True)) as new:
            step("copying")
            rows = old.read(lambda txn: copy_rows(txn, new))
            if violations := check_copy(opened_with(keyring, new, data), step):
                reason = (
                    f"it is damaged ({len(violations)} findings, the first: {violations[0]});"
                    " run `amqtt-durable check --repair` first. Nothing was changed"
                )
                raise StoreCorrupt(str(data), reason)
            new.write(minted.renew)
            new.sync()
        opened.close()
        return rows, put_in_place(incoming, target, minted, counters.head, keep_in=keep_in)
