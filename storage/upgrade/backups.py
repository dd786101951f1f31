"""Backs up, restores, checks and copies a store in an older format, without upgrading the store."""

import shutil
from pathlib import Path
from zlib import crc32

from storage.api.errors import StoreCorrupt
from storage.disk.identity import with_new_generation
from storage.encryption.keys import Keyring
from storage.maintenance.backup import Summary
from storage.maintenance.files import (
    Kind,
    Step,
    database_file,
    kind_in,
    locked,
    must_not_be_a_backup,
)
from storage.rows.meta import OLDEST_READ_FORMAT, Identity
from storage.system.paths import matching
from storage.upgrade.convert import convert, open_old
from storage.upgrade.directory import why_new_generation
from storage.upgrade.layouts import IDENTITY, format_of
from storage.upgrade.trees import Damaged, open_trees


def summarize(file: Path, kind: Kind) -> Summary:
    """Describe an old database for its manifest. Raises as ``open_old``."""
    with open_old(file, kind) as old:
        identity, counters, applied = Identity(*old.identity), old.counters, old.applied()
        log_record = applied[0] if applied else 0
        return Summary(old.FORMAT, identity, counters["head"], counters["floor"], log_record)


def renew(file: Path, kind: Kind) -> tuple[Identity, int]:
    """Give a restored old database a new generation, and detach it from its cluster's log.

    This needs no encryption keys. Returns the identity and the head. Raises as ``open_old`` does.
    """
    with open_old(file, kind, writes=True) as old:
        new = with_new_generation(Identity(*old.identity))
        packed = IDENTITY.pack(bytes.fromhex(new.db_id), bytes.fromhex(new.generation), new.boot)
        old.trees.replace("meta", b"identity", packed + crc32(packed).to_bytes(4))
        old.trees.replace("meta", b"applied", None)
        return new, old.counters["head"]


def trial_upgrade(
    data: Path, scratch: Path, keyring: Keyring | None, step: Step
) -> tuple[str, list[str]]:
    """Test an upgrade by writing the upgraded store to the directory ``scratch``.

    Returns why the real upgrade will start a new generation ("" if it will not), and the ids of the
    encryption keys in use. Raises StoreError, OSError.
    """
    kind = kind_in(data)
    with locked(data), open_old(database_file(data, kind), kind) as old:
        old.unlock(keyring, str(data))
        identity = Identity(*old.identity)
        convert(old, database_file(scratch, kind), identity, keyring=keyring, step=step)
        return why_new_generation(old, data), old.key_ids


def stored_format(data: Path) -> int:
    """Return the format of a stopped store. Raises StoreError, OSError."""
    kind = kind_in(data)
    must_not_be_a_backup(data)
    try:
        with locked(data), open_trees(database_file(data, kind), kind) as trees:
            return format_of(trees)
    except Damaged as error:
        raise StoreCorrupt(str(data), str(error)) from error


def readable_copy(data: Path, scratch: Path, keyring: Keyring | None, step: Step) -> None:
    """Copy a stopped store to ``scratch``, in a format that opens without a conversion.

    Raises StoreError, OSError.
    """
    if stored_format(data) < OLDEST_READ_FORMAT:
        trial_upgrade(data, scratch, keyring, step)
        return
    file = database_file(data, kind_in(data))
    with locked(data):
        for part in (file, *matching(data, f"{file.name}-wal")):
            shutil.copyfile(part, scratch / part.name)
