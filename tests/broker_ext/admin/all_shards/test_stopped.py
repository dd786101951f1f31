"""Commands that open the shards' stores directly, because the broker is stopped."""

import json

import pytest

from broker_ext.admin.all_shards.paging import NUMBERS_PER_SHARD
from broker_ext.shards.directory import shard_directory, write_layout
from storage import open_store
from storage.encryption.keys import add_key, read_keys
from tests.broker_ext.admin.all_shards.fleet import COUNT, id_on
from tests.broker_ext.admin.control_socket import command
from tests.broker_ext.admin.steps import dead_letter
from tests.storage.harness import OnDisk
from tests.support.mqtt import running

pytestmark = pytest.mark.thorough


class InDirectory(OnDisk):
    def __init__(self, directory, keyring):
        super().__init__("sqlite", directory, keyring)
        self._path = directory


async def fill(data, keyring=None):
    """Give each shard a session and a dead letter."""
    write_layout(data, COUNT)
    for shard in range(COUNT):
        async with running(InDirectory(shard_directory(data, shard), keyring)) as broker:
            await broker.offline_session(id_on(shard), b"a")
            await dead_letter(broker, b"t/%d" % shard)


async def test_a_command_covers_the_stores_of_all_shards_and_creates_no_store(tmp_path):
    await fill(tmp_path)
    before = set(tmp_path.iterdir())
    letters = json.loads((await command(tmp_path, "outbox", "dead-letters", "--json")).stdout)
    assert [one["id"] for one in letters] == [NUMBERS_PER_SHARD * shard + 1 for shard in range(3)]
    assert "t/2" in (await command(tmp_path, "outbox", "show", str(letters[2]["id"]))).stdout
    assigned = await command(tmp_path, "assign", "--all", "--to", "alice")
    assert assigned.stdout.endswith("3 sessions assigned to alice\n")
    forgotten = await command(tmp_path, "forget", id_on(1).decode())
    assert forgotten.stdout.endswith("1 session deleted\n")
    assert set(tmp_path.iterdir()) == before


async def test_a_store_that_cannot_be_opened_is_named_and_nothing_changes(tmp_path):
    await fill(tmp_path)
    held = open_store("sqlite", shard_directory(tmp_path, 2))
    await held.open(now_ms=0)
    refused = await command(tmp_path, "forget", "--anonymous")
    await held.close()
    assert (refused.exit_code, "shard-2" in refused.stderr) == (1, True)
    assigned = await command(tmp_path, "assign", "--all", "--to", "alice")
    assert assigned.stdout.endswith("3 sessions assigned to alice\n")


@pytest.mark.parametrize("line", ["forget dev", "rekey"])
async def test_swapped_directories_are_refused(tmp_path, line):
    write_layout(tmp_path, COUNT)
    first, second = shard_directory(tmp_path, 0), shard_directory(tmp_path, 1)
    first.rename(tmp_path / "aside")
    second.rename(first)
    (tmp_path / "aside").rename(second)
    refused = await command(tmp_path, *line.split())
    assert (refused.exit_code, "directory of shard 1 of 3" in refused.stderr) == (1, True)


async def test_rekey_re_encrypts_every_shard(tmp_path):
    data, keys = tmp_path / "data", tmp_path / "keys"
    add_key(keys, "old")
    await fill(data, read_keys(file=keys))
    add_key(keys, "new")
    done = json.loads((await command(data, "rekey", "--key-file", str(keys), "--json")).stdout)
    assert (done["state"], done["key_ids"], done["online"]) == ("done", ["new"], False)
    lines = keys.read_text().splitlines()
    keys.write_text("".join(f"{line}\n" for line in lines if not line.startswith("old")))
    assert "old" not in keys.read_text().split()
    listed = await command(data, "outbox", "dead-letters", "--key-file", str(keys), "--json")
    assert [one["topic"] for one in json.loads(listed.stdout)] == ["t/0", "t/1", "t/2"]
