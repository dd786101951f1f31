"""A database stays marked as in use after its own process has copied the data directory."""

import asyncio
import errno
import fcntl
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from storage.system import lasting_locks
from tests.storage.engine.raw import Files
from tests.storage.harness import message

pytestmark = [pytest.mark.each_store, pytest.mark.linux("locks of an open file description")]

SUFFIXES = {"sqlite": ("", "-shm"), "lmdb": ("-lock",)}

PRINT_LOCKS = """
import fcntl, os, struct, sys
for name in sys.argv[1:]:
    length = 1 if name.endswith("-lock") else 0  # LMDB also locks a byte for each reader's pid
    question = struct.pack("hhqqi0q", fcntl.F_WRLCK, 0, 0, length, 0)
    answer = fcntl.fcntl(os.open(name, os.O_RDONLY), fcntl.F_GETLK, question)
    kind, _, start, length, _ = struct.unpack("hhqqi0q", answer)
    print("none" if kind == fcntl.F_UNLCK else f"{kind}:{start}+{length}")
"""


def locks_seen_by_another_process(files):
    names = [f"{files.file}{suffix}" for suffix in SUFFIXES[files.kind]]
    command = [sys.executable, "-c", PRINT_LOCKS, *names]
    return subprocess.check_output(command, text=True).split()


def open_descriptors(files):
    targets = (path.resolve() for path in Path("/proc/self/fd").iterdir())
    return [target for target in targets if target.parent == files.directory.resolve()]


def refuse_lasting_locks(patch):
    """Behave like a file system that has only POSIX locks."""
    real = fcntl.fcntl

    def refusing(fd, command, *arguments):
        if command == lasting_locks._F_OFD_SETLK:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        return real(fd, command, *arguments)

    patch.setattr(fcntl, "fcntl", refusing)


async def test_the_locks_after_a_copy_are_those_that_the_database_itself_takes(files, tmp_path):
    db = files.database()
    with pytest.MonkeyPatch.context() as patch:
        refuse_lasting_locks(patch)
        await db.open()
        own_locks = locks_seen_by_another_process(files)
        assert "none" not in own_locks
        shutil.copytree(files.directory, tmp_path / "first")
        assert set(locks_seen_by_another_process(files)) == {"none"}
    await db.reopen()
    shutil.copytree(files.directory, tmp_path / "second")
    assert locks_seen_by_another_process(files) == own_locks
    await db.stop()


@pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning")
async def test_a_forked_child_does_not_release_the_locks_of_its_parent(files, tmp_path):
    db = files.database()
    await db.open()
    shutil.copytree(files.directory, tmp_path / "copy")  # only the lasting locks remain
    child = os.fork()
    if not child:
        os._exit(0)
    assert await asyncio.to_thread(os.waitpid, child, 0) == (child, 0)
    assert "none" not in locks_seen_by_another_process(files)
    await db.stop()


@pytest.mark.parametrize("has_lasting_locks", [True, False])
async def test_a_close_leaves_no_descriptor_and_no_write_ahead_log(
    files, monkeypatch, has_lasting_locks
):
    if not has_lasting_locks:
        refuse_lasting_locks(monkeypatch)
    db = files.database()
    await db.open()
    await db.append(message())
    assert open_descriptors(files)
    await db.stop()
    assert open_descriptors(files) == []
    assert list(files.directory.glob("*-wal")) == []


async def test_the_locks_need_no_constant_from_an_old_python_build(files, tmp_path, monkeypatch):
    monkeypatch.delattr(fcntl, "F_OFD_SETLK", raising=False)
    db = files.database()
    await db.open()
    shutil.copytree(files.directory, tmp_path / "copy")
    assert "none" not in locks_seen_by_another_process(files)
    await db.stop()


async def test_a_store_with_a_new_page_size_has_the_locks(tmp_path):
    files = Files("sqlite", tmp_path / "data")
    db = files.database()
    await db.open()
    await db.store.close()
    db.store.page_bytes = 1024
    await db.open()
    shutil.copytree(files.directory, tmp_path / "copy")
    assert "none" not in locks_seen_by_another_process(files)
    await db.stop()
    assert files.file.read_bytes()[16:18] == (1024).to_bytes(2, "big")


async def test_a_replica_has_the_locks(files, tmp_path):
    store = files.start()
    await store.open_replica()
    shutil.copytree(files.directory, tmp_path / "copy")
    assert "none" not in locks_seen_by_another_process(files)
    await store.close()
