"""The stores and backups of each release are upgraded without loss.

``record.py`` made the fixtures, which are named FORMAT-DATABASE-ENCRYPTION. Each includes a dump by
its own release, and ``must_be_whole`` compares the upgraded store with that dump.

``RecordedDeployment`` unpacks a store that an earlier release wrote.
"""

import asyncio
import json
import logging
import os
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from storage import open_store
from storage.api.errors import (
    SealKeyMissing,
    SealKeyWrong,
    StoreCorrupt,
    StoreFull,
    StoreOfOtherVersion,
    StoreUnavailable,
)
from storage.encryption.keys import add_key
from storage.maintenance.files import KINDS, silent
from storage.rows.checksum import with_crc
from storage.rows.meta import FORMAT, OLDEST_READ_FORMAT, Applied
from storage.upgrade import convert
from storage.upgrade.directory import upgrade
from storage.upgrade.layouts import format_of
from storage.upgrade.trees import open_trees
from tests.releases import inside, traffic
from tests.releases.deployment import Deployment
from tests.releases.record import FIXTURES
from tests.releases.recorded import (
    RecordedDeployment,
)
from tests.support.cases import nightly_except
from tests.support.processes import forking

pytestmark = pytest.mark.each_store

ALL = sorted(path.name.removesuffix(".tar.xz") for path in FIXTURES.glob("*.tar.xz"))
SOME = [
    "3-sqlite-topics",
    "3-lmdb-plain",
    "12-sqlite-plain",
    "12-lmdb-sealed",
    "13-lmdb-topics",
    "14-sqlite-topics",
    "15-sqlite-sealed",
    "16-sqlite-plain",
]
NEWEST = max(int(name.partition("-")[0]) for name in ALL)
EACH = nightly_except([*SOME, *(name for name in ALL if name.startswith(f"{NEWEST}-"))], ALL)


def test_each_earlier_format_has_fixtures_and_a_reader():
    """The current format gets its fixtures when it is released."""
    readable = {*convert.READERS, *range(OLDEST_READ_FORMAT, FORMAT)}
    assert {int(name.partition("-")[0]) for name in ALL} - {FORMAT} == readable


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=() if name.endswith("sealed") else pytest.mark.thorough)
        for name in ALL
    ],
)
async def test_the_upgrade_keeps_all_recorded_content(tmp_path, name):
    """If this fails for the current format, a layout has changed: see storage/upgrade."""
    deployment = RecordedDeployment(tmp_path, name)
    found = await deployment.must_be_whole()
    if deployment.content["format"] >= OLDEST_READ_FORMAT:
        assert list(found["ends"]) == list(deployment.content["ends"]), (
            "fields were swapped or added"
        )
    else:
        stored = deployment.file.read_bytes()
        assert (b"exactly once" in stored) == name.endswith("plain")
        assert (b"firmware/" in stored) != name.endswith("topics")
    assert not await inside.seed(deployment.kind, deployment.data, deployment.keys), (
        "the idempotency key is lost"
    )


@pytest.mark.thorough
@pytest.mark.parametrize("name", EACH)
async def test_clients_resume_after_the_broker_has_upgraded(tmp_path, name):
    deployment = RecordedDeployment(tmp_path, name)
    async with deployment.serving(on_generation_change="reset"):
        assert await traffic.resume_code(deployment, b"log/pruned", deployment.generation) == 0x83
        assert await traffic.resume_code(deployment, b"log/other", deployment.generation) == 1
        await traffic.come_back(deployment, deployment.packet_ids)
    is_old = deployment.content["format"] < OLDEST_READ_FORMAT
    assert ("upgrade: copying messages: 100 %" in (tmp_path / "log").read_text()) == is_old


@pytest.mark.thorough
@pytest.mark.parametrize("name", EACH)
async def test_clients_resume_from_a_backup(tmp_path, name):
    deployment = RecordedDeployment(tmp_path, name)
    assert "resume unchecked" in deployment.command("restore", tmp_path / "backup", "--force")
    async with deployment.serving():
        assert (await deployment.ask("figures"))["history"]["generation"] != deployment.generation
        await traffic.come_back(deployment, deployment.packet_ids, is_restored=True)


def _upgrade_until_killed(data, calls):
    """SIGKILL this process before its nth call that changes or syncs a file."""
    left = count(calls, -1)

    def guarded(original, *arguments, **options):
        if next(left) == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        return original(*arguments, **options)

    for name in ("fsync", "replace", "link", "unlink", "mkdir", "rmdir"):
        setattr(os, name, partial(guarded, getattr(os, name)))
    upgrade(data, keyring=None, step=partial(guarded, silent))


@pytest.mark.nightly
@pytest.mark.parametrize("name", ["13-sqlite-plain", "3-lmdb-plain"])
async def test_a_kill_at_any_step_keeps_content_and_generation(tmp_path, name):
    for calls in count():
        deployment = RecordedDeployment(tmp_path / "site", name)
        process = forking.Process(target=_upgrade_until_killed, args=(deployment.data, calls))
        process.start()
        process.join()
        await deployment.must_be_whole()
        assert len(list(deployment.data.glob("format-*/*"))) == 1
        shutil.rmtree(deployment.folder)
        if process.exitcode != -signal.SIGKILL:
            break
    assert process.exitcode == 0
    assert calls > 20


