"""Upgrades a data directory, and keeps its generation even if the process is killed midway.

1. The new database is built and verified in DATA/upgrading/, and renamed to `verified` there.
2. The old file is hard-linked into DATA/format-N/.
3. The sidecar is written for the new file. This commits the upgrade.
4. The new file replaces the old file.

After a crash before step 3, the upgrade starts over. After step 3, only step 4 is left. If steps 3
and 4 were swapped, a crash between them would look like a copied database (storage.disk.identity).

The old file is kept without its sidecar, so a rollback starts a new generation, as any restore
does. A cluster's replica has no sidecar, and starts over after any crash.
"""

import asyncio
import logging
import shutil
from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from threading import Event
from typing import Final

from storage.api.errors import StoreUnavailable
from storage.disk import live_head
from storage.disk.identity import Sidecar, changed, with_new_generation
from storage.disk.store import DurableStore
from storage.encryption.keys import Keyring
from storage.maintenance.files import (
    Kind,
    Step,
    database_file,
    keep,
    kind_in,
    make_directory_for,
    must_not_be_a_backup,
    sidecar_file,
)
from storage.maintenance.inspect import read_sidecar
from storage.rows.meta import FORMAT, Identity
from storage.system.files import rename
from storage.system.paths import exists
from storage.system.threads import in_thread
from storage.upgrade.convert import convert, open_old
from storage.upgrade.layouts import OldStore

WORKSPACE: Final = "upgrading"
VERIFIED: Final = "verified"

log = logging.getLogger("amqtt_durable.store")


async def upgrade_store(store: DurableStore) -> None:
    """Upgrade the directory of a store that is being opened, in a thread.

    A cancellation stops the upgrade at its next step. This function waits for the thread, because
    the caller must not release the directory's lock earlier.
    """
    is_cancelled = Event()

    def step(text: str) -> None:
        if is_cancelled.is_set():
            raise InterruptedError
        log.info("upgrade: %s", text)

    def work() -> None:
        upgrade(store.directory, keyring=store.keyring, seal_topics=store.seal_topics, step=step)

    working = in_thread(work)
    try:
        await asyncio.shield(working)
    except asyncio.CancelledError:
        is_cancelled.set()
        with suppress(InterruptedError):
            await working
        raise


def upgrade(data: Path, *, keyring: Keyring | None, seal_topics: bool = False, step: Step) -> None:
    """Upgrade a directory whose lock the caller holds.

    Raises StoreError or OSError, and then the old database is still in place.
    """
    must_not_be_a_backup(data)
    kind = kind_in(data)
    file, workspace = database_file(data, kind), data / WORKSPACE
    kept = None
    if not _is_committed(data, kind):
        shutil.rmtree(workspace, ignore_errors=True)
        make_directory_for(data, workspace)
        try:
            old_format, sidecar = _build(data, kind, keyring, seal_topics=seal_topics, step=step)
            kept = _keep_old(file, old_format)
        except BaseException:
            shutil.rmtree(workspace, ignore_errors=True)
            raise
        if sidecar is not None:
            outdated, _ = read_sidecar(data, kind)
            sidecar.write(sidecar_file(data, kind))
            if outdated is not None:
                live_head.remove(outdated.live_head)
    _must_be_closed(file)
    file.with_name(f"{file.name}-lock").unlink(missing_ok=True)  # LMDB's readers of the old file
    rename(workspace / VERIFIED, file)
    shutil.rmtree(workspace)
    step(
        f"done; delete the old database in {kept or data / 'format-*'} when you no longer need to "
        "downgrade"
    )


def why_new_generation(old: OldStore, data: Path) -> str:
    """Return why the old release would start a new generation, or "" if it would not."""
    if old.applied():
        return ""
    kind = old.trees.kind
    sidecar, damage = read_sidecar(data, kind)
    now = Sidecar.of(Identity(*old.identity), old.counters["head"], database_file(data, kind))
    return damage or changed(sidecar, now)


def _is_committed(data: Path, kind: Kind) -> bool:
    verified = data / WORKSPACE / VERIFIED
    sidecar, _ = read_sidecar(data, kind)
    return sidecar is not None and exists(verified) and sidecar.inode == verified.stat().st_ino


def _build(
    data: Path, kind: Kind, keyring: Keyring | None, *, seal_topics: bool, step: Step
) -> tuple[int, Sidecar | None]:
    """Build and verify the new database. Returns the old format, and the new file's sidecar."""
    file, new = database_file(data, kind), database_file(data / WORKSPACE, kind)
    with open_old(file, kind) as old:
        old.unlock(keyring, str(data))
        step(f"converting {file} from format {old.FORMAT} to {FORMAT}")
        identity = Identity(*old.identity)
        if reason := why_new_generation(old, data):
            log.warning("the store gets a new generation: %s", reason)
            identity = with_new_generation(identity)
        convert(old, new, identity, keyring=keyring, seal_topics=seal_topics, step=step)
        is_replica = old.applied() is not None
    sidecar = Sidecar.of(identity, old.counters["head"], new)
    rename(new, new.with_name(VERIFIED))
    return old.FORMAT, None if is_replica else replace(sidecar, path=str(data.resolve() / new.name))


def _must_be_closed(file: Path) -> None:
    """Raise StoreUnavailable if another program has the SQLite database open.

    SQLite removes its write-ahead log when the last connection closes. A remaining log would be
    missing from the preserved old file, and would corrupt the new file.
    """
    if exists(file.with_name(f"{file.name}-wal")):
        raise StoreUnavailable(f"{file} is open in another program: close it, and start again")


def _keep_old(file: Path, old_format: int) -> Path:
    """Preserve the old file without replacing that of an earlier upgrade. Returns the directory."""
    _must_be_closed(file)
    directory = file.with_name(f"format-{old_format}")
    numbers = count(2)
    while exists(kept := directory / file.name):
        if kept.samefile(file):
            return directory
        directory = file.with_name(f"format-{old_format}.{next(numbers)}")
    keep([file], directory)
    return directory
