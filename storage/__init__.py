"""The durable store of amqtt-durable. ``storage.api`` says what it promises."""

from __future__ import annotations

import shutil
import tempfile
import weakref
from pathlib import Path
from typing import Literal

from storage.api import Batch, Opened, Position, Store
from storage.api.errors import StoreError, StoreUnavailable, StoreUnusable
from storage.disk.store import DurableStore
from storage.encryption.keys import Keyring

__all__ = [
    "Batch",
    "Opened",
    "Position",
    "Store",
    "StoreError",
    "StoreUnavailable",
    "StoreUnusable",
    "open_store",
]


def open_store(
    kind: Literal["lmdb", "sqlite", "memory"],
    data_dir: Path,
    *,
    durability: Literal["fsync", "os"] = "fsync",
    map_bytes_max: int | None = None,
    keyring: Keyring | None = None,
    seal_topics: bool = False,
) -> DurableStore:
    """Make a store, not opened yet: ``await store.open(now_ms=...)`` does that.

    kind: "memory" is a throwaway store for tests: SQLite in a temporary directory, without syncs.
    data_dir: a directory of its own; not used by "memory".
    durability: "fsync" = on disk when it is reported, "os" = with the operating system.
    map_bytes_max: "lmdb" only: the largest file; None = 64 GiB, or what the disk has.
    keyring: messages on disk are encrypted (storage.encryption.database).
    seal_topics: topics and filters are encrypted, too.
    A store of an earlier release is upgraded when it is opened (storage.upgrade).
    Backends are imported when they are asked for, so that one does not need the others' packages.
    """
    if seal_topics and keyring is None:
        raise ValueError("seal_topics needs keys: set seal_key_file or seal_key_env")
    store: DurableStore
    if kind == "memory":
        scratch = Path(tempfile.mkdtemp(prefix="amqtt-durable-"))
        store = open_store(
            "sqlite", scratch, durability="os", keyring=keyring, seal_topics=seal_topics
        )
        weakref.finalize(store, shutil.rmtree, scratch, ignore_errors=True)
        return store
    if kind == "lmdb":
        from storage.disk.lmdb import LmdbStore  # noqa: PLC0415

        store = LmdbStore(
            data_dir, durability=durability, map_bytes_max=map_bytes_max, keyring=keyring
        )
    elif kind == "sqlite":
        from storage.disk.sqlite import SqliteStore  # noqa: PLC0415

        store = SqliteStore(data_dir, durability=durability, keyring=keyring)
    else:
        raise ValueError(f"a store is 'lmdb' or 'sqlite', not {kind!r}")
    store.seal_topics = seal_topics
    store.upgrade = _upgrade
    return store


async def _upgrade(store: DurableStore) -> None:
    from storage.upgrade.directory import upgrade_store  # noqa: PLC0415 - only for an old store

    await upgrade_store(store)
