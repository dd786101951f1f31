"""How a store becomes a replica, and how a replica becomes a store again.

A replica is the store of a cluster node, which changes only by applying the cluster's log. A
``Host`` is a cluster node, and ``SharedLog`` replaces NATS with a log in memory. ``equal`` waits
for the standbys, and compares their rows with the owner's.
"""

import asyncio
import subprocess
import sys
from pathlib import Path
from shutil import copytree, rmtree

import pytest

from storage import open_store
from storage.api.errors import ReplicaMismatch, StoreUnusable
from storage.api.generations import is_later_generation, is_same_lineage
from storage.maintenance.backup import back_up, restore
from storage.maintenance.inspect import inspect
from tests.storage.harness import NOW_MS, message
from tests.storage.log.shared import MOMENT_S, Host, SharedLog, equal

pytestmark = pytest.mark.thorough


async def test_a_node_joins_late_with_a_backup(tmp_path: Path) -> None:
    shared = SharedLog()
    one, two = Host("one", tmp_path, shared), Host("two", tmp_path, shared)
    one.start()
    await one.take_over()
    await one.database.append(message(), message())
    back_up(one.path, tmp_path / "backup", now_ms=NOW_MS)
    await one.database.append(message())
    shared.lost = 1
    copytree(tmp_path / "backup", two.path)
    two.start()
    await equal(one, two)
    await one.crash()
    assert (await two.take_over()).log.head == 3
    await two.stop()


@pytest.mark.parametrize("log_is", ["trimmed", "shorter"])
async def test_a_replica_that_cannot_follow_is_not_ready_before_it_hears_an_owner(
    tmp_path: Path, log_is: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("storage.log.follower.MISMATCH_CHECKS", 1)
    shared = SharedLog()
    one, two = Host("one", tmp_path, shared), Host("two", tmp_path, shared)
    one.start()
    await one.take_over()
    two.start()
    await equal(one, two)
    await two.stop()
    await one.database.append_each(message(), message())
    await one.stop()
    if log_is == "trimmed":
        shared.lost = 2
    else:
        shared.records.clear()
    two.start()
    try:
        while not two.opening.done():
            assert two.replica.trouble
            await asyncio.sleep(MOMENT_S)
        assert isinstance(two.opening.exception(), ReplicaMismatch)
    finally:
        await two.stop()


async def test_a_check_compares_replicas(tmp_path: Path) -> None:
    shared = SharedLog()
    one, two = Host("one", tmp_path, shared), Host("two", tmp_path, shared)
    one.start()
    two.start()
    await one.take_over()
    await one.database.append(message())
    await equal(one, two)
    await two.stop()
    before = inspect(two.path)
    await one.database.append(message())
    await one.stop()
    ahead = inspect(one.path)
    assert (ahead.applied, before.applied) == (3, 2)
    assert ahead.content != before.content
    two.start()
    await two.take_over()  # the takeover also appends a record
    one.start()
    await equal(two, one)
    await one.stop()
    await two.stop()
    found = [inspect(host.path) for host in (one, two)]
    assert [(replica.applied, replica.content, replica.mints) for replica in found] == [
        (4, found[0].content, "")
    ] * 2


@pytest.mark.main_path
@pytest.mark.promise("P25o")
@pytest.mark.parametrize("source", ["original", "copy", "restore"])
async def test_only_the_original_store_keeps_its_lineage_as_a_first_node(tmp_path, source):
    """The broker sends a store's waiting commands only within their lineage."""
    one = Host("one", tmp_path, SharedLog())
    store = open_store("sqlite", one.path if source == "original" else tmp_path / "alone")
    before = (await store.open(now_ms=NOW_MS)).log.generation
    await store.close()
    if source == "copy":
        copytree(store.directory, one.path)
    elif source == "restore":
        back_up(store.directory, tmp_path / "backup", now_ms=NOW_MS)
        restore(tmp_path / "backup", one.path, keep_in=tmp_path / "kept")
    one.start()
    after = (await one.take_over()).log.generation
    await one.stop()
    assert is_later_generation(after)
    assert is_same_lineage(before, after) == (source == "original")


async def test_a_restored_replica_can_start_a_new_log(tmp_path: Path) -> None:
    one = Host("one", tmp_path, SharedLog())
    one.start()
    before = await one.take_over()
    await one.database.append(message())
    await one.stop()
    back_up(one.path, tmp_path / "backup", now_ms=NOW_MS)
    restore(tmp_path / "backup", one.path, keep_in=tmp_path / "kept")
    one.shared = SharedLog()
    one.start()
    after = await one.take_over()
    assert after.log.head == 1
    assert after.log.generation != before.log.generation
    assert after.minted == "a log begins with this store"

    late = Host("late", tmp_path, one.shared)
    late.start()
    with pytest.raises(ReplicaMismatch, match="in use already"):
        await late.opening
    back_up(one.path, tmp_path / "second", now_ms=NOW_MS)
    rmtree(late.path)
    copytree(tmp_path / "second", late.path)
    late.start()
    await equal(one, late)
    for host in (one, late):
        await host.stop()


async def test_a_replica_cannot_be_opened_as_a_standalone_store(tmp_path: Path) -> None:
    one = Host("one", tmp_path, SharedLog())
    one.start()
    await one.take_over()
    await one.stop()
    with pytest.raises(StoreUnusable, match="belongs to a cluster"):
        await open_store("sqlite", one.path).open(now_ms=NOW_MS)
    one.start()
    await one.take_over()
    await one.stop()


def test_a_start_imports_nothing_that_only_a_cluster_or_an_operator_needs() -> None:
    modules = "broker_ext.plugin.plugin, broker_ext.cli.running, storage.disk.lmdb"
    program = f"import sys, {modules}; print(*sys.modules)"
    found = subprocess.run(
        [sys.executable, "-c", program], check=True, capture_output=True, text=True
    ).stdout.split()
    assert not {"nats", "lz4", "storage.log", "broker_ext.cluster.forwarder"} & set(found)
    assert not {"aiohttp", "prometheus_client", "rich"} & set(found)
