"""Behaviour of LMDB, SQLite and the file system that could lose acknowledged messages.

The sidecar is a JSON file beside the database. It repeats the database's identity, to reveal a
restore.
"""

import errno
import json
import logging
import os
import resource
import sqlite3
import subprocess
import sys
import threading
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from storage.api.errors import StoreUnusable
from storage.disk import live_head
from storage.disk.identity import SIDECAR_VERSION
from storage.disk.lmdb import LmdbDatabase
from storage.disk.sqlite import CHECKPOINT_BYTES, SqliteDatabase
from storage.maintenance.files import open_database
from storage.rows.kv import Space
from storage.system.files import make_directory, rename, write_file
from tests.storage.engine.raw import Files
from tests.storage.harness import message

pytestmark = pytest.mark.each_store


def put(database, key, value):
    database.write(lambda txn: txn.put(Space.RETAINED, key, value))


def rows(database):
    return database.read(lambda txn: dict(txn.scan(Space.RETAINED)))


# ------------------------------------------------------------------------------------ LMDB


def test_lmdb_opens_a_file_whose_last_pages_were_never_written(tmp_path):
    def put_and_clear(txn):
        txn.put(Space.RETAINED, b"large", bytes(16 << 20))
        txn.delete(Space.RETAINED, b"large")

    file = tmp_path / "history.mdb"
    with closing(open_database(file, "lmdb", create=True)) as database:
        for _ in range(5):
            put(database, b"kept", bytes(100_000))
        put(database, b"kept", b"value")
        database.write(put_and_clear)
    assert file.stat().st_size < 8 << 20
    with closing(open_database(file, "lmdb")) as database:
        assert rows(database) == {b"kept": b"value"}


SHORT_OF_ADDRESSES = """
import resource, sys
from pathlib import Path
from storage.disk import lmdb
from storage.api.errors import StoreUnavailable
from storage.rows.kv import Space

lmdb.MAP_BYTES, lmdb.SPARE_ADDRESS_BYTES = 16 << 20, 8 << 20
if sys.argv[2] == "unforeseen":
    lmdb._has_address_space = lambda _: True
database = lmdb.LmdbDatabase(Path(sys.argv[1]), "os", None, create=True)
used = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
before = resource.getrlimit(resource.RLIMIT_AS)
resource.setrlimit(resource.RLIMIT_AS, (used + (15 << 20), before[1]))
try:
    for n in range(100):
        database.write(lambda txn: txn.put(Space.RETAINED, b"%d" % n, bytes(1 << 19)))
except StoreUnavailable as error:
    print(error)
assert database.read(lambda txn: txn.get(Space.RETAINED, b"0"))
database.write(lambda txn: txn.delete(Space.RETAINED, b"0"), frees=True)
resource.setrlimit(resource.RLIMIT_AS, before)
database.write(lambda txn: txn.put(Space.RETAINED, b"more", bytes(8 << 20)))
"""


@pytest.mark.thorough
@pytest.mark.linux("it reads /proc")
@pytest.mark.parametrize(("how", "told"), [("foreseen", "address space"), ("unforeseen", "memory")])
def test_lmdb_without_address_space_reads_deletes_and_recovers(tmp_path, how, told):
    command = [sys.executable, "-c", SHORT_OF_ADDRESSES, tmp_path / "history.mdb", how]
    assert told in subprocess.check_output(command, text=True, timeout=60)


# ---------------------------------------------------------------------------------- SQLite


@pytest.mark.thorough
async def test_sqlite_checkpoints_only_in_the_commit_thread_and_bounds_its_wal(
    tmp_path, monkeypatch
):
    """Then no checkpoint can start while a commit resets the WAL."""
    files, statements = Files("sqlite", tmp_path), []
    init = SqliteDatabase.__init__

    def traced(self, connection, directory):
        connection.set_trace_callback(lambda s: statements.append((threading.get_ident(), s[:30])))
        init(self, connection, directory)

    monkeypatch.setattr(SqliteDatabase, "__init__", traced)
    db = files.database()
    await db.open()
    statements.clear()
    for _ in range(60):
        await db.append(message(payload=bytes(256 << 10)))
    assert Path(f"{files.file}-wal").stat().st_size < CHECKPOINT_BYTES * 1.2  # noqa: ASYNC240
    await db.stop()
    commits = {thread for thread, sql in statements if "COMMIT" in sql}
    assert len(commits) == 1
    assert {thread for thread, sql in statements if "wal_checkpoint" in sql} == commits


@pytest.mark.promise("P11")
def test_sqlite_copies_everything_again_after_a_failed_checkpoint(tmp_path, caplog):
    """A reader cuts a checkpoint short, so its pages are not synced. The next one fails with an I/O
    error, and the unsynced pages are gone, as after a failed fsync on Linux."""
    file, values = tmp_path / "history.sqlite", {b"a": b"a" * 100_000, b"b": b"b" * 100_000}
    with closing(open_database(file, "sqlite", create=True)) as database:
        database.sync()
        synced = file.read_bytes()
        put(database, b"a", values[b"a"])
        with closing(sqlite3.connect(file, isolation_level=None)) as reader:
            reader.executescript("BEGIN; SELECT * FROM meta")
            put(database, b"b", values[b"b"])
            database.checkpoint()
        assert file.read_bytes() != synced
        before = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, (file.stat().st_size, before[1]))
        try:
            database.checkpoint()
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, before)
        assert "checkpoint failed" in caplog.text
        file.write_bytes(synced)
        put(database, b"c", b"later")
    with closing(open_database(file, "sqlite")) as database:
        assert rows(database) == values | {b"c": b"later"}


