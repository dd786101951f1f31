"""An operator's slips on the nodes of a cluster lose nothing."""

import shutil
from contextlib import closing

import pytest

from tests.broker_ext.cluster.fleet import Wire
from tests.broker_ext.cluster.hosts import start
from tests.broker_ext.cluster.steps import queue_messages, resumes
from tests.broker_ext.shards.stores import command

pytestmark = [pytest.mark.nightly, pytest.mark.campaign]

READING = b"a reading that a disk damages"


async def test_a_damaged_node_is_not_repaired_and_rejoins_as_the_manual_says(trio, tmp_path):
    a, b, c = trio
    await start(a, b, c)
    await queue_messages(a)
    with closing(await Wire.open(a, "other")) as wire:
        await wire.subscribe("readings")
    with closing(await Wire.open(a, "")) as wire:
        await wire.publish("readings", READING)
    await command("backup", "--data", b.data, tmp_path / "caught up")
    await b.stop()

    assert "belongs to a cluster" in await command(
        "backup", "--move", "--data", b.data, tmp_path / "moved", code=1
    )
    await command("split", "--shards", 2, "--data", b.data, tmp_path / "shards", code=1)
    await start(b)
    await b.stop()

    file = b.data / "history.sqlite"
    file.write_bytes(damaged := file.read_bytes().replace(READING, READING.upper()))
    said = await command("check", "--repair", "--data", b.data, code=1)
    assert ("add --force" in said, "move this directory aside" in said) == (True, True)
    assert (file.read_bytes() == damaged, list(b.data.glob("damaged-*"))) == (True, [])

    shutil.move(b.data, tmp_path / "aside")
    await start(b)
    assert "the copy is intact" in await command("backup", "--data", b.data, tmp_path / "again")
    assert READING in (tmp_path / "again" / "history.sqlite").read_bytes()
    assert await resumes(b)
