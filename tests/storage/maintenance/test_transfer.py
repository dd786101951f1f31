"""Backup, restore and migration of a closed store: what they preserve, and what they refuse.

``populate`` fills a store with every kind of data, and returns its dump.
"""

import hashlib
import json
import os
import shutil
import sqlite3
import stat
from dataclasses import asdict
from pathlib import Path

import pytest

from storage.api.errors import (
    StoreCorrupt,
    StoreError,
    StoreLocked,
    StoreOfOtherVersion,
    StoreUnusable,
)
from storage.disk.identity import Sidecar
from storage.maintenance.backup import MANIFEST, Manifest, back_up, restore
from storage.maintenance.files import kind_in
from storage.maintenance.inspect import inspect
from storage.maintenance.migrate import migrate
from storage.maintenance.repair import repair
from storage.rows.meta import FORMAT
from tests.storage.harness import message, scratch
from tests.storage.maintenance.stores import ENTRIES, Files, content, populate

pytestmark = pytest.mark.thorough


class Died(Exception):
    """A simulated crash at a step of an operation."""


def dies_at(step: str) -> object:
    def tell(now: str) -> None:
        if now == step:
            raise Died(step)

    return tell


def tree(directory: Path) -> dict[str, bytes]:
    """Return the contents of all files in a directory, except the lock files."""
    return {
        str(path.relative_to(directory)): path.read_bytes()
        for path in sorted(directory.rglob("*"))
        if path.is_file() and path.name not in {"lock", "history.mdb-lock"}
    }


# --------------------------------------------------------------------------------- backup


async def test_a_long_check_reports_its_progress(files: Files, monkeypatch) -> None:
    monkeypatch.setattr("storage.engine.check.PROGRESS_BLOCKS", 1)
    await populate(files)
    steps: list[str] = []
    back_up(files.data, files.path / "backup", now_ms=5, step=steps.append)
    blocks, _ = inspect(files.data, step=steps.append).rows["history"]
    assert {f"checking the copy: {100 // blocks} %", f"checking: {100 // blocks} %"} <= set(steps)


@pytest.mark.main_path
async def test_a_backup_has_all_contents_and_a_manifest(files: Files) -> None:
    before = await populate(files)
    _, violations = back_up(files.data, files.path / "backup", now_ms=5)
    assert violations == []
    told = json.loads((files.path / "backup" / MANIFEST).read_text())
    assert (told["kind"], told["db_id"], told["generation"]) == (files.kind, *before.log[:2])
    assert (told["head"], told["floor"], told["made_ms"]) == (ENTRIES, 0, 5)
    assert told["violations"] == 0
    assert sorted(path.name for path in (files.path / "backup").iterdir()) == sorted(
        [files.database.name, MANIFEST]
    )
    assert content(await files.dump(data=files.path / "backup")) == content(before)


@pytest.mark.parametrize("step", ["copying", "checking the copy", "computing its SHA-256"])
async def test_a_backup_that_dies_leaves_nothing_under_its_name(files: Files, step: str) -> None:
    await populate(files)
    with pytest.raises(Died):
        back_up(files.data, files.path / "backup", now_ms=5, step=dies_at(step))  # type: ignore[arg-type]
    assert [path.name for path in files.path.iterdir()] == [files.kind]


@pytest.mark.main_path
async def test_a_backup_that_was_killed_can_be_made_again(files: Files) -> None:
    await populate(files)
    left = files.path / ".backup.incoming"
    left.mkdir()
    (left / files.database.name).write_bytes(b"half of it")
    back_up(files.data, files.path / "backup", now_ms=5)
    assert not left.exists()


async def test_a_backup_refuses_a_target_that_is_not_empty_and_a_source_without_a_store(
    files: Files,
) -> None:
    await populate(files)
    (files.path / "backup").mkdir()
    back_up(files.data, files.path / "backup", now_ms=5)
    kept = tree(files.path / "backup")
    with pytest.raises(StoreUnusable, match="not an empty directory"):
        back_up(files.data, files.path / "backup", now_ms=6)
    assert tree(files.path / "backup") == kept
    with pytest.raises(StoreUnusable, match="not an empty directory"):
        back_up(files.data, files.database, now_ms=6)
    with pytest.raises(StoreUnusable, match="no database"):
        back_up(files.path / "nothing", files.path / "other", now_ms=6)


async def test_a_backup_of_a_damaged_store_is_made_and_says_so(files: Files) -> None:
    await populate(files)
    files.flip_block(10, -1)
    manifest, violations = back_up(files.data, files.path / "backup", now_ms=5)
    assert violations == ["entry 10 is damaged"]
    assert manifest.violations == 1


