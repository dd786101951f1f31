"""The page size of a SQLite store: its conversion, and the operations that must keep it."""

import asyncio
import os
import random
import shutil
import sqlite3
import subprocess
import sys
import threading
from contextlib import closing

import pytest

from storage import open_store
from storage.disk import page_size
from storage.disk.space import DiskSpace
from storage.maintenance.backup import back_up, restore
from storage.maintenance.repair import repair
from tests.storage.harness import NOW_MS, message
from tests.storage.maintenance.stores import Files, content, populate

pytestmark = pytest.mark.thorough

BOTH_WAYS = pytest.mark.parametrize(("old", "new"), [(4096, 1024), (1024, 4096)])

DIES_WHILE_COPYING_BACK = """
import os, sys
from pathlib import Path
from storage.disk import page_size

file = Path(sys.argv[1])

class Cancellation:
    def is_set(self):
        journal = Path(f"{file}-journal")
        if journal.exists() and journal.stat().st_size > file.stat().st_size * 0.8:
            os._exit(9)

page_size._STEP = 10
page_size._convert(file, int(sys.argv[2]), Cancellation())
"""


@pytest.fixture
def files(tmp_path):
    return Files(tmp_path, "sqlite")


def size_of(files):
    with closing(sqlite3.connect(files.database)) as connection:
        assert connection.execute("PRAGMA auto_vacuum").fetchone() == (2,)
        assert connection.execute("PRAGMA journal_mode").fetchone() == ("wal",)
        return connection.execute("PRAGMA page_size").fetchone()[0]


async def start_with(files, size):
    """Open and close the store with a page size. Returns why it got a new generation."""
    store = open_store("sqlite", files.data, page_size=size)
    opened = await store.open(now_ms=NOW_MS)
    await store.close()
    assert [one.name for one in files.data.glob("*converting*")] == []
    return opened.minted


async def filled(files, size, megabytes=0):
    """Create a store with every kind of data, and return its dump."""
    await start_with(files, size)
    await populate(files)
    db = files.store()
    await db.open()
    chance = random.Random(1)  # noqa: S311 - repeatable payloads
    await db.append_each(*(message(payload=chance.randbytes(1 << 20)) for _ in range(megabytes)))
    await db.stop()
    return await files.dump()


@pytest.mark.parametrize(("option", "size"), [(None, 4096), (1024, 1024), (4096, 4096)])
async def test_a_store_keeps_its_first_page_size_without_the_option(files, option, size):
    await start_with(files, option)
    assert size_of(files) == size
    await start_with(files, None)
    assert size_of(files) == size


def test_another_page_size_is_refused(tmp_path):
    with pytest.raises(ValueError, match="page_size is 1024 or 4096, not 1000"):
        open_store("sqlite", tmp_path, page_size=1000)


@pytest.mark.main_path
@BOTH_WAYS
async def test_a_conversion_keeps_the_content_and_the_generation(files, old, new):
    before = await filled(files, old)
    assert await start_with(files, new) == ""
    assert size_of(files) == new
    assert await files.dump() == before


async def test_a_conversion_does_not_hide_a_copied_store(files):
    await start_with(files, 4096)
    original = files.data.rename(files.path / "original")
    shutil.copytree(original, files.data)
    assert (await start_with(files, 1024)).startswith("copied")
    assert size_of(files) == 1024


@pytest.mark.campaign
@BOTH_WAYS
async def test_after_a_kill_the_store_opens_unconverted_and_is_converted_later(
    files, old, new, caplog
):
    before = await filled(files, old, megabytes=4)
    intact = files.database.read_bytes()
    command = [sys.executable, "-c", DIES_WHILE_COPYING_BACK, files.database, str(new)]
    assert (await asyncio.to_thread(subprocess.run, command, timeout=60)).returncode == 9
    assert files.database.read_bytes()[4096:] != intact[4096:]  # the kill has hit the critical step
    assert (await start_with(files, new), size_of(files)) == ("", old)
    assert "the last conversion was interrupted" in caplog.text
    assert (await start_with(files, new), size_of(files)) == ("", new)
    assert await files.dump() == before


