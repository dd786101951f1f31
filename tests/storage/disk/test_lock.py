"""The data directory is locked against a second store, and its files are private."""

import fcntl
import os
import subprocess
import sys
from pathlib import Path

import pytest

from storage.api.errors import StoreLocked
from storage.disk.lock import DirectoryLock
from tests.storage.engine.raw import Files
from tests.storage.harness import NOW_MS

pytestmark = pytest.mark.each_store

HOLD = """
import asyncio, sys
from pathlib import Path
from storage import open_store

async def main():
    store = open_store(sys.argv[1], Path(sys.argv[2]))
    await store.open(now_ms=1)
    print("open", flush=True)
    sys.stdin.readline()

asyncio.run(main())
"""


@pytest.mark.thorough
async def test_the_lock_error_names_the_pid_of_the_holder(files: Files) -> None:
    with subprocess.Popen(  # noqa: ASYNC220 - nothing else runs in this loop
        [sys.executable, "-c", HOLD, files.kind, str(files.directory)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"open\n"
        db = files.database()
        with pytest.raises(StoreLocked) as refused:
            await db.open()
        assert refused.value.pid == holder.pid
        assert str(holder.pid) in str(refused.value)
        holder.kill()
    opened = await db.open()
    assert (opened.minted, opened.log.boot) == ("", 2)
    await db.stop()


async def test_a_second_store_in_this_process_is_refused_and_the_first_keeps_working(
    files: Files,
) -> None:
    db = files.database()
    await db.open()
    with pytest.raises(StoreLocked) as refused:
        await files.start().open(now_ms=NOW_MS)
    assert refused.value.pid == os.getpid()
    await db.acquire()
    await db.stop()


@pytest.mark.parametrize(
    ("directory", "file"), [(0o755, 0o600), (0o777, 0o600), (0o750, 0o640), (0o770, 0o660)]
)
async def test_files_in_an_existing_directory_are_closed_to_other_users(
    files: Files, directory: int, file: int
) -> None:
    files.directory.mkdir()
    files.directory.chmod(directory)
    before = os.umask(0)
    try:
        for _ in range(2):  # the second round finds files that everybody may open
            db = files.database()
            await db.open()
            modes = {path.name: path.stat().st_mode & 0o777 for path in files.directory.iterdir()}
            assert modes == dict.fromkeys(modes, file)
            assert modes.keys() > {"lock", files.file.name, files.sidecar.name}
            await db.store.close()
            for path in files.directory.iterdir():
                path.chmod(0o666)
    finally:
        os.umask(before)


def test_the_lock_error_does_not_name_a_stale_pid(tmp_path: Path) -> None:
    dead = subprocess.Popen(["true"])
    dead.wait()
    with (tmp_path / "lock").open("w") as stranger:
        stranger.write(f"{dead.pid}\n")
        stranger.flush()
        fcntl.flock(stranger, fcntl.LOCK_EX)
        with pytest.raises(StoreLocked, match="a process that did not leave its pid") as refused:
            DirectoryLock(tmp_path).acquire()
    assert refused.value.pid == 0


async def test_a_store_that_could_not_be_opened_leaves_no_lock(files: Files) -> None:
    files.directory.mkdir()
    files.file.write_bytes(b"")
    for _ in range(2):
        with pytest.raises(Exception, match="empty"):
            await files.start().open(now_ms=NOW_MS)
    DirectoryLock(files.directory).acquire()


def test_an_empty_lock_file_is_reported_with_pid_zero(tmp_path: Path) -> None:
    first = DirectoryLock(tmp_path)
    first.acquire()
    (tmp_path / "lock").write_text("")
    with pytest.raises(StoreLocked) as refused:
        DirectoryLock(tmp_path).acquire()
    assert refused.value.pid == 0
    first.release()
    first.release()
    DirectoryLock(tmp_path).acquire()
