"""Copies the shared log into a backup, and back.

A shard acknowledges a message before storing it, so after a crash some messages exist only in the
log. The backup of a stopped broker therefore includes the log's files, each with its SHA-256.
"""

import hashlib
import os
from pathlib import Path
from typing import Final

import msgspec

from broker_ext.shards.directory import LOG, NATS, has_log
from storage.api.errors import StoreCorrupt, StoreLocked
from storage.disk.ownership import open_own, open_regular
from storage.maintenance.files import locked, make_directory_for
from storage.system.files import sync_directory, write_file
from storage.system.paths import is_dir

DIGESTS: Final = "sha256.json"
CHUNK_BYTES: Final = 1 << 20


def back_up_log(data: Path, backup: Path) -> bool:
    """Copy the log to a backup. Returns False if there is no log, or its server is running.

    Call this before copying the shards. If the broker starts meanwhile, a shard's position may then
    be ahead of the copied log, but never before its first record. Raises StoreUnavailable, OSError.
    """
    if not has_log(data):
        return False
    try:
        with locked(data / NATS):
            make_directory_for(backup, backup / NATS)
            digests = _copy_tree(data / NATS / LOG, backup / NATS / LOG)
    except StoreLocked:
        return False
    write_file(backup / NATS / DIGESTS, msgspec.json.encode(digests))
    return True


def restore_log(backup: Path, directory: Path) -> None:
    """Copy the log of a backup into a directory, and verify it. Raises StoreCorrupt, OSError."""
    digests = _copy_tree(backup / NATS / LOG, directory / LOG)
    if msgspec.json.encode(digests) != (backup / NATS / DIGESTS).read_bytes():
        reason = "its shared log is not what was backed up (a SHA-256 differs): nothing changed"
        raise StoreCorrupt(str(backup), reason)


def _copy_tree(source: Path, target: Path) -> dict[str, str]:
    """Copy a directory tree. Returns each file's SHA-256 by relative path, in a fixed order."""
    make_directory_for(target.parent, target)
    digests: dict[str, str] = {}
    for path in sorted(source.iterdir()):
        if is_dir(path) and not path.is_symlink():
            below = _copy_tree(path, target / path.name)
            digests |= {f"{path.name}/{name}": digest for name, digest in below.items()}
        else:
            digests[path.name] = _copy_file(path, target / path.name)
    sync_directory(target)
    return digests


def _copy_file(source: Path, target: Path) -> str:
    digest = hashlib.sha256()
    with (
        os.fdopen(open_regular(source), "rb") as reading,
        os.fdopen(open_own(target), "wb") as writing,
    ):
        while chunk := reading.read(CHUNK_BYTES):
            digest.update(chunk)
            writing.write(chunk)
        writing.flush()
        os.fsync(writing.fileno())
    return digest.hexdigest()
