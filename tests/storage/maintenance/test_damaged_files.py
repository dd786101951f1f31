"""What `check`, a repair and `backup` do and say if a page outside the history is damaged."""

import json
import sqlite3
from contextlib import closing

import pytest

from storage.api import Retain
from storage.api.errors import StoreUnavailable
from storage.disk.sqlite import SqliteDatabase
from storage.encryption.keys import add_key, read_keys
from storage.rows import meta
from storage.rows.kv import Space
from tests.storage.harness import message
from tests.storage.maintenance.stores import populate
from tests.support.processes import run

pytestmark = pytest.mark.thorough
only_sqlite = pytest.mark.parametrize("kind", ["sqlite"])

PAGE = 4096


def command(files, *words):
    return run(*map(str, words), "--data", str(files.data))


def encrypt(files):
    """Give a new store a key, and return the options that name the key."""
    add_key(files.path / "keys", "first")
    files.keyring = read_keys(file=files.path / "keys")
    return "--key-file", files.path / "keys"


def overwrite_page(files, index, filler=b"\0"):
    with files.database.open("r+b") as file:
        file.seek(index * PAGE)
        file.write(filler * PAGE)


def cut_last_page(files):
    files.database.write_bytes(files.database.read_bytes()[:-PAGE])


def zero_the_counters(files):
    row = files.read(lambda txn: txn.get(Space.META, b"ends"))
    while (at := files.database.read_bytes().find(row)) >= 0:
        overwrite_page(files, at // PAGE)


async def add_fleet(files):
    """Store 300 sessions and a command. The file ends with a large retained message."""
    store = files.store()
    await store.open()
    for number in range(300):
        await store.subscriber(b"device-%d" % number, b"commands/%d" % number)
    await store.append(message(b"commands/7", b"open"))
    await store.stop()
    await store.open()
    await store.do(Retain(message(b"firmware", bytes(200_000))))
    before = await store.dump()
    await store.stop()
    return before


@only_sqlite
async def test_a_damaged_list_of_free_pages_is_found_and_repaired(files):
    before = await populate(files)
    files.write(lambda txn: txn.put(Space.RETAINED, b"large", bytes(50_000)))
    files.write(lambda txn: txn.delete(Space.RETAINED, b"large"))
    assert command(files, "check").code == 0
    overwrite_page(files, int.from_bytes(files.database.read_bytes()[32:36]) - 1, b"\xa5")
    assert command(files, "check").code == 1
    backup = command(files, "backup", files.path / "backup")
    assert backup.code == 1
    assert "the copy is damaged" in backup.out
    assert "damaged session or backlog: 0" in command(files, "check", "--repair").out
    assert await files.dump() == before
    files.write(lambda txn: txn.put(Space.RETAINED, b"large", bytes(50_000)))


@only_sqlite
async def test_a_lock_is_no_damaged_page(files):
    await files.opened()
    with (
        closing(sqlite3.connect(files.database)) as other,
        closing(SqliteDatabase(sqlite3.connect(files.database, timeout=0), files.data)) as database,
    ):
        other.executescript("PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE")
        with pytest.raises(StoreUnavailable, match="locked"):
            database.has_damaged_page()


async def test_a_backup_says_that_it_had_no_keys_for_its_check(files):
    keys = encrypt(files)
    await populate(files)
    assert command(files, "backup", files.path / "one", *keys).out.endswith("is intact\n")
    without = command(files, "backup", files.path / "other")
    assert without.code == 0
    assert "without its keys" in without.out


@pytest.mark.each_store
@pytest.mark.parametrize(
    ("kind", "damage"),
    [("sqlite", cut_last_page), ("sqlite", zero_the_counters), ("lmdb", zero_the_counters)],
)
async def test_one_lost_page_does_not_empty_the_store(files, damage):
    before = await add_fleet(files)
    damage(files)
    found = json.loads(command(files, "check", "--repair", "--json").out)
    assert not found["repaired"]["has_unknown_resets"]
    after = await files.dump()
    assert (after.consumers, after.history) == (before.consumers, before.history)


@only_sqlite
async def test_a_truncated_encrypted_store_is_repaired_only_with_its_keys(files):
    keys = encrypt(files)
    before = await add_fleet(files)
    cut_last_page(files)
    assert "give its keys" in command(files, "check", "--repair").err
    assert command(files, "check", "--repair", *keys).code == 0
    assert (await files.dump()).history == before.history


async def test_a_store_that_has_lost_its_key_rows_reports_the_lost_messages(files):
    keys = encrypt(files)
    await add_fleet(files)
    zero_the_counters(files)
    assert command(files, "check", "--repair", *keys).code == 0
    assert (await files.dump()).consumers[b"device-7"].loss is not None


@only_sqlite
async def test_a_truncated_store_of_another_format_is_not_replaced(files, monkeypatch):
    await add_fleet(files)
    with monkeypatch.context() as patch:
        patch.setattr(meta, "FORMAT", 99)
        files.write(meta.write_format)
    cut_last_page(files)
    content = files.database.read_bytes()
    assert "format 99" in command(files, "check", "--repair").err
    assert files.database.read_bytes() == content


async def test_a_repair_of_an_unreadable_file_prints_no_count(files):
    await populate(files)
    overwrite_page(files, 0)
    found = json.loads(command(files, "check", "--json").out)
    assert (found["sessions"], found["unseen"], found["figures"]) == (None, None, None)
    said = command(files, "check", "--repair").out
    assert "damaged session or backlog: unknown" in said
    assert "restoring a backup" in said
    assert "Session Present 1" not in said
    report = json.loads(next(files.data.glob("damaged-*/repair.json")).read_text())
    assert (report["has_unknown_resets"], report["lost_entries"]) == (True, None)
