"""A store whose lock file was deleted leaves the directory to the next store."""

import json
import shutil
import subprocess
import sys
from functools import partial

import pytest

from storage import open_store
from storage.api import PutState
from storage.api.errors import StoreUnavailable
from storage.disk.witness import WitnessFile
from tests.storage.engine.raw import Files
from tests.storage.harness import message

pytestmark = [pytest.mark.each_store, pytest.mark.thorough]

SECOND_STORE = """
import asyncio, sys
from pathlib import Path
from storage.disk.witness import WitnessFile
from tests.storage.engine.raw import Files
from tests.storage.harness import message

async def main():
    db = Files(sys.argv[1], Path(sys.argv[2])).database()
    db.store.witness = WitnessFile(Path(sys.argv[3]), db.store.directory)
    await db.open()
    await db.append(message(payload=b"second"))
    await db.stop()

asyncio.run(main())
"""


async def in_use(files, witness=None):
    """Return an open store with a message, and with an online consumer in its journal."""
    db = files.database()
    db.store.witness = witness
    await db.open()
    await db.subscriber(b"device", b"#")
    await db.append(message(payload=b"first"))
    return db


async def payloads(db):
    return [entry.payload for entry, _ in (await db.read()).entries]


def run_second_store(files, witness_file):
    """Use another process, because LMDB must not be opened twice in one process."""
    command = [sys.executable, "-c", SECOND_STORE, files.kind, files.directory, witness_file]
    subprocess.run(command, check=True)


async def test_a_close_keeps_what_a_second_store_has_written(files, tmp_path, caplog):
    witness_file = tmp_path / "witness.json"
    db = await in_use(files, WitnessFile(witness_file, files.directory))
    (files.directory / "lock").unlink()
    run_second_store(files, witness_file)

    def evidence():
        markers = list(files.directory.glob("*.marker-*"))
        return files.sidecar.read_text(), markers, witness_file.read_text()

    before = evidence()
    await db.store.close()
    assert evidence() == before
    assert "stops without writing to the database" in caplog.text
    assert (await db.reopen()).minted == ""
    assert await payloads(db) == [b"first", b"second"]
    await db.stop()


async def test_the_very_next_commit_is_refused(files, tmp_path):
    """A second broker starts in less than the second that passes between checks of other files."""
    db = await in_use(files)
    (files.directory / "lock").unlink()
    run_second_store(files, tmp_path / "witness.json")
    with pytest.raises(StoreUnavailable, match="lock was deleted or replaced"):
        await db.write(PutState(b"key", b"value"))
    assert (await db.reopen()).minted == ""
    assert await payloads(db) == [b"first", b"second"]
    await db.stop()


async def test_a_moved_directory_is_to_be_put_back(files, tmp_path):
    """A restart, which is the advice for a missing lock, would begin with an empty store."""
    db = await in_use(files)
    moved = files.directory.rename(tmp_path / "moved")
    with pytest.raises(StoreUnavailable, match=f"{files.file.name} was deleted.*: put it back"):
        await db.write(PutState(b"key", b"value"))
    moved.rename(files.directory)
    await db.append(message(payload=b"second"))
    assert (await db.reopen()).minted == ""
    assert await payloads(db) == [b"first", b"second"]
    await db.stop()


async def test_without_a_second_store_the_sessions_resume_as_after_a_kill(files):
    db = await in_use(files)
    (files.directory / "lock").unlink()
    assert (await db.reopen()).minted == ""
    assert (await db.snapshot(b"device")).subscriptions
    assert await payloads(db) == [b"first"]
    await db.stop()


async def test_without_a_second_store_the_witness_gets_the_last_commit(files, tmp_path):
    witness_file = tmp_path / "witness.json"
    db = await in_use(files, WitnessFile(witness_file, files.directory))
    (files.directory / "lock").unlink()
    await db.stop()
    assert json.loads(witness_file.read_text())["head"] == 1


async def test_without_a_second_store_a_copy_over_the_directory_is_still_noticed(files, tmp_path):
    files.start = partial(open_store, files.kind, files.directory, durability="fsync")
    db = await in_use(files)
    shutil.copytree(files.directory, tmp_path / "copy")
    await db.append(message(payload=b"second"))
    (files.directory / "lock").unlink()
    await db.store.close()
    shutil.copytree(tmp_path / "copy", files.directory, dirs_exist_ok=True)
    assert "restored from a copy" in (await db.reopen()).minted
    await db.stop()


async def test_a_close_rescues_the_commits_of_a_deleted_log(tmp_path):
    files = Files("sqlite", tmp_path / "data")
    db = await in_use(files)
    (files.directory / "history.sqlite-wal").unlink()
    await db.store.close()
    assert '"head": 1' in files.sidecar.read_text()
    assert (await db.reopen()).minted == ""
    assert await payloads(db) == [b"first"]
    await db.stop()
