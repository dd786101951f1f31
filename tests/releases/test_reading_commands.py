"""A command that only reads leaves a stopped store to the release that wrote it."""

import json

import pytest

from storage.rows.meta import FORMAT
from storage.upgrade.backups import stored_format
from tests.broker_ext.admin.control_socket import command
from tests.releases.recorded import RecordedDeployment

pytestmark = pytest.mark.thorough

READING = (
    ["outbox", "backlog"],
    ["outbox", "dead-letters"],
    ["outbox", "audit"],
    ["forget", "--all", "--dry-run"],
    ["assign", "--all", "--to", "ann", "--dry-run"],
)


async def read(deployment, words):
    keys = ["--key-file", deployment.keys] if deployment.keys else []
    done = await command(deployment.data, *words, *keys, "--json")
    assert done.exit_code == 0, done.output
    found = json.loads(done.stdout)
    if words[1] == "backlog":  # the other keys include ages
        return [(one["queue"], one["backlog"], one["dead"]) for one in found]
    return found


@pytest.mark.parametrize("name", ["16-sqlite-plain", "16-lmdb-sealed", "15-sqlite-sealed"])
async def test_reading_gives_the_results_of_an_upgrade_without_the_upgrade(tmp_path, name):
    deployment = RecordedDeployment(tmp_path, name)
    before = [await read(deployment, words) for words in READING]
    deployment.must_be_unchanged()
    await deployment.must_be_whole()
    assert [await read(deployment, words) for words in READING] == before
    assert before[1], "the fixture has dead letters"


async def test_a_command_that_reads_and_then_writes_changes_the_store_itself(tmp_path):
    deployment = RecordedDeployment(tmp_path, "16-sqlite-plain")
    await read(deployment, ["outbox", "purge", "--queue", "hook", "--dead", "0s"])
    assert stored_format(deployment.data) == FORMAT
    assert await read(deployment, ["outbox", "dead-letters", "--queue", "hook"]) == []