async def test_a_cancelled_start_interrupts_the_conversion(files, monkeypatch):
    before = await filled(files, 4096)
    began, rewrite = threading.Event(), page_size._rewrite

    def slow(database, copy, page_bytes, is_cancelled):
        began.set()
        assert is_cancelled.wait(30)
        rewrite(database, copy, page_bytes, is_cancelled)

    with monkeypatch.context() as patch:
        patch.setattr(page_size, "_rewrite", slow)
        patch.setattr(page_size, "_STEP", 10)
        starting = asyncio.create_task(start_with(files, 1024))
        assert await asyncio.to_thread(began.wait, 30)
        starting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await starting
    assert (await start_with(files, 1024), size_of(files)) == ("", 4096)
    assert await files.dump() == before


async def test_without_enough_space_the_store_opens_unconverted(files, monkeypatch, caplog):
    await filled(files, 4096, megabytes=1)
    monkeypatch.setattr(DiskSpace, "of", lambda _: DiskSpace(1 << 30, 42 << 20))
    assert (await start_with(files, 1024), size_of(files)) == ("", 4096)
    assert "MiB more free disk space" in caplog.text


@pytest.mark.linux("it limits the size of files")
@pytest.mark.parametrize("full_file", ["copy", "journal"])
async def test_a_disk_that_fills_during_the_conversion_loses_nothing(files, full_file, caplog):
    import resource  # noqa: PLC0415 - not on Windows

    before = await filled(files, 1024, megabytes=4)
    size = files.database.stat().st_size
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    connect = page_size._connect

    def fill_the_disk(file):
        if (file == files.database) == (full_file == "copy"):  # the copy is opened when it is whole
            resource.setrlimit(resource.RLIMIT_FSIZE, (size * 3 // 4, limits[1]))
        return connect(file)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(page_size, "_connect", fill_the_disk)
        try:
            await page_size.convert(files.database, 4096)
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert "the store keeps its page size" in caplog.text
    assert (await start_with(files, None), size_of(files)) == ("", 1024)
    assert await files.dump() == before


async def test_a_database_that_another_program_has_open_is_not_converted(
    files, monkeypatch, caplog
):
    await start_with(files, 4096)
    monkeypatch.setattr(page_size, "_BUSY_S", 0.05)
    console = "import sqlite3, sys; db = sqlite3.connect(sys.argv[1]); "
    console += "print(db.execute('PRAGMA page_count').fetchall(), flush=True); input()"
    pipe = subprocess.PIPE
    command = (sys.executable, "-c", console, files.database)
    other = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe)
    try:
        await other.stdout.readline()
        assert (await start_with(files, 1024), size_of(files)) == ("", 4096)
    finally:
        await other.communicate(b"\n")
    assert "database is locked" in caplog.text


async def test_a_damaged_database_is_not_converted(files, caplog):
    await filled(files, 4096)
    with files.database.open("r+b") as file:  # a page that belongs to nothing
        pages = file.seek(0, os.SEEK_END) // 4096
        file.write(bytes(4096))
        file.seek(28)
        file.write((pages + 1).to_bytes(4, "big"))
    assert (await start_with(files, 1024), size_of(files)) == ("", 4096)
    assert "the database is damaged" in caplog.text


async def test_backup_and_restore_keep_the_page_size(files):
    before = await filled(files, 1024)
    back_up(files.data, files.path / "backup", now_ms=NOW_MS)
    shutil.rmtree(files.data)
    restore(files.path / "backup", files.data, keep_in=None)
    assert content(await files.dump()) == content(before)
    assert size_of(files) == 1024


async def test_a_repair_keeps_the_page_size(files):
    await filled(files, 1024)
    files.flip_block(1, -1)
    _, repaired, _ = repair(files.data, keep_in=files.path / "damaged")
    assert repaired is not None
    assert size_of(files) == 1024