async def test_migrate_and_repair_refuse_to_change_a_backup(files: Files) -> None:
    await populate(files)
    files.flip_block(10, -1)
    backup = files.path / "backup"
    back_up(files.data, backup, now_ms=5)
    kept = tree(backup)
    with pytest.raises(StoreUnusable, match="it is a backup"):
        migrate(backup, source=files.kind, target=files.other, keep_in=files.path / "kept")
    with pytest.raises(StoreUnusable, match="it is a backup"):
        repair(backup, keep_in=files.path / "kept")
    assert {name: held for name, held in tree(backup).items() if name in kept} == kept
    restore(backup, files.path / "again", keep_in=None)


# -------------------------------------------------------------------------------- restore


@pytest.mark.main_path
async def test_restore_puts_back_what_was_backed_up_in_a_new_generation(files: Files) -> None:
    before = await populate(files)
    back_up(files.data, files.path / "backup", now_ms=5)
    store = files.store()
    await store.open()
    await store.append(message(b"a/1", b"after the backup"))
    after_backup = await store.dump()
    await store.stop()

    _, kept = restore(files.path / "backup", files.data, keep_in=files.path / "kept")

    assert kept == files.path / "kept"
    minted = Sidecar.read(files.sidecar)
    now = await files.dump()
    assert content(now) == content(before)
    assert now.log[0] == before.log[0]
    assert now.log[1] not in {before.log[1], after_backup.log[1]}
    assert minted is not None
    assert now.log[1] == minted.generation  # minted by restore, not by the opening
    shutil.move(files.path / "kept", files.path / "moved")
    assert content(await files.dump(data=files.path / "moved")) == content(after_backup)


async def test_restore_starts_a_new_generation_even_with_an_old_or_missing_sidecar(
    files: Files,
) -> None:
    """The old sidecar matches the backup, so the new generation must be in the database itself."""
    before = await populate(files)
    back_up(files.data, files.path / "backup", now_ms=5)
    sidecar = files.sidecar.read_bytes()
    for keep_sidecar in (True, False):
        restore(files.path / "backup", files.data, keep_in=files.path / f"kept-{keep_sidecar}")
        files.sidecar.write_bytes(sidecar) if keep_sidecar else files.sidecar.unlink()
        assert (await files.opened()).log.generation != before.log[1]


async def test_restore_refuses_a_store_that_is_there_and_one_that_is_in_use(files: Files) -> None:
    await populate(files)
    back_up(files.data, files.path / "backup", now_ms=5)
    kept = tree(files.data)
    with pytest.raises(StoreUnusable, match="--force moves that database"):
        restore(files.path / "backup", files.data, keep_in=None)
    assert tree(files.data) == kept
    store = files.store()
    await store.open()
    with pytest.raises(StoreLocked):
        restore(files.path / "backup", files.data, keep_in=files.path / "kept")
    await store.stop()