async def test_a_start_cancelled_during_the_upgrade_unlocks_the_directory(tmp_path, caplog):
    deployment = RecordedDeployment(tmp_path, "12-lmdb-plain")
    caplog.set_level(logging.INFO)
    opening = asyncio.ensure_future(deployment.dump())
    cancel = partial(asyncio.get_running_loop().call_soon_threadsafe, opening.cancel)

    def cancel_once(record):
        return "converting" in record.getMessage() and cancel()

    caplog.handler.addFilter(cancel_once)
    await asyncio.wait([opening])
    caplog.handler.removeFilter(cancel_once)
    assert opening.cancelled()
    await deployment.must_be_whole()


async def test_a_copied_store_still_gets_a_new_generation(tmp_path):
    deployment = RecordedDeployment(tmp_path, "12-sqlite-plain")
    deployment.data = shutil.copytree(deployment.data, tmp_path / "copy")
    assert (await deployment.dump())["log"]["generation"] != deployment.generation


@pytest.mark.parametrize("name", ["12-lmdb-plain", "13-sqlite-plain"])
async def test_a_replica_keeps_its_generation_and_its_place_in_the_log(tmp_path, name):
    deployment, applied = RecordedDeployment(tmp_path, name), Applied(7, b"d" * 16)
    deployment.replace("meta", b"applied", with_crc((7).to_bytes(8) + applied.digest))
    deployment.sidecar.unlink()
    store = open_store(deployment.kind, deployment.data)
    found, log = await store.open_replica()
    await store.close()
    assert (found, log.generation) == (applied, deployment.generation)


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["3-lmdb-sealed", "12-sqlite-sealed", "13-sqlite-topics"])
async def test_missing_keys_or_disk_space_change_nothing(tmp_path, monkeypatch, name):
    deployment = RecordedDeployment(tmp_path, name)
    add_key(tmp_path / "wrong", "newer")
    for keys, error in (("", SealKeyMissing), (tmp_path / "wrong", SealKeyWrong)):
        with pytest.raises(error, match="newer"):
            await inside.dump(deployment.kind, deployment.data, keys)
    with monkeypatch.context() as patch:
        patch.setattr(convert, "SPARE_BYTES", 1 << 60)
        with pytest.raises(StoreFull, match="MiB of free disk space"):
            await deployment.dump()
    deployment.must_be_unchanged()
    await deployment.must_be_whole()


@pytest.mark.thorough
@pytest.mark.parametrize("tree", ["history", "consumer", "claim", "retained", "outbox_body"])
@pytest.mark.parametrize("harm", [lambda raw: raw[:-1] + bytes((raw[-1] ^ 1,)), lambda _: b"x"])
async def test_a_damaged_row_stops_the_upgrade(tmp_path, tree, harm):
    deployment = RecordedDeployment(tmp_path, "3-lmdb-plain")
    with open_trees(deployment.file, deployment.kind) as trees:
        key, raw = next(trees.scan(tree))
    deployment.replace(tree, key, harm(raw))
    with pytest.raises(StoreCorrupt, match="check --repair"):
        await deployment.dump()
    deployment.must_be_unchanged()


async def test_a_copy_that_lacks_a_row_does_not_replace_the_store(tmp_path, monkeypatch):
    deployment = RecordedDeployment(tmp_path, "12-sqlite-plain")
    monkeypatch.setattr(convert.Builder, "will", lambda *_: None)
    with pytest.raises(StoreCorrupt, match="0 of its 1 rows of kind will"):
        await deployment.dump()
    deployment.must_be_unchanged()


async def test_a_store_that_another_program_has_open_is_not_replaced(tmp_path):
    deployment = RecordedDeployment(tmp_path, "12-sqlite-plain")
    with closing(sqlite3.connect(deployment.file)) as console:
        console.execute("SELECT count(*) FROM meta").fetchall()
        with pytest.raises(StoreUnavailable, match="open in another program"):
            upgrade(deployment.data, keyring=None, step=silent)
    await deployment.must_be_whole()


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("number", [7, FORMAT + 1])
async def test_a_format_of_no_release_is_refused_by_name(tmp_path, kind, number):
    deployment = RecordedDeployment(tmp_path, f"12-{kind}-plain")
    deployment.replace("meta", b"format", with_crc(number.to_bytes(4)))
    with pytest.raises(StoreOfOtherVersion, match=f"it has format {number},"):
        await deployment.dump()
    assert f"it has format {number}," in deployment.run("check", "--data", deployment.data).err


