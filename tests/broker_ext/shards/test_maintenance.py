"""`backup`, `restore`, `check`, `migrate`, `upgrade` and `import-mosquitto` on shards.

`alone` runs a broker without shards on one store. `must_resume` checks that the devices of
`write_fleet` receive their backlogs.
"""

import errno
import json
import os
import shutil
from itertools import count
from pathlib import Path

import pytest

from broker_ext.cli import maintenance
from broker_ext.shards.directory import prepare_layout, read_manifest
from broker_ext.shards.log.position import read_position
from broker_ext.shards.log.records import PollAnswer
from broker_ext.shards.log.states import POSITION, LogPosition
from broker_ext.shards.messages.outgoing import OUTGOING, OutgoingRow
from broker_ext.shards.messages.polls import POLLS, _Poll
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
    put_state,
    write_fleet,
)

pytestmark = pytest.mark.thorough

UNCHECKED = {"on_generation_change": "resume"}
LOG = "nats/jetstream/BROKER/streams/log"


@pytest.fixture
async def data(tmp_path):
    """Two shards with backlogs, and a log. No command may make a store beside them."""
    data = tmp_path / "data"
    await write_fleet(tmp_path / "single")
    await command("split", "--data", tmp_path / "single", "--shards", 2, data)
    (data / LOG).parent.mkdir(parents=True)
    (data / LOG).write_text("records")
    yield data
    assert not files_in(data)


@pytest.fixture
async def backup(tmp_path, data):
    await command("backup", "--data", data, tmp_path / "backup")
    return tmp_path / "backup"


async def test_a_backup_of_running_shards_restores_all_but_the_log(tmp_path, data, monkeypatch):
    backup, restored, asked = tmp_path / "backup", tmp_path / "restored", []
    monkeypatch.setattr(maintenance, "catch_up_shard", lambda shard: asked.append(shard.name))
    with locked(data), locked(data / "nats"):
        async with alone(data / "shard-0"), alone(data / "shard-1"):
            said = await command("backup", "--data", data, backup)
            assert "is in use" in await command("restore", backup, "--data", data, code=1)
    assert said.count("the copy is intact\n") == 2
    assert asked == ["shard-0", "shard-1"]
    assert "not an empty directory" in await command("backup", "--data", data, backup, code=1)
    await command("check", "--data", backup)
    await command("restore", backup, "--data", restored)
    names = {path.name for path in restored.iterdir()}
    assert names == {"lock", "shards.json", "shard-0", "shard-1"}
    assert read_manifest(restored) == read_manifest(data)
    assert "new generation" not in await command("check", "--data", restored)
    await must_resume(restored, 2, **UNCHECKED)


async def test_a_backup_reports_that_a_stopped_shard_may_lack_messages_of_the_log(tmp_path, data):
    with locked(data / "nats"):
        said = await command("backup", "--data", data, tmp_path / "backup", code=1)
    assert "only the shared log has: the shard is not running" in said
    assert "only the shared log" in await command(
        "backup", "--data", data / "shard-1", tmp_path / "1"
    )


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_healthy_shards_are_backed_up_although_one_store_is_lost(tmp_path, data, is_damaged):
    if is_damaged:
        (data / "shard-0" / "history.sqlite").write_bytes(b"x" * 20_000)
    else:
        shutil.rmtree(data / "shard-0")
        (data / "shard-0").mkdir()
    said = await command("backup", "--data", data, tmp_path / "backup", code=1)
    assert "an empty store for shard-0" in said
    await command("restore", tmp_path / "backup", "--data", data, "--force")
    async with opened(data / "shard-0") as (store, found):
        position, _ = await read_position(store, set(found.states))
        assert position.generation != found.log.generation  # so it starts as a restored shard
    await command("check", "--data", data)
    await must_resume(data, 2, only=1, **UNCHECKED)


@pytest.fixture
def _mount_points(monkeypatch, data):
    """No file can leave the directory of a shard or of the log, and these cannot be renamed."""

    def disk_of(path):
        parts = (data / name for name in ("nats", "shard-0", "shard-1"))
        return next((part for part in parts if Path(path).is_relative_to(part)), None)

    def within_one_disk(original):
        def guarded(old, new, **options):
            if disk_of(old) != disk_of(new):
                raise OSError(errno.EXDEV, "Invalid cross-device link")
            original(old, new, **options)

        return guarded

    for name in ("rename", "replace", "link"):
        monkeypatch.setattr(os, name, within_one_disk(getattr(os, name)))


@pytest.mark.usefixtures("_mount_points")
async def test_a_stopped_broker_is_restored_with_its_log_and_only_if_forced(data, backup):
    await must_resume(data, 2)
    (data / LOG).write_text("later records")
    assert "--force" in await command("restore", backup, "--data", data, code=1)
    said = await command("restore", backup, "--data", data, "--force")
    (name,) = (path.name for path in data.glob("replaced-*"))
    assert f"{data / 'shard-1' / name}" in said
    assert (data / "shard-1" / name / "history.sqlite").exists()
    assert (data / LOG.replace("nats", f"nats/{name}")).read_text() == "later records"
    assert (data / LOG).read_text() == "records"
    assert not list(data.rglob("restoring"))
    await must_resume(data, 2, **UNCHECKED)


