"""`backup`, `restore`, `check`, `migrate`, `upgrade` and `import-mosquitto` on shards."""

import json
import shutil
from itertools import count

import pytest

from broker_ext.shards.directory import read_manifest
from storage.api.errors import StoreUnusable
from storage.maintenance.files import files_in, kind_in, locked
from storage.rows.kv import Space
from tests.broker_ext.shards.killed import is_killed
from tests.broker_ext.shards.stores import (
    alone,
    command,
    files_of,
    must_resume,
    opened,
    put_row,
    write_fleet,
)

UNCHECKED = {"on_generation_change": "resume"}


@pytest.fixture
async def data(tmp_path):
    """Two shards with backlogs, and a log. No command may make a store beside them."""
    data = tmp_path / "data"
    await write_fleet(tmp_path / "single")
    await command("split", "--data", tmp_path / "single", "--shards", 2, data)
    (data / "nats").mkdir()
    (data / "nats" / "log").write_text("records")
    yield data
    assert not files_in(data)


@pytest.fixture
async def backup(tmp_path, data):
    await command("backup", "--data", data, tmp_path / "backup")
    return tmp_path / "backup"


async def test_a_backup_of_running_shards_restores_all_but_the_log(tmp_path, data):
    backup, restored = tmp_path / "backup", tmp_path / "restored"
    with locked(data):
        async with alone(data / "shard-0"), alone(data / "shard-1"):
            said = await command("backup", "--data", data, backup)
            assert "is in use" in await command("restore", backup, "--data", data, code=1)
    assert said.count("the copy is sound") == 2
    assert "not an empty directory" in await command("backup", "--data", data, backup, code=1)
    await command("check", "--data", backup)
    await command("restore", backup, "--data", restored)
    names = {path.name for path in restored.iterdir()}
    assert names == {"lock", "shards.json", "shard-0", "shard-1"}
    assert read_manifest(restored) == read_manifest(data)
    assert "new generation" not in await command("check", "--data", restored)
    await must_resume(restored, 2, **UNCHECKED)


async def test_a_restore_sets_shards_and_log_aside_only_if_forced(data, backup):
    await must_resume(data, 2)
    assert "--force" in await command("restore", backup, "--data", data, code=1)
    await command("restore", backup, "--data", data, "--force")
    (kept,) = data.glob("replaced-*")
    assert {path.name for path in kept.iterdir()} == {"nats", "shards.json", "shard-0", "shard-1"}
    assert not (data / "nats").exists()
    await must_resume(data, 2, **UNCHECKED)


async def test_shards_replace_a_single_store(tmp_path, backup):
    single = tmp_path / "single"
    await command("restore", backup, "--data", single, "--force")
    assert not files_in(single)
    assert list(single.glob("replaced-*/history.sqlite"))
    await must_resume(single, 2, **UNCHECKED)


async def test_a_damaged_backup_of_the_last_shard_replaces_nothing(data, backup):
    with (backup / "shard-1" / "history.sqlite").open("ab") as file:
        file.write(b"more")
    await command("restore", backup, "--data", data, code=1)  # it makes the lock files
    before = files_of(data)
    assert "SHA-256" in await command("restore", backup, "--data", data, "--force", code=1)
    assert files_of(data) == before


@pytest.mark.parametrize("part", ["", "shard-1"])
async def test_one_lost_shard_is_restored_while_the_others_run(data, backup, part):
    shutil.rmtree(data / "shard-1")
    assert "is missing" in await command("backup", "--data", data, data / "none", code=1)
    with locked(data):
        async with alone(data / "shard-0"):
            await command("restore", backup / part, "--data", data / "shard-1")
    assert (data / "nats" / "log").exists()
    await command("check", "--data", data)
    await must_resume(data, 2, only=0)
    await must_resume(data, 2, only=1, **UNCHECKED)


