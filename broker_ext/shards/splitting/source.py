"""Prepares a source store for a split, without changing the original.

Opening or upgrading a database changes its files. So the files are copied first, and only the copy
is opened, upgraded and checked.
"""

import fcntl
import os
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from broker_ext.commands.record import COMMANDS
from broker_ext.shards.log.states import LogPosition
from broker_ext.shards.maintenance.stopped_log import position_in
from broker_ext.timers.delayed import DELAYED
from storage.api.errors import StoreCorrupt, StoreOfOtherVersion, StoreUnusable
from storage.disk.identity import Sidecar, changed
from storage.disk.marker import Markers
from storage.disk.ownership import open_own, open_regular
from storage.encryption.database import key_rows, unlock, with_encryption
from storage.encryption.keys import Keyring
from storage.engine import states
from storage.engine.check import check
from storage.maintenance.files import (
    Kind,
    Step,
    database_file,
    identity_of,
    kind_in,
    locked,
    make_directory_for,
    open_database,
)
from storage.maintenance.inspect import read_sidecar
from storage.rows.kv import Database, ReadTxn
from storage.rows.meta import Identity, MetaDamaged, read_applied
from storage.system.paths import exists, matching
from storage.upgrade.convert import convert, open_old


@contextmanager
def locked_unchanged(directory: Path) -> Iterator[None]:
    """Lock a data directory without writing a pid to it. Raises StoreLocked, OSError."""
    file = directory / "lock"
    if exists(file):
        with os.fdopen(open_regular(file), "rb") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError:
                pass  # ``locked`` below raises an error that names the lock's holder
            else:
                yield
                return
    with locked(directory):
        yield


@dataclass(frozen=True, slots=True)
class SourceStore:
    """The checked copy of a store, in the current format.

    directory: the data directory of the original.
    file: the copy.
    keyring: the keys of an encrypted store.
    key_rows: the rows that describe these keys, which each new store needs.
    why_unchecked: why the original would get a new generation at its next start, or "".
    position: a shard's position in the shared log, or None if the store has no position.
    """

    directory: Path
    file: Path
    kind: Kind
    keyring: Keyring | None
    key_rows: list[tuple[bytes, bytes]]
    why_unchecked: str
    position: LogPosition | None

    @contextmanager
    def opened(self) -> Iterator[Database]:
        """Open the copy, with its keys."""
        with closing(open_database(self.file, self.kind)) as database:
            yield _unlocked(database, self.keyring, self.directory)


def copy_source(directory: Path, scratch: Path, keyring: Keyring | None, step: Step) -> SourceStore:
    """Copy a store whose lock is held to the new directory ``scratch``, upgrade and check it.

    Raises StoreError, OSError.
    """
    kind = kind_in(directory)
    original, file = database_file(directory, kind), database_file(scratch, kind)
    step(f"copying {original}")
    make_directory_for(scratch.parent, scratch)
    _copy_file(original, file)
    for suffix in ("-wal", "-journal"):
        if exists(part := original.with_name(original.name + suffix)):
            _copy_file(part, scratch / part.name)
    try:
        _upgrade_if_old(file, kind, keyring, directory, step)
        with closing(open_database(file, kind)) as database:
            identity, counters = identity_of(database, directory)
            unlocked = _unlocked(database, keyring, directory)
            step(f"checking {original}")
            unlocked.read(_must_be_splittable)
            position = unlocked.read(position_in)
            keys = database.read(key_rows)
    except MetaDamaged as error:
        raise StoreCorrupt(str(directory), f"the database cannot be used: {error}") from error
    except StoreUnusable as error:
        error.path = str(directory)  # the operator does not know the copy
        raise
    sidecar, damage = read_sidecar(directory, kind)
    why_unchecked = damage or changed(sidecar, Sidecar.of(identity, counters.head, original))
    why_unchecked = why_unchecked or Markers(original).why_restored(identity.boot, counters.head)
    return SourceStore(directory, file, kind, keyring, keys, why_unchecked, position)


def _copy_file(original: Path, copy: Path) -> None:
    with original.open("rb") as reading, os.fdopen(open_own(copy), "wb") as writing:
        shutil.copyfileobj(reading, writing, 1 << 20)


def _upgrade_if_old(
    file: Path, kind: Kind, keyring: Keyring | None, directory: Path, step: Step
) -> None:
    try:
        open_database(file, kind).close()
    except StoreOfOtherVersion:
        upgraded = file.with_name("upgraded")
        with open_old(file, kind) as old:
            old.unlock(keyring, str(directory))
            step(f"converting the copy from format {old.FORMAT}")
            convert(old, upgraded, Identity(*old.identity), keyring=keyring, step=step)
        for path in matching(file.parent, f"{file.name}*"):
            path.unlink()
        upgraded.rename(file)


def _unlocked(database: Database, keyring: Keyring | None, directory: Path) -> Database:
    """Apply the keys. Unlike ``files.opened_with``, raise SealKeyMissing even without a keyring."""
    keys = unlock(database, keyring, path=str(directory), is_readonly=True)
    return with_encryption(database, keys)


def _must_be_splittable(txn: ReadTxn) -> None:
    if read_applied(txn).sequence:  # other nodes may have more records
        reason = "it belongs to a cluster: `backup` and `restore` it, and split the restored store"
        raise StoreUnusable("", reason)
    if states.page(txn, DELAYED.prefix):
        reason = (
            "it has delayed messages, which shards cannot publish: wait until they are due, or "
            "cancel them with `amqtt-durable delayed`"
        )
        raise StoreUnusable("", reason)
    if any(one.message is not None for _, one in states.of_kind(txn, COMMANDS)):
        reason = (
            "it has commands that are not sent yet, which shards cannot send: wait until they end, "
            "or recall them with `amqtt-durable commands`"
        )
        raise StoreUnusable("", reason)
    if violations := check(txn):
        reason = (
            f"it is damaged ({len(violations)} findings, the first: {violations[0]});"
            " run `amqtt-durable check --repair` first"
        )
        raise StoreCorrupt("", reason)
