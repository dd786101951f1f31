"""`check` warns that a repair takes a replica out of its cluster, but does not refuse to repair."""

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


def test_a_replica_is_warned_before_and_after_the_repair(damaged):
    damaged.alter(Applied(7, bytes(16)).write)
    for words, code in [((), 1), (("--repair",), 0)]:
        ended = check(damaged, *words)
        assert ended.code == code
        assert "record 7" in ended.out
        assert WARNING in ended.out
    assert "replica" not in check(damaged).out.replace(str(damaged.directory), "")


def test_a_single_store_is_sent_to_the_repair(damaged):
    assert "run `check --repair` to rebuild the store" in check(damaged).out
    repaired = check(damaged, "--repair")
    assert repaired.code == 0
    assert WARNING not in repaired.out
