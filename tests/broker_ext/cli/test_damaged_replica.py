"""`check` repairs a replica only with `--force`, because a repaired replica cannot rejoin."""

import json
import sqlite3
from contextlib import closing

import pytest

from storage.rows.meta import Applied
from tests.storage.engine.raw import Files
from tests.storage.harness import message
from tests.support.processes import run

pytestmark = pytest.mark.thorough

WARNING = "a repaired replica does not fit the cluster's log"


@pytest.fixture
async def damaged(tmp_path):
    files = Files("sqlite", tmp_path / "data")
    db = files.database()
    await db.open()
    await db.subscriber(b"device", b"#")
    await db.append(message(payload=b"reading"))
    await db.store.close()
    files.flip_block(1, -1)
    return files


def check(files, *words):
    return run("check", *words, "--data", str(files.directory))


def test_a_replica_is_repaired_only_with_force(damaged):
    damaged.alter(Applied(7, bytes(16)).write)
    refused = check(damaged, "--repair", "--json")
    assert (refused.code, json.loads(refused.out)["repaired"]) == (1, None)
    assert "Repair a cluster node" in refused.err
    assert "add --force" in refused.err
    assert check(damaged, "--force").code == 2
    for words, code in [((), 1), (("--repair",), 1), (("--repair", "--force"), 0)]:
        ended = check(damaged, *words)
        assert ended.code == code
        assert "record 7" in ended.out
        assert WARNING in ended.out
    assert "replica" not in check(damaged).out.replace(str(damaged.directory), "")


def test_a_replica_that_cannot_be_opened_is_not_repaired_either(damaged):
    damaged.alter(Applied(7, bytes(16)).write)
    with closing(sqlite3.connect(damaged.directory / "history.sqlite", autocommit=True)) as other:
        other.execute("CREATE TABLE extra (x)")
    refused = check(damaged, "--repair")
    assert (refused.code, list(damaged.directory.glob("damaged-*"))) == (1, [])
    assert "DROP the addition" in refused.out
    assert "record 7" in refused.out


def test_a_single_store_is_sent_to_the_repair(damaged):
    assert "run `check --repair` to rebuild the store" in check(damaged).out
    repaired = check(damaged, "--repair")
    assert repaired.code == 0
    assert WARNING not in repaired.out
