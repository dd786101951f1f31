"""Opening a store refuses damaged, foreign and missing databases with a helpful error."""

import os
import sqlite3
from pathlib import Path

import lmdb
import pytest

from storage import open_store
from storage.api.errors import StoreCorrupt, StoreOfOtherVersion, StoreUnavailable, StoreUnusable
from storage.rows.checksum import with_crc
from storage.rows.kv import Space, WriteTxn
from storage.rows.meta import _FORMAT, _FORMAT_KEY, FORMAT
from tests.storage.engine.raw import Files
from tests.storage.harness import NOW_MS, message

pytestmark = pytest.mark.each_store


async def refused(files: Files) -> StoreCorrupt:
    """Assert that opening fails and leaves the database unchanged. Return the error."""
    before = files.file.read_bytes() if files.file.exists() else None
    with pytest.raises(StoreCorrupt) as error:
        await files.start().open(now_ms=NOW_MS)
    assert (files.file.read_bytes() if files.file.exists() else None) == before
    assert "nothing was changed" in str(error.value)
    assert str(files.directory) in str(error.value)
    return error.value


async def create_store(files: Files, entries: int = 3) -> None:
    db = files.database()
    await db.open()
    for _ in range(entries):
        await db.append(message(payload=bytes(10_000)))
    await db.acquire()
    await db.store.close()


@pytest.mark.parametrize("content", [b"", b"\n", b"not a database\n" * 1000, os.urandom(100_000)])
async def test_what_is_no_database_is_refused_and_left_alone(files: Files, content: bytes) -> None:
    files.directory.mkdir()
    files.file.write_bytes(content)
    await refused(files)


@pytest.mark.thorough
async def test_a_file_that_was_cut_short_is_refused(files: Files) -> None:
    await create_store(files, entries=300)
    with files.file.open("r+b") as file:
        file.truncate(files.file.stat().st_size // 3)
    await refused(files)


async def test_a_first_page_of_zeros_is_refused(files: Files) -> None:
    await create_store(files)
    with files.file.open("r+b") as file:
        file.write(bytes(16384))
    await refused(files)


async def test_a_database_of_another_program_is_refused(files: Files) -> None:
    files.directory.mkdir()
    if files.kind == "sqlite":
        with sqlite3.connect(files.file) as connection:
            connection.execute("CREATE TABLE history (x)")
        connection.close()
    else:
        with lmdb.open(str(files.file), subdir=False) as env, env.begin(write=True) as txn:
            txn.put(b"somebody", b"else")
    assert "not an amqtt-durable database" in str(await refused(files))


async def test_a_space_with_another_order_of_keys_is_refused(tmp_path: Path) -> None:
    with lmdb.open(str(tmp_path / "history.mdb"), subdir=False, max_dbs=64) as env:
        for tree in (*(space.name.lower() for space in Space), "shared"):
            env.open_db(tree.encode(), dupsort=tree == "history")
    with pytest.raises(StoreCorrupt, match="not an amqtt-durable database: a space has flags"):
        await open_store("lmdb", tmp_path).open(now_ms=NOW_MS)


@pytest.mark.parametrize("key", [b"format", b"identity", b"ends"])
async def test_a_damaged_or_missing_metadata_row_is_refused(files: Files, key: bytes) -> None:
    await create_store(files)
    files.flip(Space.META, key, 3)
    assert f"its {key.decode()} is damaged" in str(await refused(files))
    files.alter(lambda txn: txn.delete(Space.META, key))
    assert f"its {key.decode()} is missing" in str(await refused(files))


@pytest.mark.parametrize("number", [11, FORMAT + 1])  # 11 was never released
async def test_another_format_is_refused_by_name(files: Files, number: int) -> None:
    await create_store(files)
    later = Space.LENT.name.lower()

    def work(txn: WriteTxn) -> None:
        txn.put(Space.META, _FORMAT_KEY, with_crc(_FORMAT.pack(number)))

    files.alter(work)
    if files.kind == "sqlite":  # another format may have other tables
        connection = sqlite3.connect(files.file)
        connection.execute(f"ALTER TABLE {later} RENAME TO another")
        connection.close()
    elif number < FORMAT:
        with lmdb.open(str(files.file), subdir=False, max_dbs=64) as env:
            db = env.open_db(later.encode(), create=False)
            with env.begin(write=True) as txn:
                txn.drop(db)
    refusal = rf"format {number}, and this version .* reads format {FORMAT} only"
    with pytest.raises(StoreOfOtherVersion, match=refusal):
        await files.start().open(now_ms=NOW_MS)


async def test_a_wal_without_its_database_is_refused(tmp_path: Path) -> None:
    (tmp_path / "history.sqlite-wal").write_bytes(b"frames")
    with pytest.raises(StoreCorrupt, match="it is missing, but"):
        await open_store("sqlite", tmp_path).open(now_ms=NOW_MS)
    assert not (tmp_path / "history.sqlite").exists()


async def test_a_database_that_is_missing_beside_its_sidecar_is_not_made_again(
    files: Files,
) -> None:
    await create_store(files)
    files.file.unlink()
    for path in files.directory.glob("*-*"):
        path.unlink()  # what SQLite and LMDB keep beside it
    assert "Restore it from a backup, or move the directory away" in str(await refused(files))
    other = open_store("lmdb" if files.kind == "sqlite" else "sqlite", files.directory)
    with pytest.raises(StoreCorrupt, match="it is missing, but"):
        await other.open(now_ms=NOW_MS)


async def test_a_directory_with_the_other_kind_of_store_is_refused(files: Files) -> None:
    await create_store(files)
    other = open_store("lmdb" if files.kind == "sqlite" else "sqlite", files.directory)
    with pytest.raises(StoreUnusable, match=f"holds a store of kind '{files.kind}'"):
        await other.open(now_ms=NOW_MS)


async def test_a_directory_that_cannot_be_made_is_unavailable(files: Files) -> None:
    files.directory.write_text("a file")
    with pytest.raises(StoreUnavailable):
        await files.start().open(now_ms=NOW_MS)


async def test_a_creation_that_was_cut_off_begins_again(files: Files) -> None:
    files.directory.mkdir()
    files.file.with_name(files.file.name + ".new").write_bytes(b"half of it")
    db = files.database()
    assert (await db.open()).minted == "created"
    await db.stop()


async def test_a_closed_store_refuses_and_can_be_opened_again(files: Files) -> None:
    db = files.database()
    await db.open()
    await db.store.close()
    await db.store.close()
    for call in (db.store.log(), db.store.check(), db.store.fetch([1]), db.append(message())):
        with pytest.raises(StoreUnavailable):
            await call
    await db.store.open(now_ms=NOW_MS)
    with pytest.raises(StoreUnusable):
        await db.store.open(now_ms=NOW_MS)
    await db.append(message())
    await db.stop()


async def test_a_closed_store_refuses_a_sync(files):
    with pytest.raises(StoreUnavailable):
        await open_store(files.kind, files.directory).sync()
