"""When opening a database starts a new generation.

The store compares the database with its sidecar file. ``minted`` is the reason for a new
generation, or "" if the generation is kept. ``boot`` counts how often the database was opened.
"""

import json
import shutil
from dataclasses import replace
from errno import ENOSPC
from pathlib import Path

import pytest

from storage.api.errors import StoreFull
from storage.api.generations import is_later_generation
from storage.disk import identity
from storage.disk.identity import Sidecar, changed
from storage.rows.meta import read_identity
from tests.storage.engine.raw import Files
from tests.storage.harness import NOW_MS, message

pytestmark = pytest.mark.each_store

SIDECAR = Sidecar("d" * 32, "a" * 32, 7, 100, "machine", "/data/history.mdb", 42)


@pytest.mark.parametrize(
    ("sidecar", "finding"),
    [
        (SIDECAR, ""),
        (replace(SIDECAR, head=99), ""),
        (replace(SIDECAR, boot=6), ""),  # a crash between the commit and the sidecar
        (replace(SIDECAR, machine=""), ""),
        (None, "the identity file is missing"),
        (replace(SIDECAR, db_id="e" * 32), "replaced"),
        (replace(SIDECAR, generation="b" * 32), "replaced"),
        (replace(SIDECAR, boot=8), "restored from a backup: boot 7, the identity file says 8"),
        (replace(SIDECAR, boot=5), "outdated identity file"),
        (
            replace(SIDECAR, head=101),
            "restored from a backup: head 100, the identity file says 101",
        ),
        (replace(SIDECAR, inode=43), "copied"),
        (replace(SIDECAR, machine="another"), "copied"),
        (replace(SIDECAR, path="/elsewhere/history.mdb"), ""),
    ],
)
def test_each_sidecar_mismatch_gives_its_reason_for_a_new_generation(
    sidecar: Sidecar | None, finding: str
) -> None:
    found = changed(sidecar, SIDECAR)
    assert found.startswith(finding)
    assert bool(found) == bool(finding)


async def test_a_new_database_keeps_its_generation_when_reopened(files: Files) -> None:
    db = files.database()
    assert (await db.open()).minted == "created"
    opened = await db.reopen()
    assert (opened.minted, opened.log.boot) == ("", 2)
    await db.stop()


async def test_without_its_sidecar_a_database_gets_a_new_generation_once(files: Files) -> None:
    db = files.database()
    first = (await db.open()).log
    await db.store.close()
    files.sidecar.unlink()
    opened = await db.reopen()
    assert opened.minted == "the identity file is missing"
    assert opened.log.db_id == first.db_id
    assert opened.log.generation != first.generation
    assert (await db.reopen()).minted == ""
    await db.stop()


@pytest.mark.parametrize("text", ["", "{", "[]", '{"boot": 1}', "\x00" * 100])
async def test_a_damaged_sidecar_starts_a_new_generation(files: Files, text: str) -> None:
    db = files.database()
    await db.open()
    await db.store.close()
    files.sidecar.write_text(text)
    assert (await db.reopen()).minted == "the identity file is damaged"
    await db.stop()


async def test_an_older_file_put_back_in_place_is_a_restore(files: Files) -> None:
    db = files.database()
    await db.open()
    await db.append(message())
    await db.store.close()
    backup = files.file.with_suffix(".backup")
    shutil.copyfile(files.file, backup)
    await db.reopen()
    await db.store.close()
    with files.file.open("r+b") as file:  # the same inode
        file.truncate(0)
        file.write(backup.read_bytes())
    assert (await db.reopen()).minted == "restored from a backup: boot 1, the identity file says 2"
    await db.stop()


async def test_a_restored_backup_of_the_same_run_is_detected_by_its_head(files: Files) -> None:
    db = files.database()
    await db.open()
    await db.append(message())
    await db.store.close()
    backup = files.file.read_bytes()
    sidecar = json.loads(files.sidecar.read_text())
    sidecar["head"] = 2  # as it was when the disk died, some appends later
    with files.file.open("r+b") as file:
        file.write(backup)
    files.sidecar.write_text(json.dumps(sidecar))
    assert (await db.reopen()).minted == "restored from a backup: head 1, the identity file says 2"
    await db.stop()


