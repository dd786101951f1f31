"""A data directory that is restored whole gets a new generation, and no other directory does.

In such a restore, all files are equally old, so their contents cannot reveal the restore. The store
therefore keeps a marker file, whose name records the boot count, the head and inode details.
"""

import os
import shutil
import subprocess
from errno import ENOSPC
from unittest import mock

import pytest

from storage import open_store
from storage.api.errors import StoreLocked, StoreUnusable
from storage.api.generations import is_later_generation
from storage.disk import identity, marker
from storage.maintenance.generation import start_new_generation
from storage.maintenance.inspect import inspect
from storage.rows.meta import Applied
from storage.system.platform import native
from tests.storage.harness import message

pytestmark = pytest.mark.each_store


@pytest.fixture
async def db(files):
    """A closed store with one message."""
    db = files.database()
    await db.open()
    await db.append(message())
    await db.store.close()
    yield db
    await db.store.close()


@pytest.fixture
def saved(tmp_path_factory):
    return tmp_path_factory.mktemp("saved") / "data"


def shell(command, *paths):
    subprocess.run(["sh", "-c", command, *paths], check=True)


def markers(files):
    return list(files.directory.glob("*.marker-*"))


@pytest.mark.on_disk
@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize("restore", ['cp -a "$0/." "$1"', 'tar cf - -C "$0" . | tar xf - -C "$1"'])
async def test_each_restore_of_a_copy_is_noticed_once(db, files, saved, restore, is_deleted):
    if is_deleted and not native.inode_generation(files.file):
        pytest.skip("this file system has no inode generations")
    shutil.copytree(files.directory, saved)
    for _ in range(2):
        assert (await db.reopen()).minted == ""
        await db.store.close()
        if is_deleted:
            shutil.rmtree(files.directory)
            files.directory.mkdir()
        shell(restore, saved, files.directory)
        assert inspect(files.directory).mints.startswith(("restored", "copied"))
        assert (await db.reopen()).minted.startswith(("restored", "copied"))
        assert len(markers(files)) == 1


async def test_a_copy_from_the_same_run_is_noticed_by_its_head(db, files, saved):
    files.start = lambda: open_store(files.kind, files.directory, durability="fsync")
    await db.reopen()
    shell('cp -a "$0" "$1"', files.directory, saved)
    await db.append(message())
    await db.store.close()
    shutil.copytree(saved, files.directory, dirs_exist_ok=True)
    assert (await db.reopen()).minted.startswith("restored from a copy: boot 2 and head 1,")


@pytest.mark.linux("uses extended attributes")
@pytest.mark.parametrize("is_restored", [False, True])
async def test_a_copy_from_a_run_that_crashed_is_noticed(
    db, files, saved, monkeypatch, is_restored
):
    try:
        os.setxattr(files.directory, "user.test", b"")
    except OSError:
        pytest.skip("this file system has no extended attributes")
    monkeypatch.setattr(identity, "SIDECAR_UPDATE_MS", 0)
    files.start = lambda: open_store(files.kind, files.directory, durability="fsync")
    await db.reopen()
    await db.append(message())
    shell('cp -a "$0" "$1"', files.directory, saved)
    await db.append(message())
    with mock.patch.object(marker.Markers, "write"):  # a crash writes no last marker
        await db.store.close()
    if is_restored:
        shell('cp -a "$0/." "$1"', saved, files.directory)
    assert bool((await db.reopen()).minted) == is_restored
    assert (await db.reopen()).minted == ""


@pytest.mark.parametrize(
    ("before", "after", "is_copy"), [(5, 6, True), (5, 5, False), (0, 6, False), (5, 0, False)]
)
async def test_only_two_known_inode_generations_are_compared(db, before, after, is_copy):
    for generation in before, after:
        with mock.patch.object(native, "inode_generation", return_value=generation):
            opened = await db.reopen()
    assert bool(opened.minted) == is_copy


async def test_new_metadata_and_a_copy_of_the_same_state_are_no_restore(db, files, saved):
    files.directory.rename(saved)
    saved.rename(files.directory)
    shutil.copytree(files.directory, saved)
    shutil.copytree(saved, files.directory, dirs_exist_ok=True)
    for path in files.directory.iterdir():
        os.chown(path, os.getuid(), os.getgid())
        os.utime(path, (1, 1))
        (saved / f"link to {path.name}").hardlink_to(path)
    assert (await db.reopen()).minted == ""


async def test_a_missing_older_or_foreign_marker_is_no_restore(db, files):
    (older,) = markers(files)
    with mock.patch.object(marker, "open_own", side_effect=OSError(ENOSPC, "full")):
        await db.reopen()
        await db.store.close()
    assert not markers(files)
    assert (await db.reopen()).minted == ""
    await db.store.close()
    older.touch()
    files.file.with_name(f"{files.file.name}.marker-99-99-1-1.bak").touch()
    assert (await db.reopen()).minted == ""


async def test_a_generation_that_is_started_by_hand_keeps_the_messages(db, files):
    generation = start_new_generation(files.directory)
    assert is_later_generation(generation)
    opened = await db.reopen()
    assert (opened.log.generation, opened.log.messages) == (generation, 1)
    with pytest.raises(StoreLocked):
        start_new_generation(files.directory)


async def test_a_replica_gets_no_generation_by_hand(db, files):
    files.alter(Applied(7).write)
    with pytest.raises(StoreUnusable, match="belongs to a cluster"):
        start_new_generation(files.directory)
    files.alter(Applied().write)
    assert not is_later_generation((await db.reopen()).log.generation)
