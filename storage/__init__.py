"""The durable store of amqtt-durable. ``storage.api`` says what it promises.

Importing this package loads no other module of the store. A command that only asks the running
broker needs little more than ``storage.system``, and a container runs `health` every few seconds.
"""

import shutil
import tempfile
import weakref
from pathlib import Path
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from storage.disk.store import DurableStore
    from storage.encryption.keys import Keyring


def open_store(
    kind: Literal["lmdb", "sqlite", "memory"],
    data_dir: Path,
    *,
    durability: Literal["fsync", "os"] = "fsync",
    map_bytes_max: int | None = None,
    keyring: Keyring | None = None,
    seal_topics: bool = False,
    page_size: int | None = None,
) -> DurableStore:
    """Create a store object. Call ``await store.open(now_ms=...)`` before using the store.

    kind: "sqlite", "lmdb", or "memory" for tests, which is SQLite in a temporary directory without
        syncs.
    data_dir: a directory that only this store uses. Ignored for "memory".
    durability: with "fsync", a commit waits for the disk. With "os", a commit only hands the data
        to the operating system.
    map_bytes_max: the maximum size of an LMDB file. None means 64 GiB, or what the disk has.
    keyring: the keys for encrypting messages at rest.
    seal_topics: whether to encrypt topic names and filters, too.
    page_size: the size of SQLite's pages, 1024 or 4096 bytes. Opening converts a database that has
        another size. With None, a database keeps its page size, and a new database gets 4096.

    Opening a store of an earlier release upgrades the store. Only the chosen backend is imported,
    so the packages of the other backend need not be installed.
    """
    from storage.disk.support import PAGE_SIZES, require_lmdb  # noqa: PLC0415

    if seal_topics and keyring is None:
        raise ValueError("seal_topics needs keys: set seal_key_file or seal_key_env")
    if page_size is not None and page_size not in PAGE_SIZES:
        raise ValueError(f"page_size is 1024 or 4096, not {page_size!r}")
    store: DurableStore
    if kind == "memory":
        scratch = Path(tempfile.mkdtemp(prefix="amqtt-durable-"))
        store = open_store(
            "sqlite", scratch, durability="os", keyring=keyring, seal_topics=seal_topics
        )
        weakref.finalize(store, shutil.rmtree, scratch, ignore_errors=True)
        return store
    if kind == "lmdb":
        require_lmdb(data_dir)
        from storage.disk.lmdb import LmdbStore  # noqa: PLC0415

        store = LmdbStore(
            data_dir, durability=durability, map_bytes_max=map_bytes_max, keyring=keyring
        )
    elif kind == "sqlite":
        from storage.disk.sqlite import SqliteStore  # noqa: PLC0415

        store = SqliteStore(data_dir, durability=durability, keyring=keyring)
        store.page_bytes = page_size
    else:
        raise ValueError(f"a store is 'lmdb' or 'sqlite', not {kind!r}")
    store.seal_topics = seal_topics
    store.upgrade = _upgrade
    return store


async def _upgrade(store: DurableStore) -> None:
    from storage.upgrade.directory import upgrade_store  # noqa: PLC0415 - only for an old store

    await upgrade_store(store)