def test_a_newer_manifest_is_refused_by_name(tmp_path):
    (tmp_path / "manifest.json").write_text('{"version": 99, "files": []}')
    deployment = Deployment(tmp_path, "sqlite")
    assert "has version 99" in deployment.run("restore", tmp_path, "--data", deployment.data).err


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["3-sqlite-sealed", "12-lmdb-sealed", "13-sqlite-sealed"])
async def test_backup_and_check_leave_an_old_store_as_it_is(tmp_path, name):
    deployment = RecordedDeployment(tmp_path, name)
    deployment.command("backup", tmp_path / "again")
    found = json.loads(deployment.command("check", "--json", "--key-file", deployment.keys))
    assert (found["mints"], found["key_ids"]) == ("", ["newer", "older"])
    wanted = {"groups": 1, "inbound": 1, "wills": 1, "retained": 302, "outbox_dead": 2}
    assert wanted.items() <= found["figures"].items()
    deployment.must_be_unchanged()
    assert (
        deployment.run("check", "--data", tmp_path / "again", "--key-file", deployment.keys).code
        == 0
    )
    deployment.command("restore", tmp_path / "again", "--force")
    assert (await deployment.dump())["history"] == deployment.content["history"]


@pytest.mark.thorough
async def test_upgrade_and_migrate_accept_an_old_store(tmp_path):
    deployment = RecordedDeployment(tmp_path / "a", "3-sqlite-plain")
    assert f"from format 3 to {FORMAT}" in deployment.command("upgrade")
    assert "has the current format" in deployment.command("upgrade")
    await deployment.must_be_whole()
    deployment = RecordedDeployment(tmp_path / "b", "3-sqlite-plain")
    deployment.command("migrate", "--from", "sqlite", "--to", "lmdb")
    assert (await inside.dump("lmdb", deployment.data, ""))["history"] == deployment.content[
        "history"
    ]


@pytest.mark.thorough
@pytest.mark.parametrize("how", ["open", "open as a replica", "upgrade"])
async def test_format_16_is_upgraded_in_place_but_not_by_backup_or_check(tmp_path, how):
    deployment = RecordedDeployment(tmp_path, "16-sqlite-plain")
    if how == "upgrade":
        deployment.command("check")
        deployment.command("backup", tmp_path / "again")
        assert json.loads((tmp_path / "again/manifest.json").read_text())["format"] == 16
        assert "it is a backup" in deployment.run("upgrade", "--data", tmp_path / "again").err
        assert f"from format 16 to {FORMAT}" in deployment.command("upgrade")
    else:
        store = open_store(deployment.kind, deployment.data)
        await (store.open(now_ms=1) if how == "open" else store.open_replica())
        await store.close()
    with open_trees(deployment.file, deployment.kind) as trees:
        assert format_of(trees) == FORMAT
    assert not list(deployment.data.glob("format-*"))


@pytest.mark.parametrize("name", ["15-sqlite-plain", "16-lmdb-sealed"])
async def test_new_generation_accepts_an_old_store(tmp_path, name):
    deployment = RecordedDeployment(tmp_path, name)
    printed = deployment.command("new-generation")
    found = await deployment.dump()
    assert found["log"]["generation"] in printed
    assert found["log"]["generation"] != deployment.generation
    assert found["history"] == deployment.content["history"]


@pytest.mark.thorough
def test_a_command_that_upgrades_says_where_the_old_database_is(tmp_path):
    deployment = RecordedDeployment(tmp_path, "12-sqlite-plain")
    ended = deployment.run("outbox", "backlog", "--json", "--data", deployment.data)
    assert [queue["queue"] for queue in json.loads(ended.out)] == ["hook", "mail"]
    deployment.must_be_unchanged()
    ended = deployment.run("forget", "--all", "--data", deployment.data)
    assert str(deployment.data / "format-12") in ended.err


@pytest.mark.parametrize("number", convert.READERS)
def test_a_reader_does_not_depend_on_the_current_layouts(number):
    for module in (f"format{number}", "layouts"):
        source = Path(convert.__file__).with_name(f"{module}.py").read_text()
        assert not re.search(r"^\s*(from|import) storage\.(rows|engine)", source, re.MULTILINE)


@pytest.mark.thorough
def test_the_broker_imports_no_slow_library_that_it_may_not_need():
    program = "import sys, broker_ext.cli.running; print(*sys.modules)"
    imported = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert not {"aiohttp", "cryptography.x509", "jwt", "paho", "psutil"} & set(imported)


@pytest.mark.thorough
def test_the_broker_does_not_import_old_layouts():
    modules = "broker_ext.cli.running, broker_ext.plugin.plugin, broker_ext.cluster.node"
    program = f"import sys, {modules}; sys.exit('storage.upgrade' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.thorough
def test_a_repair_reports_how_many_messages_it_lost(tmp_path):
    deployment = RecordedDeployment(tmp_path, "13-lmdb-plain")
    deployment.command("upgrade")
    deployment.file.write_bytes(
        deployment.file.read_bytes().replace(b"exactly once", b"exactly 0nce")
    )
    found = json.loads(deployment.command("check", "--repair", "--json"))
    lost = [
        e for e in deployment.content["history"] if e["offset"] == found["repaired"]["lost_through"]
    ]
    assert (found["repaired"]["lost_entries"], found["repaired"]["done"]) == (len(lost), [])
    assert lost[-1]["payload"] == "exactly once"
