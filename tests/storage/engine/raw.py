"""Direct access to the files and rows of a store on disk."""

import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import Final, Literal

from storage import open_store
from storage.api import Store
from storage.disk.lmdb import LmdbDatabase
from storage.disk.sqlite import SqliteDatabase
from storage.disk.store import FILES
from storage.rows.kv import U64, Space, WriteTxn
from tests.storage.harness import Database

type Kind = Literal["lmdb", "sqlite"]

KINDS: Final[tuple[Kind, ...]] = ("lmdb", "sqlite")


class Files:
    """A data directory. It is a Backend of the harness, and can alter a closed database."""

    def __init__(self, kind: Kind, directory: Path, *, map_bytes_max: int | None = None) -> None:
        self.kind = kind
        self.directory = directory
        self.map_bytes_max = map_bytes_max

    @property
    def file(self) -> Path:
        return self.directory / FILES[self.kind]

    @property
    def sidecar(self) -> Path:
        return self.directory / f"{FILES[self.kind]}.identity.json"

    def start(self) -> Store:
        return open_store(
            self.kind, self.directory, durability="os", map_bytes_max=self.map_bytes_max
        )

    def back_up(self) -> None:
        raise NotImplementedError

    def restore(self) -> None:
        raise NotImplementedError

    def database(self) -> Database:
        return Database(self)

    def alter[T](self, work: Callable[[WriteTxn], T]) -> T:
        """Do something to the rows of a closed database, behind the store's back."""
        if self.kind == "lmdb":
            lmdb = LmdbDatabase(self.file, "os", None, create=False)
            try:
                return lmdb.write(work)
            finally:
                lmdb.close()
        connection = sqlite3.connect(self.file, isolation_level=None)
        try:
            sqlite = SqliteDatabase(connection, self.directory)
            sqlite.prepare("os", create=False, writes=True)
            return sqlite.write(work)
        finally:
            connection.close()

    def flip(self, space: Space, key: bytes, at: int, mask: int = 0x01) -> None:
        """Flip bits of one byte of a value."""

        def work(txn: WriteTxn) -> None:
            value = txn.get(space, key)
            assert value is not None
            spoiled = bytearray(value)
            spoiled[at] ^= mask
            txn.put(space, key, bytes(spoiled))

        self.alter(work)

    def flip_block(self, first: int, at: int) -> None:
        self.flip(Space.HISTORY, U64.pack(first), at)