async def test_the_head_in_the_sidecar_follows_while_the_store_is_open(files: Files) -> None:
    db = files.database()
    await db.open()
    await db.append(message(), stored_ms=NOW_MS + 1)
    assert json.loads(files.sidecar.read_text())["head"] == 0
    await db.append(message(), stored_ms=NOW_MS + identity.SIDECAR_UPDATE_MS)
    assert json.loads(files.sidecar.read_text())["head"] == 2
    await db.append(message(), stored_ms=NOW_MS + identity.SIDECAR_UPDATE_MS)
    await db.store.close()
    assert json.loads(files.sidecar.read_text())["head"] == 3


async def test_a_copy_of_the_directory_is_another_generation(files: Files) -> None:
    db = files.database()
    first = (await db.open()).log
    await db.store.close()
    moved = files.directory.with_name("elsewhere")
    shutil.copytree(files.directory, moved)
    files.directory = moved
    opened = await db.reopen()
    assert opened.minted.startswith("copied")
    assert opened.log.db_id == first.db_id
    await db.stop()


@pytest.mark.parametrize("left_behind", ["nothing", "a copy", "another store"])
async def test_a_renamed_directory_keeps_its_generation(files: Files, left_behind: str) -> None:
    db = files.database()
    await db.open()
    await db.store.close()
    old = files.directory
    files.directory = old.rename(old.with_name("renamed"))
    if left_behind == "a copy":
        shutil.copytree(files.directory, old)
    if left_behind == "another store":
        other = Files(files.kind, old).database()
        await other.open()
        await other.reopen()
        await other.stop()
    assert (await db.reopen()).minted == ""
    await db.stop()


async def test_an_older_snapshot_at_another_path_is_another_generation(files: Files) -> None:
    """The snapshot has the inode that its sidecar records, as with LVM, ZFS or Btrfs."""
    db = files.database()
    await db.open()
    await db.store.close()
    original = files.directory
    snapshot = original.rename(original.with_name("snapshot"))
    shutil.copytree(snapshot, original)
    await db.reopen()
    await db.store.close()
    files.directory = snapshot
    assert (await db.reopen()).minted.startswith("copied: the original")
    await db.stop()


@pytest.mark.parametrize("boot", [0, 1])
async def test_a_crash_in_the_first_opening_does_not_look_like_a_restore(
    files: Files, monkeypatch: pytest.MonkeyPatch, boot: int
) -> None:
    write = Sidecar.write

    def write_unless_of_boot(self: Sidecar, path: Path) -> None:
        if self.boot == boot:
            raise OSError(ENOSPC, "died", str(path))
        write(self, path)

    db = files.database()
    with monkeypatch.context() as patch:
        patch.setattr(Sidecar, "write", write_unless_of_boot)
        with pytest.raises(StoreFull):
            await db.backend.start().open(now_ms=NOW_MS)
    opened = await db.open()
    assert opened.minted == ("" if boot else "created")
    assert not is_later_generation(opened.log.generation)
    await db.stop()


async def test_crashes_between_the_boot_commit_and_the_sidecar_keep_the_generation(
    files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    db = files.database()
    generation = (await db.open()).log.generation
    await db.store.close()
    write = Sidecar.write

    def write_unless_new(self: Sidecar, path: Path) -> None:
        """Fail to write the sidecar for the boot that was just committed."""
        if self.boot == boot + 1:
            raise OSError(ENOSPC, "died", str(path))
        write(self, path)

    for boot in (1, 2, 3):
        with monkeypatch.context() as patch:
            patch.setattr(Sidecar, "write", write_unless_new)
            with pytest.raises(StoreFull):
                await db.backend.start().open(now_ms=NOW_MS)
        assert files.alter(read_identity).boot == boot + 1
    opened = await db.reopen()
    assert (opened.minted, opened.log.generation, opened.log.boot) == ("", generation, 5)
    await db.stop()