async def test_a_backup_that_is_of_another_shard_or_broker_is_refused(tmp_path, data, backup):
    async def refusal(source, target):
        return await command("restore", source, "--data", target, "--force", code=1)

    await command("backup", "--data", data / "shard-0", tmp_path / "first")
    await command("backup", "--data", tmp_path / "single", tmp_path / "plain")
    await command("split", "--data", tmp_path / "single", "--shards", 2, tmp_path / "other")
    before = files_of(data)
    assert "a backup of shard 0 of 2" in await refusal(tmp_path / "first", data / "shard-1")
    assert "DATA/shard-N" in await refusal(tmp_path / "first", data)
    assert "DATA/shard-N" in await refusal(backup / "shard-1", tmp_path / "new")
    assert "`split`" in await refusal(tmp_path / "plain", data)
    assert "a broker without shards" in await refusal(tmp_path / "plain", data / "shard-0")
    assert read_manifest(data).id in await refusal(backup, tmp_path / "other" / "shard-0")
    assert files_of(data) == before


@pytest.mark.campaign
async def test_after_a_kill_a_restore_has_lost_nothing_and_runs_again(tmp_path, data, backup, long):
    work = tmp_path / "work"
    for calls in count(0, 1 if long else 4):
        shutil.rmtree(work, ignore_errors=True)
        shutil.copytree(data, work)
        if not is_killed(calls, "restore", backup, "--data", work, "--force"):
            break
        assert len(list(work.rglob("nats/log"))) == 1
        there = [(work / name).exists() for name in ("nats", "shard-0", "shard-1")]
        is_old, is_new = all(there), len(list(work.glob("replaced-*/*"))) == 4 and all(there[1:])
        if not (is_old or is_new):
            with pytest.raises(StoreUnusable):
                read_manifest(work)
        await command("restore", backup, "--data", work, "--force")
        await must_resume(work, 2, **UNCHECKED)
    assert calls > 10


async def test_check_names_and_repairs_the_damaged_shard(data):
    put_row(data / "shard-1", Space.RETAINED, b"topic", b"damaged")
    found = json.loads(await command("check", "--json", "--data", data, code=1))
    assert [(one["path"], one["is_sound"]) for one in found["shards"]] == [
        (str(data / "shard-0"), True),
        (str(data / "shard-1"), False),
    ]
    with locked(data):
        assert "stop the broker" in await command("check", "--repair", "--data", data, code=1)
    assert "repaired" in await command("check", "--repair", "--data", data)
    await must_resume(data, 2)


async def test_check_goes_on_behind_a_shard_without_a_store(data):
    (data / "shard-0" / "history.sqlite").unlink()
    said = await command("check", "--data", data, code=1)
    assert "shard-0: there is no database" in said
    assert "shard-1: sound" in said


async def test_a_migration_moves_the_shards_that_are_left(tmp_path, data):
    kinds = "--from", "sqlite", "--to", "lmdb"
    for source, target in ((data, tmp_path / "new"), (tmp_path / "single", data)):
        arguments = "migrate", *kinds, "--data", source, "--to-data", target
        assert "it holds 2 shards" in await command(*arguments, code=1)
    await command("migrate", *kinds, "--data", data / "shard-0")
    await command("migrate", *kinds, "--data", data)
    assert [kind_in(data / f"shard-{index}") for index in range(2)] == ["lmdb", "lmdb"]
    assert "is of kind lmdb" in await command("migrate", *kinds, "--data", data, code=1)
    async with opened(data / "shard-1") as (_, found):
        assert not found.minted
    await must_resume(data, 2, **UNCHECKED)


async def test_upgrade_finds_nothing_to_do_and_an_import_is_refused(tmp_path, data):
    assert "has the current format" in await command("upgrade", "--data", data)
    (tmp_path / "mosquitto.conf").write_text("listener 1883\nallow_anonymous true\n")
    arguments = "import-mosquitto", tmp_path / "mosquitto.conf", "--output", tmp_path / "out.yaml"
    for directory in (data, data / "shard-0"):
        assert "`split`" in await command(*arguments, "--data", directory, code=1)