async def test_an_old_sqlite_is_named_and_the_store_is_not_called_damaged(tmp_path, monkeypatch):
    db = Files("sqlite", tmp_path).database()
    await db.open()
    await db.store.close()
    with monkeypatch.context() as patch:
        patch.setattr(sqlite3, "sqlite_version_info", (3, 34, 1))
        with pytest.raises(StoreUnusable, match=r"needs SQLite 3\.37") as refusal:
            await db.reopen()
    assert type(refusal.value) is StoreUnusable
    assert (await db.reopen()).minted == ""
    await db.stop()


# --------------------------------------------------------------------------------- sidecar


async def test_the_sidecar_of_earlier_releases_keeps_the_generation(files):
    db = files.database()
    await db.open()
    await db.store.close()
    written = json.loads(files.sidecar.read_text())
    assert written["version"] == SIDECAR_VERSION
    released = ("db_id", "generation", "boot", "head", "machine", "path", "inode")
    files.sidecar.write_text(json.dumps({name: written[name] for name in released}))
    assert (await db.reopen()).minted == ""
    await db.stop()


async def test_a_newer_sidecar_is_refused_before_anything_changes(files):
    db = files.database()
    await db.open()
    await db.store.close()
    files.sidecar.write_text(json.dumps({"version": 99, "unknown": []}))
    before = files.file.read_bytes(), files.sidecar.read_bytes()
    with pytest.raises(StoreUnusable, match="has version 99"):
        await db.reopen()
    assert (files.file.read_bytes(), files.sidecar.read_bytes()) == before


@pytest.mark.parametrize(
    ("fault", "minted"),
    [
        ("kill", ""),
        ("reboot", "unclean stop with durability os: the last commits may be lost"),
        ("disk", "unclean stop with durability os: head 0, but 1 was acknowledged"),
    ],
)
async def test_durability_os_keeps_the_generation_only_if_nothing_is_lost(
    files, tmp_path, monkeypatch, fault, minted
):
    memory = tmp_path / "memory"
    memory.mkdir()
    monkeypatch.setattr(live_head, "SHARED_MEMORY", memory)
    db = files.database()
    await db.open()
    await db.store.sync()
    synced = files.file.read_bytes()
    await db.append(message())
    left = {path: path.read_bytes() for path in (files.sidecar, *memory.iterdir())}
    await db.store.close()
    for path in [files.sidecar] if fault == "reboot" else left:
        path.write_bytes(left[path])
    if fault != "kill":
        files.file.write_bytes(synced)
    assert (await db.reopen()).minted == minted
    await db.store.close()
    assert not list(memory.iterdir())


# ------------------------------------------------------------------------ files and folders


@pytest.fixture
def steps(monkeypatch):
    """The inodes that are synced and the names that files are renamed to, in order."""
    taken, replace = [], Path.replace
    monkeypatch.delattr("fcntl.F_FULLFSYNC", raising=False)
    monkeypatch.setattr(os, "fsync", lambda fd: taken.append(os.fstat(fd).st_ino))
    monkeypatch.setattr(Path, "replace", lambda old, new: taken.append(replace(old, new).name))
    return taken


def inode(path):
    return path.stat().st_ino


async def test_a_new_store_is_synced_before_it_gets_its_name_and_is_logged(
    files, tmp_path, steps, monkeypatch, caplog
):
    caplog.set_level(logging.INFO)
    for kind in (LmdbDatabase, SqliteDatabase):
        monkeypatch.setattr(kind, "sync", lambda _: steps.append("database"))
    monkeypatch.chdir(tmp_path)
    db = Files(files.kind, Path("data")).database()
    await db.open()
    await db.reopen()
    await db.stop()
    assert steps[:4] == [inode(tmp_path), "database", files.file.name, inode(files.directory)]
    assert caplog.text.count(f"created a new {files.kind} store in {files.directory}") == 1


def test_content_is_synced_before_its_name_and_each_name_in_its_directory(tmp_path, steps):
    folder = tmp_path / "a" / "b"
    make_directory(folder)
    assert steps == [inode(tmp_path), inode(folder.parent)]
    steps.clear()
    write_file(folder / "key", "secret")
    key = inode(folder / "key")
    assert steps == [key, "key", inode(folder)]
    steps.clear()
    rename(folder / "key", tmp_path / "moved")
    assert steps == [key, "moved", inode(tmp_path), inode(folder)]


def test_a_new_file_is_private_and_a_replaced_one_keeps_its_mode(tmp_path):
    file = tmp_path / "key"
    write_file(file, "old")
    assert file.stat().st_mode & 0o777 == 0o600
    file.chmod(0o640)
    write_file(file, "new")
    assert (file.stat().st_mode & 0o777, file.read_text()) == (0o640, "new")


def test_a_failed_full_sync_leaves_the_old_file_and_an_unsupported_one_falls_back(
    tmp_path, steps, monkeypatch
):
    file = tmp_path / "key"
    monkeypatch.setattr("fcntl.F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr("fcntl.fcntl", Mock(side_effect=OSError(errno.ENOTSUP, "unsupported")))
    write_file(file, "old")
    assert inode(file) in steps
    monkeypatch.setattr("fcntl.fcntl", Mock(side_effect=OSError(errno.EIO, "failed")))
    with pytest.raises(OSError, match="failed"):
        write_file(file, "new")
    assert [path.read_text() for path in tmp_path.iterdir()] == ["old"]