async def test_restore_refuses_an_altered_or_incomplete_backup(files: Files) -> None:
    await populate(files)
    backup = files.path / "backup"
    back_up(files.data, backup, now_ms=5)
    kept = tree(files.data)
    copy = backup / files.database.name
    spoilt = bytearray(copy.read_bytes())
    spoilt[len(spoilt) // 2] ^= 1
    copy.write_bytes(spoilt)
    with pytest.raises(StoreCorrupt, match="SHA-256 differs"):
        restore(backup, files.data, keep_in=files.path / "kept")
    manifest = json.loads((backup / MANIFEST).read_text())
    (backup / MANIFEST).write_text(json.dumps(manifest | {"format": 99}))
    with pytest.raises(StoreOfOtherVersion):
        restore(backup, files.data, keep_in=files.path / "kept")
    (backup / MANIFEST).write_text("{")
    with pytest.raises(StoreUnusable, match="damaged"):
        restore(backup, files.data, keep_in=files.path / "kept")
    (backup / MANIFEST).unlink()
    with pytest.raises(StoreUnusable, match="not a backup"):
        restore(backup, files.data, keep_in=files.path / "kept")
    assert tree(files.data) == kept


@pytest.mark.parametrize("name", ["manifest.json", "the database"])
@pytest.mark.parametrize("what", ["fifo", "link", "device"])
async def test_restore_takes_regular_files_only(files: Files, name: str, what: str) -> None:
    await populate(files)
    backup = files.path / "backup"
    back_up(files.data, backup, now_ms=5)
    path = backup / (MANIFEST if name == MANIFEST else files.database.name)
    path.rename(files.path / "aside")
    if what == "fifo":
        os.mkfifo(path)
    else:
        path.symlink_to(files.path / "aside" if what == "link" else "/dev/zero")
    with pytest.raises((StoreError, OSError), match="not a regular file"):
        restore(backup, files.path / "new", keep_in=None)
    assert list((files.path / "new").glob("history.*")) == []


@pytest.mark.parametrize(
    "fields",
    [{"format": "1"}, {"kind": ["sqlite"]}, {"file": "../x"}, {"more": 1}],
)
async def test_restore_refuses_a_malformed_manifest(
    files: Files, fields: dict[str, object]
) -> None:
    await populate(files)
    backup = files.path / "backup"
    back_up(files.data, backup, now_ms=5)
    manifest = json.loads((backup / MANIFEST).read_text())
    for text in (json.dumps(manifest | fields), "[" * 50_000, "1", "null"):
        (backup / MANIFEST).write_text(text)
        with pytest.raises(StoreUnusable, match="the backup is damaged"):
            restore(backup, files.path / "new", keep_in=None)


STRANGE = {
    "a trigger": "CREATE TRIGGER t AFTER INSERT ON history BEGIN DELETE FROM meta; END",
    "a view": "CREATE VIEW v AS SELECT 1",
    "an index": "CREATE INDEX i ON history (v)",
    "a table": "CREATE TABLE further (x)",
    "another table": "ALTER TABLE will ADD COLUMN x ANY",
    "a view for a table": "DROP TABLE will; CREATE VIEW will AS WITH RECURSIVE r(k) AS"
    " (SELECT 1 UNION ALL SELECT k FROM r) SELECT k, k AS v FROM r",
}


@pytest.mark.parametrize("what", STRANGE)
async def test_a_schema_that_is_not_ours_is_refused_and_found_by_check(what: str) -> None:
    with scratch() as path:
        files = Files(path, "sqlite")
        before = await populate(files)
        connection = sqlite3.connect(files.database)
        connection.executescript(STRANGE[what])
        connection.close()
        is_added = STRANGE[what].startswith("CREATE")
        reason = "another program has added" if is_added else "not an amqtt-durable database: it"
        with pytest.raises(StoreCorrupt, match=reason):
            await files.opened()
        found = inspect(files.data)
        assert reason in found.violations[0]

        backup = files.path / "backup"  # a forged backup with a valid manifest
        backup.mkdir()
        shutil.copy(files.database, backup)
        digest = hashlib.sha256(files.database.read_bytes()).hexdigest()
        manifest = Manifest("sqlite", FORMAT, "", "", ENTRIES, 0, 5, 1, digest, 0)
        (backup / MANIFEST).write_text(json.dumps(asdict(manifest)))
        with pytest.raises(StoreCorrupt, match=reason):
            restore(backup, files.path / "new", keep_in=None)
        assert list((files.path / "new").glob("history.*")) == []

        repair(files.data, keep_in=files.path / "kept")  # takes the rows, and nothing else
        if what != "a view for a table":
            assert content(await files.dump()) == content(before)


async def test_a_backup_of_the_other_kind_takes_the_place_of_a_store(files: Files) -> None:
    before = await populate(files)
    back_up(files.data, files.path / "backup", now_ms=5)
    migrate(files.data, source=files.kind, target=files.other, keep_in=files.path / "migrated")
    restore(files.path / "backup", files.data, keep_in=files.path / "kept")
    assert kind_in(files.data) == files.kind
    assert kind_in(files.path / "kept") == files.other
    assert content(await files.dump()) == content(before)


async def test_an_interrupted_swap_is_refused_by_name_and_not_started_empty(files: Files) -> None:
    """A crash between the last two steps leaves both kinds of database in the directory."""
    await populate(files)
    back_up(files.data, files.path / "backup", now_ms=5)
    migrate(files.data, source=files.kind, target=files.other, keep_in=files.path / "kept")
    shutil.copy(files.path / "kept" / files.database.name, files.database)
    for kind in (files.kind, files.other):
        with pytest.raises(StoreUnusable):
            await files.store(kind).open()
    with pytest.raises(StoreUnusable, match="run it again"):
        inspect(files.data)
    migrate(files.data, source=files.kind, target=files.other, keep_in=files.path / "again")
    assert kind_in(files.data) == files.other


# ------------------------------------------------------------------------------ migration


@pytest.mark.main_path
async def test_everything_survives_a_migration_there_and_back(files: Files) -> None:
    before = await populate(files)

    migrate(files.data, source=files.kind, target=files.other, keep_in=files.path / "1")
    assert kind_in(files.data) == files.other
    on_the_other = await files.dump(files.other)
    assert content(on_the_other) == content(before)
    assert on_the_other.log[1] != before.log[1]

    migrate(files.data, source=files.other, target=files.kind, keep_in=files.path / "2")
    assert content(await files.dump()) == content(before)
    assert kind_in(files.path / "1") == files.kind


async def test_a_migration_to_another_directory_leaves_the_old_one(files: Files) -> None:
    before = await populate(files)
    kept = tree(files.data)
    new = files.path / "new"
    _, kept_in = migrate(
        files.data, source=files.kind, target=files.other, to_data=new, keep_in=files.path / "k"
    )
    assert kept_in is None
    assert tree(files.data) == kept
    assert content(await files.dump(files.other, new)) == content(before)
    with pytest.raises(StoreUnusable, match="name another directory"):
        migrate(
            files.data, source=files.kind, target=files.other, to_data=new, keep_in=files.path / "k"
        )


@pytest.mark.parametrize("step", ["copying", "checking the copy"])
async def test_a_migration_that_dies_leaves_the_old_store_untouched(
    files: Files, step: str
) -> None:
    before = await populate(files)
    kept = tree(files.data)
    with pytest.raises(Died):
        migrate(
            files.data,
            source=files.kind,
            target=files.other,
            keep_in=files.path / "kept",
            step=dies_at(step),  # type: ignore[arg-type]
        )
    assert tree(files.data) == kept
    (files.data / f"{files.database.name}.incoming").write_bytes(b"left by one that was killed")
    assert await files.dump() == before


async def test_a_damaged_store_is_not_migrated(files: Files) -> None:
    await populate(files)
    files.flip_block(10, -1)
    with pytest.raises(StoreCorrupt, match="check --repair"):
        migrate(files.data, source=files.kind, target=files.other, keep_in=files.path / "kept")
    assert kind_in(files.data) == files.kind


async def test_a_store_in_use_is_not_migrated(files: Files) -> None:
    await populate(files)
    store = files.store()
    await store.open()
    with pytest.raises(StoreLocked):
        migrate(files.data, source=files.kind, target=files.other, keep_in=files.path / "kept")
    await store.stop()


# --------------------------------------------------------------------------- file ownership


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
async def test_files_created_by_root_belong_to_the_owner_of_the_directory(files: Files) -> None:
    await populate(files)
    for path in (files.data, *files.data.iterdir()):
        os.chown(path, 1234, 1235)
    kept = [files.path / name for name in ("restored", "migrated", "back", "repaired")]

    def must_be_the_owners() -> None:
        made = [files.data, *(path for path in kept if path.exists())]
        for path in (inner for one in made for inner in (one, *one.iterdir())):
            found = path.stat()
            assert (found.st_uid, found.st_gid) == (1234, 1235), path
            assert stat.S_IMODE(found.st_mode) & 0o077 == 0, path

    back_up(files.data, files.path / "backup", now_ms=5)
    must_be_the_owners()
    restore(files.path / "backup", files.data, keep_in=kept[0])
    must_be_the_owners()
    inspect(files.data)
    must_be_the_owners()
    migrate(files.data, source=files.kind, target=files.other, keep_in=kept[1])
    migrate(files.data, source=files.other, target=files.kind, keep_in=kept[2])
    must_be_the_owners()
    files.flip_block(10, -1)
    repair(files.data, keep_in=kept[3])
    must_be_the_owners()
    await files.opened()
    must_be_the_owners()


# ----------------------------------------------------------------------- copies made by hand


async def test_only_the_copy_of_a_directory_gets_a_new_generation(files: Files) -> None:
    before = await populate(files)
    shutil.copytree(files.data, files.path / "copy")
    assert inspect(files.data).mints == ""
    assert (await files.opened(files.path / "copy")).log.generation != before.log[1]
    assert (await files.opened()).log.generation == before.log[1]


async def test_a_missing_or_old_sidecar_makes_a_new_generation_and_check_says_so(
    files: Files,
) -> None:
    before = await populate(files)
    old = files.sidecar.read_bytes()
    files.sidecar.unlink()
    assert inspect(files.data).mints == "the identity file is missing"
    second = await files.opened()
    assert second.log.generation != before.log[1]
    files.sidecar.write_bytes(old)
    assert "identity file" in inspect(files.data).mints
    third = await files.opened()
    assert third.log.generation != second.log.generation
    sidecar = Sidecar.read(files.sidecar)
    assert sidecar is not None
    assert sidecar.generation == third.log.generation


@pytest.mark.each_store
async def test_a_backup_that_cannot_be_written_names_its_target(files: Files) -> None:
    def remove_target(_step: str) -> None:
        shutil.rmtree(files.path / "other-disk")

    await populate(files)
    with pytest.raises(StoreError, match=r"cannot be copied to .*other-disk: "):
        back_up(files.data, files.path / "other-disk" / "monday", now_ms=5, step=remove_target)