async def test_a_backup_without_a_log_sets_the_log_aside(data, backup):
    shutil.rmtree(backup / "nats")
    await command("restore", backup, "--data", data, "--force")
    assert not (data / LOG).exists()


async def test_a_sharded_backup_can_be_restored_over_a_single_store(tmp_path, backup):
    single = tmp_path / "single"
    await command("restore", backup, "--data", single, "--force")
    assert not files_in(single)
    assert list(single.glob("replaced-*/history.sqlite"))
    await must_resume(single, 2, **UNCHECKED)


@pytest.mark.parametrize("damaged", ["shard-1/history.sqlite", LOG])
async def test_a_damaged_backup_replaces_nothing(data, backup, damaged):
    with (backup / damaged).open("ab") as file:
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
    assert (data / LOG).exists()
    await command("check", "--data", data)
    await must_resume(data, 2, only=0)
    await must_resume(data, 2, only=1, **UNCHECKED)


async def test_a_backup_that_is_of_another_shard_or_broker_is_refused(tmp_path, data, backup):
    async def refusal(source, target):
        return await command("restore", source, "--data", target, "--force", code=1)

    await command("backup", "--data", data / "shard-0", tmp_path / "first")
    await command("new-generation", "--data", tmp_path / "single")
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
    for calls in count(0, 1 if long else 6):
        shutil.rmtree(work, ignore_errors=True)
        shutil.copytree(data, work)
        if not is_killed(calls, "restore", backup, "--data", work, "--force"):
            break
        for pattern in ("shard-0/**/history.sqlite", "shard-1/**/history.sqlite", "nats/**/log"):
            assert [path for path in work.glob(pattern) if "restoring" not in path.parts]
        stores = [work / f"shard-{index}" / "history.sqlite" for index in range(2)]
        is_whole = all(path.exists() for path in (*stores, work / LOG))
        if not is_whole:
            with pytest.raises(StoreUnusable):
                read_manifest(work)
        await command("restore", backup, "--data", work, "--force")
        await must_resume(work, 2, **UNCHECKED)
    assert calls > 10


async def test_rekey_deletes_the_log_of_shards_that_have_stored_all_of_it(tmp_path, data):
    def stop_at(index, at, keys=None):
        position = LogPosition(index, 2, "log", "generation", at, is_stopped=True)
        put_state(data / f"shard-{index}", POSITION.put(position), keys)

    keys = tmp_path / "keys"
    await command("keygen", keys)
    stop_at(0, 7)
    stop_at(1, 5)
    rekey = "rekey", "--data", data, "--key-file", keys
    assert "on the running broker" in await command(*rekey, code=1)
    assert (data / LOG).exists()
    stop_at(1, 7, keys)
    stop_at(0, 7, keys)
    await command(*rekey)
    assert not [path for path, content in files_of(data).items() if b"records" in content]
    async with opened(data / "shard-1", keys) as (store, found):
        assert await read_position(store, set(found.states)) == (None, {})
    (data / "nats" / "retired").mkdir()  # as a kill leaves it
    with pytest.raises(StoreUnusable, match="rekey` has not finished"):
        prepare_layout(data, 2)
    await command(*rekey)
    prepare_layout(data, 2)


async def test_rekey_applies_unsent_answers_to_receipt_polls(tmp_path, data):
    commands = {place: (b"cmd/%d" % place, b"backend", None) for place in range(2)}
    put_state(data / "shard-0", POLLS.put(_Poll(b"log", 7, 0b10, commands), POLLS.prefix + b"7"))
    unsent = OutgoingRow(answers=[PollAnswer(7, {0: 1})], log_id=b"log")
    put_state(data / "shard-1", OUTGOING.put(unsent, OUTGOING.prefix + b"1"))
    await command("keygen", keys := tmp_path / "keys")
    await command("rekey", "--data", data, "--key-file", keys)
    async with opened(data / "shard-0", keys) as (store, _):
        poll = await POLLS.read(store, POLLS.prefix + b"7")
    assert (poll.awaited, poll.summaries) == (0, {1: commands[1]})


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


async def test_check_continues_after_a_shard_without_a_store(data):
    (data / "shard-0" / "history.sqlite").unlink()
    said = await command("check", "--data", data, code=1)
    assert "shard-0: there is no database" in said
    assert "shard-1: intact" in said


async def test_migrate_converts_the_remaining_shards_in_place(tmp_path, data):
    kinds = "--from", "sqlite", "--to", "lmdb"
    await command("new-generation", "--data", tmp_path / "single")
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
