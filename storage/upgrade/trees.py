"""Gives an upgrade raw access to an old database file, which the current backends would refuse.

A *tree* is a SQLite table or a named LMDB database, with rows in key order.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from storage.api.errors import StoreUnavailable
from storage.disk.ownership import own
from storage.disk.support import require_lmdb
from storage.maintenance.files import Kind
from storage.system.files import sqlite_uri

if TYPE_CHECKING:
    import lmdb


class Damaged(Exception):
    """A page or a row cannot be read. The text names it."""


class Trees(Protocol):
    """One transaction on the file."""

    kind: Kind

    def scan(self, tree: str, prefix: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Return the rows whose keys begin with ``prefix``, in key order."""
        ...

    def replace(self, tree: str, key: bytes, value: bytes | None) -> None:
        """Write a row. None deletes it."""
        ...

    def used_bytes(self) -> int:
        """Return the size of the file without its free pages."""
        ...


def open_trees(file: Path, kind: Kind, *, writes: bool = False) -> AbstractContextManager[Trees]:
    """Open a file for one transaction. Raises Damaged, StoreUnavailable.

    writes: the caller will change rows. Only LMDB needs to know; SQLite is always writable.
    """
    return _open_lmdb(file, writes=writes) if kind == "lmdb" else _open_sqlite(file)


class _SqliteTrees:
    kind: Kind = "sqlite"

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._execute = connection.execute
        # a trigger could change rows, and a view could read for ever
        if self._execute(
            "SELECT 1 FROM sqlite_schema WHERE sql NOT LIKE 'CREATE TABLE%'"
        ).fetchone():
            raise Damaged("its schema is not that of amqtt-durable")
        numbered = "SELECT name FROM sqlite_schema WHERE sql LIKE '%(k INTEGER PRIMARY KEY%'"
        self._numbered = {name for (name,) in self._execute(numbered)}
        """The tables whose keys are integers. Such a key stands for a u64."""

    def scan(self, tree: str, prefix: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        sql = f"SELECT k, v FROM {tree} WHERE k >= ? ORDER BY k"  # noqa: S608 - our own names
        if tree in self._numbered:
            for number, value in self._execute(sql, (0,)):
                if (key := number.to_bytes(8)).startswith(prefix):
                    yield key, value
            return
        for key, value in self._execute(sql, (prefix,)):
            if not key.startswith(prefix):
                return
            yield key, value

    def replace(self, tree: str, key: bytes, value: bytes | None) -> None:
        stored_key = int.from_bytes(key) if tree in self._numbered else key
        self._execute(f"DELETE FROM {tree} WHERE k = ?", (stored_key,))  # noqa: S608
        if value is not None:
            self._execute(f"INSERT INTO {tree} VALUES (?, ?)", (stored_key, value))  # noqa: S608

    def used_bytes(self) -> int:
        pages, free, size = (
            int(self._execute(f"PRAGMA {name}").fetchone()[0])
            for name in ("page_count", "freelist_count", "page_size")
        )
        return (pages - free) * size


@contextmanager
def _open_sqlite(file: Path) -> Iterator[Trees]:
    try:
        connection = sqlite3.connect(sqlite_uri(file), uri=True)
        with closing(connection):
            connection.execute("BEGIN")
            yield _SqliteTrees(connection)
            connection.commit()
            # Closing the connection also runs a checkpoint, but would not report its failure.
            connection.execute("PRAGMA wal_checkpoint(FULL)")
    except sqlite3.Error as error:
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF
        if code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR):
            raise Damaged(str(error)) from error
        raise StoreUnavailable(f"{file}: {error}") from error


class _LmdbTrees:
    kind: Kind = "lmdb"

    def __init__(self, env: lmdb.Environment, txn: lmdb.Transaction[bytes]) -> None:
        self._txn = txn
        self._dbs: dict[str, Any] = {
            name.decode("latin-1"): env.open_db(name, txn, create=False)
            for name, _ in list(txn.cursor())
        }

    def scan(self, tree: str, prefix: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        if tree not in self._dbs:
            raise Damaged(f"its table {tree} is missing")
        cursor = self._txn.cursor(self._dbs[tree])
        if cursor.set_range(prefix):
            for key, value in cursor:
                if not key.startswith(prefix):
                    return
                yield key, value

    def replace(self, tree: str, key: bytes, value: bytes | None) -> None:
        if value is None:
            self._txn.delete(key, db=self._dbs[tree])
        else:
            self._txn.put(key, value, db=self._dbs[tree])

    def used_bytes(self) -> int:
        return sum(
            stat["psize"] * (stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"])
            for stat in map(self._txn.stat, self._dbs.values())
        )


@contextmanager
def _open_lmdb(file: Path, *, writes: bool) -> Iterator[Trees]:
    require_lmdb(file.parent)
    import lmdb  # noqa: PLC0415 - SQLite needs no LMDB

    # create the lock file for the directory's owner, even if root runs the upgrade
    own([file.with_name(f"{file.name}-lock")])
    map_bytes = file.stat().st_size + (64 << 20)
    try:
        env = lmdb.open(str(file), map_bytes, subdir=False, readonly=not writes, max_dbs=64)
        with env, env.begin(write=writes) as txn:
            yield _LmdbTrees(env, txn)
    except lmdb.Error as error:
        if error.code < 0:  # positive codes are the system's
            raise Damaged(str(error)) from error
        raise StoreUnavailable(f"{file}: {error}") from error
